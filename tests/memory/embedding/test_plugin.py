"""How the pytest plugin shares a cluster between workers, and deletes clusters of earlier runs."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock, patch

import pytest
from filelock import FileLock, Timeout

from tests.support.commands.in_memory import InMemoryCli
from tests.support.plugin_config import make_config
from valkey_bootstrap import BootstrapError, ClusterSpec, Login, NodeFailed, RuntimeUnavailable, blocking
from valkey_bootstrap.errors import SpecError
from valkey_bootstrap.pytest_plugin import pytest_sessionfinish
from valkey_bootstrap.pytest_plugin.pool import _RUN_KEY, POOL_KEY, Pool, Run
from valkey_bootstrap.pytest_plugin.reports import format_error
from valkey_bootstrap.pytest_plugin.summary import flush_warnings


@pytest.fixture
def warned() -> list[str]:
    """The warnings in pytest's summary."""
    return []


@pytest.fixture
def pool(command: InMemoryCli, warned: list[str], tmp_path: Path) -> Pool:
    """The clusters of a worker, on servers in memory."""
    return Pool(make_config(tmp_path, warned), Run("a-run", os.getpid(), "gw0"))


def test_a_worker_sets_up_the_shared_cluster_only_in_its_turn(pool: Pool, monkeypatch: pytest.MonkeyPatch) -> None:
    make = Pool._create

    def make_in_turn(*args: Any, **kwargs: Any) -> blocking.Cluster:
        with pytest.raises(Timeout):
            FileLock(pool.run.directory / "turn.lock", timeout=0).acquire()
        return make(*args, **kwargs)

    monkeypatch.setattr(Pool, "_create", make_in_turn)
    shared = pool.get_shared(ClusterSpec(nodes=3, runtime="process"), Login())
    assert len(shared.nodes) == 3
    with pool.lock_if_shared(shared), pytest.raises(Timeout):
        FileLock(pool.run.directory / "turn.lock", timeout=0).acquire()


def test_a_worker_adopts_the_shared_cluster_of_one_that_crashed(command: InMemoryCli, pool: Pool) -> None:
    spec = ClusterSpec(nodes=3, replicas=0, runtime="process")
    pool.get_shared(spec, Login()).scale(4)
    command.servers[f"{pool.clusters[0].name}0"].refuse(("CLUSTER", "MEET"), "crashed", times=1)
    with pytest.raises(NodeFailed, match="crashed"):
        pool.clusters[0].scale(5)
    next_pool = Pool(pool.config, replace(pool.run, worker="gw1"))
    adopted = next_pool.get_shared(spec, Login())
    assert adopted.name == pool.clusters[0].name
    assert (len(adopted.nodes), adopted.status().healthy) == (3, True)


def test_a_worker_restores_the_slots_of_the_shared_cluster_before_it_joins(pool: Pool) -> None:
    spec = ClusterSpec(nodes=3, replicas=0, runtime="process")
    shared = pool.get_shared(spec, Login())
    slots = [node.slots for node in shared.status().nodes]
    shared.reshard(0, count=10)
    joined = Pool(pool.config, replace(pool.run, worker="gw1")).get_shared(spec, Login())
    assert [node.slots for node in joined.status().nodes] == slots


def test_each_specification_has_a_shared_cluster_of_its_own(pool: Pool) -> None:
    spec = ClusterSpec(nodes=1, replicas=0, runtime="process")
    asked = [(spec, Login()), (replace(spec, nodes=2), Login()), (spec, Login("secret")), (spec, Login())]
    names = [pool.get_shared(*each).name for each in asked]
    assert len(set(names)) == 3
    assert names[0] == names[3]


def test_a_test_that_runs_again_gets_a_new_cluster(pool: Pool) -> None:
    spec = ClusterSpec(nodes=1, replicas=0, runtime="process")
    pool.get(spec, Login())
    pool.close()
    assert pool.get(spec, Login()).status().healthy
    # Its fixtures may not be torn down again.
    config = SimpleNamespace(stash={_RUN_KEY: replace(pool.run, worker=""), POOL_KEY: pool}, hook=pool.config.hook)
    pytest_sessionfinish(cast(pytest.Session, SimpleNamespace(config=config)))
    assert blocking.clusters(runtime="process") == []


