"""The pytest plugin in users' test suites, with pytest run as a subprocess."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.commands.real import Command
from tests.support.engine.containers import image_of
from tests.support.paths import PROJECT
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask
from tests.support.suites import Suite
from tests.support.waiting import until

pytestmark = pytest.mark.servers


@pytest.fixture
def suite(command: Command, tmp_path: Path) -> Suite:
    directory = tmp_path / "suite"
    directory.mkdir()
    project = Suite(directory, command)
    project.spec()
    return project


@pytest.mark.core
def test_a_session_has_one_cluster_which_is_clean_before_each_test(suite: Suite) -> None:
    suite.spec(nodes=2)
    suite.write(
        "test_it.py",
        """
        import pytest

        seen = set()

        @pytest.mark.parametrize("number", range(5))
        def test_clean(valkey_cluster_client, valkey_cluster, number):
            assert valkey_cluster_client.get("key") is None
            assert valkey_cluster_client.set("key", number)
            seen.add(valkey_cluster.name)
            assert len(seen) == 1

        def test_what_is_left_is_there_without_a_reset(valkey_cluster):
            client = valkey_cluster.client(decode_responses=True)
            assert client.get("key") == "4"
            client.close()

        async def test_on_an_event_loop(valkey_clean_cluster, anyio_backend):
            async with valkey_clean_cluster.async_client(decode_responses=True) as client:
                assert await client.get("key") is None
                await client.set("key", "value")
                assert await client.get("key") == "value"

        @pytest.fixture
        def anyio_backend():
            return "asyncio"

        pytestmark = pytest.mark.anyio

        def test_killed(valkey_clean_cluster):
            import os, signal, psutil

            port = valkey_clean_cluster.nodes[0].addresses.host.port
            (server,) = {c.pid for c in psutil.net_connections("tcp") if c.laddr.port == port and c.status == "LISTEN"}
            os.kill(server, signal.SIGKILL)

        def test_revived(valkey_cluster_client, valkey_cluster):
            assert valkey_cluster.status().healthy
            assert valkey_cluster_client.set("key", "value")
        """,
    )
    assert "9 passed" in suite("-W", "error")


def test_a_custom_factory_gets_only_the_fields_that_were_given(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import pytest
        from valkey_bootstrap import ClusterSpec

        @pytest.fixture(scope="session")
        def valkey_cluster_factory():
            return lambda spec, login, **fields: ClusterSpec(**fields)

        def test_once(valkey_cluster):
            assert isinstance(valkey_cluster, ClusterSpec)
        """,
    )
    assert "1 passed" in suite()


