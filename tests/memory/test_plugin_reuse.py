"""When ``--valkey-reuse`` reuses, replaces, spares and deletes a kept cluster. Each `Pool` is one session."""

import os
from dataclasses import replace
from unittest.mock import patch

import pytest

from tests.support.plugin_config import make_config
from valkey_bootstrap import ClusterSpec, Login, blocking
from valkey_bootstrap.pytest_plugin.pool import Pool, Run
from valkey_bootstrap.runtimes.owners import is_kept, owner_info

SPEC = ClusterSpec(nodes=2, replicas=1, runtime="process")


@pytest.fixture
def session(command, tmp_path):
    """Return a function that starts a session of one project."""

    def start(*, reuses=True):
        return Pool(make_config(tmp_path, []), Run("a-run", os.getpid()), reuses=reuses)

    return start


@pytest.fixture
def keep(session):
    """Return a function that runs a whole session, and returns its cluster."""

    def run(spec=SPEC, password=None):
        pool = session()
        cluster = pool.get(spec, Login(password))
        pool.close()
        return cluster

    return run


def kept_names():
    return [record.name for record in blocking.clusters(runtime="process") if is_kept(record.name)]


def locked_names(claim):
    return {call.args[0] for call in claim.call_args_list}


def test_an_unchanged_cluster_keeps_its_data_until_the_next_session_reuses_it(command, keep):
    first = keep()
    command.fill()
    assert command.kept()
    second = keep()
    assert (second.name, second.created.made) == (first.name, False)
    assert command.kept(0)


@pytest.mark.parametrize(
    "change",
    [
        lambda cluster: cluster.call("ACL", "SETUSER", "intruder"),
        lambda cluster: cluster.stop(1),
        lambda cluster: cluster.fill_memory(0),
    ],
    ids=["user", "stopped node", "fault"],
)
def test_a_changed_cluster_is_replaced(keep, change):
    change(keep())
    replacement = keep()
    assert replacement.created.made
    assert replacement.status().healthy
    assert kept_names() == [replacement.name]


def test_another_password_gets_another_cluster(keep):
    assert [keep(password="one").created.made for _ in range(2)] == [True, False]
    cluster = keep(password="two")
    assert cluster.created.made
    assert cluster.connection_kwargs()["password"] == "two"


def test_other_options_of_the_same_test_replace_its_cluster(keep):
    keep()
    larger = keep(replace(SPEC, nodes=4))
    assert len(larger.nodes) == 4
    assert kept_names() == [larger.name]


def test_a_cluster_in_use_is_neither_shared_nor_locked(command, session):
    session().get(SPEC, Login())
    with patch.object(command.runtime, "claim", wraps=command.runtime.claim) as claim:
        other = session().get(SPEC, Login())
    assert other.name.startswith("pytest-")
    assert locked_names(claim) == {other.name}


def adopt_before_lock(command, monkeypatch, name):
    """Let another session adopt a cluster at the last moment: while this one is acquiring its lock."""
    claim = command.runtime.claim

    def adopt_and_claim(claimed):
        if claimed == name:
            blocking.run(lambda: command.runtime.store_owner(name, owner_info(os.getppid())))
        return claim(claimed)

    monkeypatch.setattr(command.runtime, "claim", adopt_and_claim)


def test_two_sessions_cannot_adopt_the_same_cluster(command, session, keep, monkeypatch):
    adopt_before_lock(command, monkeypatch, keep().name)
    assert session().get(SPEC, Login()).name.startswith("pytest-")


def test_a_session_without_reuse_deletes_the_idle_cluster(session, keep):
    keep()
    session(reuses=False).get(SPEC, Login())
    assert kept_names() == []


def test_cleanup_neither_deletes_nor_locks_a_cluster_that_was_adopted_since_the_listing(command, session, keep):
    kept = keep()
    listing = blocking.clusters(runtime="process")
    session().get(SPEC, Login())
    with (
        patch.object(blocking, "clusters", return_value=listing),
        patch.object(command.runtime, "claim", wraps=command.runtime.claim) as claim,
    ):
        temporary = session(reuses=False).get(SPEC, Login())
    assert kept_names() == [kept.name]
    assert locked_names(claim) == {temporary.name}


def test_cleanup_spares_a_cluster_that_is_adopted_just_before_its_lock(command, session, keep, monkeypatch):
    kept = keep()
    adopt_before_lock(command, monkeypatch, kept.name)
    session(reuses=False).get(SPEC, Login())
    assert kept_names() == [kept.name]


@pytest.mark.parametrize("reuses", [False, True], ids=["temporary", "kept"])
def test_a_forked_child_ends_only_the_clusters_that_it_asked_for(session, reuses):
    pool = session(reuses=reuses)
    parents = pool.get(SPEC, Login())
    with patch("os.getpid", return_value=os.getpid() + 1):
        pool.get(replace(SPEC, nodes=4), Login())
        pool.close()
    assert [record.name for record in blocking.clusters(runtime="process") if not record.orphan] == [parents.name]