def test_an_orphan_that_cannot_be_deleted_is_only_a_warning(
    command: InMemoryCli, pool: Pool, warned: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    command.ok("create", "pytest-oldx")
    records = blocking.clusters(runtime="process")
    monkeypatch.setattr(blocking, "clusters", lambda **_: [replace(record, orphan=True) for record in records])
    command.runtime.leftovers = ["a folder"]
    assert pool.get(ClusterSpec(runtime="process"), Login()).status().healthy
    flush_warnings(pool.config)
    (warning,) = warned
    assert 'parts of "pytest-oldx" could not be removed: a folder' in warning
    assert "`valkey-bootstrap delete pytest-oldx`" in warning


@pytest.mark.parametrize(
    ("hours", "runtime", "deleted"), [(23, "docker", False), (25, "docker", True), (25, "process", False)]
)
def test_a_run_in_another_container_counts_as_killed_after_a_day(
    command: InMemoryCli, pool: Pool, monkeypatch: pytest.MonkeyPatch, hours: int, runtime: str, deleted: bool
) -> None:
    command.ok("create", "pytest-oldx")
    created_at = (datetime.now(UTC) - timedelta(hours=hours)).isoformat()
    owner = {"pid": 1, "started": "then", "machine": "another"}
    (record,) = blocking.clusters(runtime="process")
    records = [replace(record, owner=owner, created_at=created_at, runtime=runtime)]
    with monkeypatch.context() as patched:
        patched.setattr(blocking, "clusters", lambda **_: records)
        made_now = pool.get(ClusterSpec(runtime="process"), Login()).name
    names = {record.name for record in blocking.clusters(runtime="process")}
    assert names == {made_now, *([] if deleted else ["pytest-oldx"])}


@pytest.mark.parametrize(
    ("requested", "swept"),
    [
        ("process process", "process"),
        ("docker docker", "docker"),
        ("process docker auto", "process docker"),
        ("process auto", "process docker"),
        ("auto process docker", "auto"),
        ("podman", ""),
    ],
)
def test_each_requested_runtime_is_swept_once(pool, monkeypatch, requested, swept):
    monkeypatch.setattr(blocking, "clusters", Mock(side_effect=RuntimeUnavailable("no engine")))
    for runtime in requested.split():
        pool._delete_orphans(ClusterSpec(runtime=runtime))
    assert [call.kwargs["runtime"] for call in blocking.clusters.call_args_list] == swept.split()


def test_a_failed_deletion_does_not_keep_the_other_clusters(command: InMemoryCli, pool: Pool) -> None:
    first, _ = (pool.get(ClusterSpec(nodes=nodes, runtime="process"), Login()) for nodes in (3, 4))
    command.runtime.leftovers = ["a folder"]
    with pytest.raises(NodeFailed, match="a folder"):
        pool.close()
    assert [record.name for record in blocking.clusters(runtime="process")] == [first.name]
    # The main process tries it again.
    assert [file.stem for file in pool.run.directory.glob("*.json")] == [first.name]


def test_a_failed_deletion_at_the_end_of_the_session_is_only_a_warning(
    pool: Pool, warned: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    errors: dict[str, BootstrapError | None] = {
        "a": RuntimeUnavailable("no engine"), "b": NodeFailed("b is left", hint="delete it"), "c": None,
    }  # fmt: skip
    tried = []

    def delete(name: str, **_: Any) -> None:
        tried.append(name)
        if error := errors[name]:
            raise error

    monkeypatch.setattr(blocking, "delete", delete)
    pool.run.directory.mkdir()
    for name in errors:
        (pool.run.directory / f"{name}.json").write_text(
            json.dumps({"name": name, "runtime": "auto", "state_root": None})
        )
    config = SimpleNamespace(stash={_RUN_KEY: replace(pool.run, worker="")}, hook=pool.config.hook)
    pytest_sessionfinish(cast(pytest.Session, SimpleNamespace(config=config)))
    assert tried == ["a", "b", "c"]
    assert warned == ["a cluster from this run was not deleted: b is left; delete it"]
    assert not pool.run.directory.exists()


def test_a_session_without_clusters_ends_without_file_access(pool, warned):
    with patch("tempfile.gettempdir") as gettempdir:
        pytest_sessionfinish(SimpleNamespace(config=pool.config))
    assert (gettempdir.call_count, warned) == (0, [])


def test_a_mock_that_outlives_the_last_test_causes_only_a_warning(pool, warned):
    pool.get(ClusterSpec(nodes=1, replicas=0, runtime="process"), Login())
    pool.config.stash = {_RUN_KEY: replace(pool.run, worker=""), POOL_KEY: pool}
    with patch("builtins.__import__", Mock(side_effect=ImportError)):
        pytest_sessionfinish(SimpleNamespace(config=pool.config))
    (warning,) = warned
    assert "`valkey-bootstrap delete --orphans`" in warning


def test_a_conflict_names_only_the_flag_that_was_passed():
    error = SpecError(ClusterSpec(image="redis:8", server="valkey-server").problems())
    assert format_error(error, ["server"]).endswith("hint: omit --valkey-server or image=")
    assert format_error(error, ["server", "image"]).endswith("hint: omit --valkey-server or --valkey-image")


def test_hints_name_the_flags_of_the_plugin() -> None:
    error = RuntimeUnavailable("no engine", hint="use --runtime process, or allow more time with --timeout")
    hint = format_error(error).partition("hint: ")[2]
    assert hint == "use --valkey-runtime process, or allow more time with valkey_timeout in the ini file"