@pytest.mark.core
def test_clusters_are_pooled_by_specification(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import pytest
        from valkey_bootstrap import ClusterSpec

        def one(factory, **fields):
            return factory(nodes=1, replicas=0, runtime="process", state_root=ROOT, **fields)

        def test_pool(valkey_cluster_factory, valkey_cluster):
            first = one(valkey_cluster_factory)
            assert one(valkey_cluster_factory) is first
            assert first is not valkey_cluster
            other = one(valkey_cluster_factory, settings={"maxmemory": "10mb"})
            assert other.name != first.name
            protected = one(valkey_cluster_factory, login="a password for tests")
            assert protected.connection_kwargs()["password"] == "a password for tests"
            client = protected.client()
            assert client.set("key", "value")
            client.close()
            spec = ClusterSpec(nodes=1, replicas=0, runtime="process", state_root=ROOT)
            assert valkey_cluster_factory(spec) is first

        def test_the_client_logs_in(valkey_cluster_client):
            assert valkey_cluster_client.set("key", "value")

        @pytest.fixture(scope="session")
        def valkey_cluster_login():
            return "another password"

        def test_it_is_protected(valkey_cluster):
            assert valkey_cluster.connection_kwargs()["password"] == "another password"
        """.replace("ROOT", repr(str(suite.command.root))),
    )
    assert "3 passed" in suite()


def test_a_module_cannot_describe_the_cluster_of_all_tests(suite: Suite) -> None:
    suite.write("test_all.py", "def test_it(valkey_cluster): pass")
    suite.write(
        "test_one.py",
        """
        import pytest

        @pytest.fixture(scope="session")
        def valkey_cluster_spec():
            return {"nodes": 2}

        def test_it(valkey_cluster):
            assert False, "runs with another cluster than it needs"
        """,
    )
    output = suite(code=1)
    assert "`valkey_cluster` was created with a different `valkey_cluster_spec`" in output
    assert "1 passed, 1 error" in output


FAILURES = """
import pytest

WARN = "redis.log(redis.LOG_WARNING, 'a' .. ' warning')"

def test_warning(valkey_cluster):
    valkey_cluster.call("SAVE")
    valkey_cluster.call("EVAL", WARN, 0)
    assert False

def test_silence(valkey_cluster):
    assert False

def test_typo(valkey_cluster):
    valkey_cluster.call("EVAL", WARN, 0)
    valkey_cluster.no_such_method()

def test_fault(valkey_cluster):
    with valkey_cluster.killed(0, promote=True):
        assert False

def test_mock(valkey_cluster, monkeypatch):
    monkeypatch.setattr(valkey_cluster, "logs", lambda *_, **__: pytest.fail("mocked"))
    assert False

def test_crash(valkey_cluster):
    valkey_cluster.call("DEBUG", "SEGFAULT", which=1)
    valkey_cluster.wait(timeout=0.1)

def test_cause():
    import valkey_bootstrap

    try:
        with valkey_bootstrap.blocking.cluster(nodes=0):
            pass
    except valkey_bootstrap.SpecError as error:
        raise ValueError from error
"""


@pytest.mark.sampled("redis")
@pytest.mark.parametrize("version", ["valkey-9.1", "redis-7.0"])
def test_the_report_of_a_failed_test_is_about_the_failure(suite: Suite, version: str) -> None:
    settings = {"enable-debug-command": "yes", "crash-memcheck-enabled": "no"}
    suite.spec(nodes=2, replicas=1, server=find_server(version), settings=settings)
    suite.write("test_it.py", FAILURES)
    _, *parts = re.split(r"_+ test_(\w+) _+\n", suite("--tb=short", code=1))
    reports = dict(zip(parts[::2], parts[1::2], strict=True))
    assert re.findall(r"x(\d) \| .*(?:a warning|DB saved)", reports["warning"]) == ["0", "1"]
    assert "a warning" not in reports["silence"] + reports["typo"]
    assert not re.search(r"is starting|overcommit|Taking over| \* ", reports["fault"])
    assert "the server logs could not be read: mocked" in reports["mock"]
    assert "crashed by signal" in reports["crash"]
    for name in ("crash", "cause"):
        assert set(re.findall(r"(\w+)\.py:\d+: in ", reports[name])) == {"test_it"}
        assert "hint: " in reports[name]


NAMES = """
import os, pathlib, pytest

@pytest.mark.parametrize("number", range(12))
def test_alone(valkey_cluster_client, valkey_cluster, number):
    assert len(valkey_cluster.status().nodes) == 1
    for key in range(20):
        assert valkey_cluster_client.incr(f"key{key}") == 1
    worker = os.environ.get("PYTEST_XDIST_WORKER", "")
    with open(pathlib.Path(__file__).parent / f"names-{worker}", "a") as file:
        file.write(f"{valkey_cluster.name}\\n")
"""


def names(suite: Suite) -> dict[str, set[str]]:
    return {path.name: set(path.read_text().split()) for path in suite.directory.glob("names-*")}


def test_each_worker_has_a_cluster(suite: Suite) -> None:
    suite.write("test_it.py", NAMES)
    assert "12 passed" in suite("-n", "2")
    first, second = names(suite).values()
    assert len(first) == len(second) == 1
    assert first != second


def test_workers_share_a_cluster_and_take_turns(suite: Suite) -> None:
    # The first test of each worker leaves another node, which the other worker must not find.
    suite.write("test_it.py", f"{NAMES}    if number in (0, 2):\n        valkey_cluster.add_node(primary=True)\n")
    suite.write("pytest.ini", "[pytest]\nvalkey_shared = true\n")
    assert "12 passed" in suite("-n", "2")
    clusters = names(suite)
    assert len(clusters) == 2
    assert len(set.union(*clusters.values())) == 1


def test_a_worker_that_crashes_leaves_nothing(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import os

        def test_crashes(valkey_cluster):
            os._exit(1)
        """,
    )
    assert "crashed" in suite("-n", "1", code=1)


