"""Test runs with local processes contact no engine because of other projects' kept containers."""

import os
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from tests.support.plugin_config import make_config
from valkey_bootstrap import ClusterSpec, Login
from valkey_bootstrap.operations.reuse.prune import Pruner
from valkey_bootstrap.operations.reuse.request import project_prefix
from valkey_bootstrap.pytest_plugin.pool import Pool, Run
from valkey_bootstrap.pytest_plugin.summary import flush_warnings
from valkey_bootstrap.runtimes.secret_files import container_secrets_dir
from valkey_bootstrap.runtimes.state_root import resolve_state_root

FIXED_PORT = ("--base-port", 7001)


@pytest.fixture
def list_containers(command, monkeypatch, tmp_path):
    """The method by which the engine is asked for its clusters. The current directory is a project."""
    engine = Mock(inventory=AsyncMock(return_value=[]))
    runtimes = {"docker": engine, "process": command.runtime}
    monkeypatch.setattr("valkey_bootstrap.runtimes.runtime_for", lambda _, kind, **__: runtimes[kind])
    monkeypatch.setattr("valkey_bootstrap.cli.commands.run.ChildProcess.run", AsyncMock(return_value=0))
    monkeypatch.chdir(tmp_path)
    return engine.inventory


def keep_containers(project):
    """Leave in the state directory what the kept containers of pytest and `run` leave there."""
    for for_run in (False, True):
        name = project_prefix(project, for_run=for_run) + "01234d"
        container_secrets_dir(resolve_state_root(None), "engine", name).mkdir(parents=True)


def run_pytest(*, reuses, **fields):
    """Run a session, and return its warnings."""
    warnings = []
    pool = Pool(make_config(Path.cwd(), warnings), Run("a-run", os.getpid()), reuses=reuses)
    pool.get(ClusterSpec(nodes=1, replicas=0, runtime="process", **fields), Login())
    pool.close()
    flush_warnings(pool.config)
    return warnings


@pytest.mark.parametrize("port", ["auto", 7001])
@pytest.mark.parametrize("reuses", [False, True], ids=["temporary", "kept"])
def test_pytest_ignores_the_containers_of_other_projects(list_containers, reuses, port):
    keep_containers(Path("/blog"))
    run_pytest(reuses=reuses, base_port=port)
    list_containers.assert_not_called()


@pytest.mark.parametrize("flags", [(), FIXED_PORT, ("--reuse",), ("--reuse", *FIXED_PORT)], ids=str)
def test_run_ignores_the_containers_of_other_projects(command, list_containers, flags):
    keep_containers(Path("/blog"))
    command.ok("run", "--nodes", 1, *flags, "true")
    list_containers.assert_not_called()


@pytest.mark.parametrize(("flags", "is_contacted"), [((), False), (FIXED_PORT, True)])
def test_run_looks_for_the_projects_containers_only_to_free_its_ports(command, list_containers, flags, is_contacted):
    keep_containers(Path.cwd())
    command.ok("run", "--nodes", 1, *flags, "true")
    assert list_containers.called == is_contacted


@pytest.mark.parametrize("error", [RuntimeError, UserWarning])
@pytest.mark.parametrize("reuses", [False, True], ids=["temporary", "kept"])
def test_pytest_looks_for_the_projects_containers_but_survives_a_blocked_socket(list_containers, reuses, error):
    keep_containers(Path.cwd())
    list_containers.side_effect = error("a test tried to use socket.socket.connect()")
    assert "valkey-bootstrap delete --orphans" in run_pytest(reuses=reuses)[0]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [({}, {"docker"}), ({"runtime": "docker"}, {"docker"}), ({"runtime": "process"}, set()), ({"server": "x"}, set())],
)
def test_which_options_rule_out_the_engine(fields, expected):
    keep_containers(Path("/blog"))
    assert Pruner(None, Mock(), Mock()).find_runtimes(ClusterSpec(**fields), project_prefix(Path("/shop"))) == expected