@pytest.mark.sampled("next session")
@pytest.mark.parametrize("way", ["next session", "delete --orphans"])
def test_what_a_killed_run_leaves_is_found(suite: Suite, way: str) -> None:
    suite.write(
        "test_it.py",
        """
        import os, signal

        def test_once(valkey_cluster):
            if "KILLED" in os.environ:
                os.kill(os.getpid(), signal.SIGKILL)
        """,
    )
    killed = subprocess.run(
        suite.argv(),
        cwd=suite.directory,
        env={**suite.env(), "KILLED": "1"},
        capture_output=True,
        timeout=60,
        check=False,
    )
    assert killed.returncode == -signal.SIGKILL
    (left,) = suite.command.json("list")["clusters"]
    assert left["name"].startswith("pytest-")
    assert left["orphan"]
    if way == "next session":
        suite()
    else:
        assert suite.command.json("delete", "--orphans")["deleted"] == [left["name"]]
        suite.command.assert_nothing_left()


def test_foreign_clusters_are_left_alone(suite: Suite) -> None:
    suite.write("test_it.py", "def test_once(valkey_cluster): pass")
    suite.command.ok("--name", "mine", "--nodes", 1, "--replicas", 0, "--base-port", "auto")
    done = subprocess.run(
        suite.argv(), cwd=suite.directory, env=suite.env(), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stdout
    assert [entry["name"] for entry in suite.command.json("list")["clusters"]] == ["mine"]
    suite.command.ok("delete", "mine")


def test_without_a_server_it_fails_with_one_message(suite: Suite) -> None:
    suite.write("test_it.py", "def test_once(valkey_cluster): pass")
    output = suite("--valkey-server", "/nowhere/valkey-server", code=1)
    assert "`/nowhere/valkey-server` (no-server)" in output
    assert "hint: install a server" in output
    assert "Traceback" not in output
    assert "bootstrap/" not in output


def test_without_a_server_it_skips_on_request(suite: Suite) -> None:
    suite.write("test_it.py", "def test_once(valkey_cluster): pass")
    output = suite("--valkey-server", "/nowhere/valkey-server", "--valkey-skip")
    assert "1 skipped" in output
    assert "`/nowhere/valkey-server`" in output


def test_flags_override_the_specification(suite: Suite) -> None:
    server = find_server("redis-7.0")
    suite.write(
        "test_it.py",
        """
        def test_server(valkey_cluster_client):
            info = valkey_cluster_client.info("server", target_nodes="primaries")
            assert info["redis_version"].startswith("7.0")
        """,
    )
    suite.write("pytest.ini", "[pytest]\nvalkey_server = /nowhere\nvalkey_timeout = 30\n")
    # With "=", since pytest mistakes a separate path for a test path, and looks for its settings above it.
    assert "1 passed" in suite(f"--valkey-server={server}")


def test_an_application_has_a_bootstrap_of_its_own(suite: Suite) -> None:
    suite.write("bootstrap.py", "x = 1")
    suite.write(
        "test_it.py",
        """
        import bootstrap
        import valkey_bootstrap

        def test_both(valkey_cluster):
            assert bootstrap.x == 1
            assert isinstance(valkey_cluster, valkey_bootstrap.blocking.Cluster)
        """,
    )
    suite = Suite(suite.directory, suite.command, {"PYTHONPATH": f"{suite.directory}:{PROJECT}"})
    assert "1 passed" in suite()


def test_nothing_is_imported_before_it_is_used(suite: Suite) -> None:
    suite = replace(suite, installed=True)
    suite.write(
        "test_it.py",
        """
        import sys

        def test_once(request):
            found = {name for name in sys.modules if name.split(".")[0] in ("valkey_bootstrap", "redis", "docker")}
            outside = {name for name in found if not name.startswith("valkey_bootstrap.pytest_plugin.")}
            assert outside == {"valkey_bootstrap", "valkey_bootstrap.pytest_plugin"}
        """,
    )
    assert "1 passed" in suite()


@pytest.mark.thorough
def test_beside_the_plugin_of_a_server_wheel(suite: Suite) -> None:
    find_server("valkey-9.1")
    suite = replace(suite, installed=True)
    suite.write(
        "test_it.py",
        """
        def test_both(valkey_client, valkey_url, valkey_cluster_client):
            assert valkey_client.ping()
            assert valkey_cluster_client.ping(target_nodes="primaries")
        """,
    )
    assert "1 passed" in suite()


# In CI, the situations of docs/guides/faults.md use the plugin with containers.
@pytest.mark.thorough
@pytest.mark.docker
def test_in_containers(suite: Suite, engine: object) -> None:
    suite.spec(runtime="docker")
    suite.write(
        "test_it.py",
        """
        def test_once(valkey_cluster_client, valkey_cluster):
            assert valkey_cluster_client.set("key", "value")
            assert valkey_cluster.status().runtime == "docker"
        """,
    )
    assert "1 passed" in suite("--valkey-image", image_of("valkey-9.1"))


def test_an_interrupted_run_leaves_nothing(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import pathlib, time

        def test_early_failures(valkey_cluster):
            pathlib.Path("ready").write_text(str(valkey_cluster.nodes[0].addresses.host.port))
            time.sleep(60)
        """,
    )
    with subprocess.Popen(suite.argv(), cwd=suite.directory, env=suite.env(), stdout=subprocess.DEVNULL) as process:
        ready = suite.directory / "ready"
        port = int(until(lambda: ready.exists() and ready.read_text()))
        assert ask(port, "PING")
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 2
    suite.command.assert_nothing_left()
    assert json.loads(suite.command.ok("list", "-o", "json"))["clusters"] == []


# Under `run`.


def test_the_cluster_of_run_has_its_own_fixture(suite: Suite, tmp_path: Path) -> None:
    (tmp_path / "seed.txt").write_text("SET seed 1\n")
    suite.write(
        "test_it.py",
        """
        import os
        import pickle
        import pytest
        from redis.cluster import RedisCluster
        from valkey_bootstrap import blocking

        application = RedisCluster.from_url(os.environ["VALKEY_URL"])

        def test_handles_can_go_to_another_process(valkey_run_cluster, valkey_cluster):
            for cluster in (valkey_run_cluster, valkey_cluster):
                assert pickle.loads(pickle.dumps(cluster)).url == cluster.url

        def test_other_fixtures_leave_it_alone(valkey_run_cluster, valkey_clean_cluster):
            assert valkey_run_cluster.name == os.environ["VALKEY_CLUSTER_NAME"] != valkey_clean_cluster.name
            assert application.incr("seed") == 2

        def test_only_its_own_reset_brings_back_its_data(valkey_run_cluster):
            assert application.get("seed") == b"2"
            valkey_run_cluster.reset()
            assert application.get("seed") == b"1"

        def test_the_right_cluster(valkey_run_cluster):
            with valkey_run_cluster.memory_full(0), pytest.raises(Exception, match="maxmemory"):
                application.set("key", "value")

        def test_the_wrong_cluster(valkey_cluster):
            with valkey_cluster.memory_full(0):
                assert application.set("key", "value")

        def test_the_wrong_cluster_through_the_api(valkey_cluster, valkey_cluster_spec):
            state_root = valkey_cluster_spec["state_root"]
            with blocking.attach(valkey_cluster.name, runtime="process", state_root=state_root).memory_full(0):
                assert application.set("key", "value")
        """,
    )
    elsewhere = ("--state-root", tmp_path / "elsewhere", "--runtime", "process")
    run = suite.command.argv("run", *elsewhere, "--nodes", 1, "--from", tmp_path / "seed.txt", "--")
    argv = [*run, *suite.argv("-W", "error::pytest.PytestWarning")]
    done = subprocess.run(argv, cwd=suite.directory, env=suite.env(), capture_output=True, text=True, check=False)
    assert "6 passed, 2 warnings" in done.stdout, done.stdout + done.stderr
    warning = done.stdout.partition("warnings summary")[2]
    assert re.search(r"test_the_wrong_cluster\n.*_through_the_api\n.*use the `valkey_run_cluster` fixture", warning)


def test_the_fixture_of_run_does_not_empty_a_cluster_whose_data_it_cannot_bring_back(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import pytest
        from valkey_bootstrap import UsageError

        def test_it(valkey_run_cluster):
            with pytest.raises(UsageError, match="created from a pipe"):
                valkey_run_cluster.reset()
            assert valkey_run_cluster.call("GET", "seed")[0].reply == "1"
        """,
    )
    where = ("--state-root", suite.command.root, "--runtime", "process")
    argv = [*suite.command.argv("run", *where, "--nodes", 1, "--from", "-", "--"), *suite.argv()]
    done = subprocess.run(
        argv, input="SET seed 1\n", cwd=suite.directory, env=suite.env(), capture_output=True, text=True, check=False
    )
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_without_run_its_fixture_says_what_to_do(suite: Suite) -> None:
    suite.write("test_it.py", "def test_it(valkey_run_cluster): pass")
    output = suite(code=1)
    assert "hint: start the tests with `valkey-bootstrap run -- pytest`" in output
    assert "pass_env" in output


@pytest.mark.root
def test_the_table_of_another_user_needs_a_flag(suite: Suite) -> None:
    suite.write("conftest.py", "")
    suite.write("pyproject.toml", "[tool.valkey-bootstrap]\nnodes = 2\n")
    suite.write("test_it.py", "def test_it(valkey_cluster_spec): assert valkey_cluster_spec['nodes'] == 2")
    file = suite.directory / "pyproject.toml"
    os.chown(file, 12345, -1)
    assert f"pass --valkey-config {file}" in suite(code=1)
    assert "1 passed" in suite("--valkey-config", str(file))


def test_a_fault_of_a_fixture_on_an_event_loop(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import anyio
        import pytest

        @pytest.fixture
        def anyio_backend():
            return "asyncio"

        @pytest.mark.anyio
        async def test_it(valkey_cluster):
            async with valkey_cluster.async_client() as client:
                with anyio.CancelScope() as scope:
                    async with valkey_cluster.memory_full(0) as fault:
                        assert fault.nodes == (valkey_cluster.nodes[0].name,)
                        with pytest.raises(Exception, match="maxmemory"):
                            await client.set("key", "value")
                        scope.cancel()
                        await anyio.sleep_forever()
                assert await client.set("key", "value")
        """,
    )
    assert "1 passed" in suite()


def test_the_project_configuration_describes_the_default_cluster(suite: Suite) -> None:
    suite = replace(suite, environment={"XDG_STATE_HOME": str(suite.directory.parent / "home")})
    fields = 'name = "shop"\nruntime = "process"\nbase-port = 1\nfrom = "seed.txt"\n'
    suite.write("pyproject.toml", f"[tool.valkey-bootstrap]\nprimaries = 2\n{fields}")
    suite.write("other.toml", f"nodes = 3\n{fields}")
    suite.write("seed.txt", "SET seed yes\n")
    suite.write(
        "test_it.py",
        """
        def test_it(valkey_cluster, valkey_cluster_client):
            assert valkey_cluster.name != "shop"
            assert valkey_cluster.endpoints()[0].port != 1
            print(len(valkey_cluster.nodes), "nodes with", valkey_cluster_client.get("seed"))
        """,
    )
    assert "1 nodes with None" in suite(), "the overridden fixture replaces the table"
    suite.write("conftest.py", "")
    output = suite("-n", "1")
    assert "2 nodes with b'yes'" in output
    assert "valkey_cluster: using [tool.valkey-bootstrap] in" in output
    assert "3 nodes with b'yes'" in suite("--valkey-config", "other.toml")


def test_an_indirect_parameter_chooses_the_mode(suite: Suite) -> None:
    suite = replace(suite, environment={"XDG_STATE_HOME": str(suite.directory.parent / "home")})
    suite.write(
        "test_it.py",
        """
        import pytest

        @pytest.mark.parametrize("valkey_cluster", ["cluster", "standalone"], indirect=True)
        def test_modes(request, valkey_clean_cluster):
            assert request.node.name == f"test_modes[{valkey_clean_cluster.mode}]"

        @pytest.mark.valkey_cluster("cluster")
        def test_clients(valkey_standalone_client, valkey_sentinel_client):
            assert valkey_standalone_client.incr("key") == valkey_sentinel_client.incr("key") == 1

        @pytest.mark.valkey_cluster(replicas=1)
        def test_fields(valkey_cluster):
            assert (valkey_cluster.mode, len(valkey_cluster.nodes)) == ("standalone", 2)

        @pytest.mark.parametrize("valkey_clean_cluster", ["sentinel"], indirect=True)
        def test_default(valkey_clean_cluster):
            assert (valkey_clean_cluster.mode, len(valkey_clean_cluster.nodes)) == ("standalone", 1)
        """,
    )
    output = suite("--valkey-runtime", "process", "--valkey-mode", "standalone")
    assert "`valkey_clean_cluster` ignores this indirect parameter" in output
    assert "the `valkey_cluster` marker has no effect here" in output
    assert "5 passed, 2 warnings" in output


def test_every_fixture_runs_the_configured_server(suite: Suite) -> None:
    suite = replace(suite, environment={"XDG_STATE_HOME": str(suite.directory.parent / "home")})
    suite.write("conftest.py", "")
    suite.write("pyproject.toml", f'[tool.valkey-bootstrap]\nnodes = 1\nserver = "{find_server("redis-7.0")}"\n')
    suite.write(
        "test_it.py",
        """
        import pytest, valkey_bootstrap

        def is_pinned(cluster):
            return cluster.status().nodes[0].server.startswith("redis 7.0")

        @pytest.mark.valkey_cluster(nodes=1, replicas=0)
        def test_marker(valkey_cluster, valkey_standalone):
            assert is_pinned(valkey_cluster) and is_pinned(valkey_standalone)

        def test_factory(valkey_cluster, valkey_cluster_factory):
            assert is_pinned(valkey_cluster_factory(nodes=1))
            assert valkey_cluster_factory(nodes=1) is not valkey_cluster
            assert not is_pinned(valkey_cluster_factory(valkey_bootstrap.ClusterSpec(mode="standalone")))

        class TestOverride:
            @pytest.fixture(name="valkey_cluster_spec")
            def never_evaluated(self):
                raise AssertionError

            def test_it(self, valkey_standalone):
                assert not is_pinned(valkey_standalone)
        """,
    )
    assert "3 passed" in suite("--valkey-runtime=process")
    suite.write("pyproject.toml", (suite.directory / "pyproject.toml").read_text() + "typo = 1\n")
    output = suite("-k", "marker or factory", code=1)
    assert "PASSED test_it.py::test_marker" in output
    assert "ERROR test_it.py::test_factory" in output
    assert "typo: no such field" in output


def test_hints_for_the_state_directory_name_the_variable_that_works(suite: Suite) -> None:
    suite = replace(suite, environment={"HOME": os.devnull, "XDG_STATE_HOME": ""})
    suite.write("conftest.py", "")
    suite.write("pyproject.toml", '[tool.valkey-bootstrap]\nruntime = "process"\nstate_root = "state"\n')
    suite.write("test_it.py", "def test_home(valkey_standalone): ...\ndef test_table(valkey_cluster): ...\n")
    assert set(re.findall("^hint: (.*)", suite(code=1), re.MULTILINE)) == {
        "choose another directory with the environment variable XDG_STATE_HOME",
        "use the environment variable XDG_STATE_HOME instead",
    }
