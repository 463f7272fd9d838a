"""The pytest plugin calls no mock of a passing test, and contacts no engine for local processes."""

import socket
from dataclasses import replace

import pytest

from tests.support.prerequisites import find_server
from tests.support.suites import Suite

pytestmark = pytest.mark.servers


@pytest.fixture
def suite(command, tmp_path):
    project = Suite(tmp_path / "suite", command, {"XDG_STATE_HOME": str(tmp_path / "home")})
    project.directory.mkdir()
    project.spec(mode="standalone")
    return project


MOCKS = """
import builtins, contextlib, io, sys, time
from unittest.mock import patch

import pytest

TARGETS = [(builtins, "__import__"), (builtins, "open"), (io, "open"), (time, "time"), (time, "monotonic")]

def is_called_by_the_plugin(frame):
    while frame and not frame.f_globals.get("__name__", "").startswith("valkey_bootstrap"):
        frame = frame.f_back
    return frame is not None

@contextlib.contextmanager
def mocks():
    calls = []

    def refuse_the_plugin(original):
        def mock(*args, **kwargs):
            if is_called_by_the_plugin(sys._getframe()):
                calls.append(original)
                raise RuntimeError("mocked")
            return original(*args, **kwargs)
        return mock

    with contextlib.ExitStack() as stack:
        for module, name in TARGETS:
            stack.enter_context(patch.object(module, name, refuse_the_plugin(getattr(module, name))))
        yield calls

@pytest.fixture(scope="class")
def calls():
    with mocks() as calls:
        yield calls

class TestPassing:
    def test_with_a_cluster(self, valkey_cluster, calls): ...

    def test_without_a_cluster(self, calls): ...

    def test_no_mock_was_called(self, calls):
        assert calls == []

class TestFailing:
    def test_with_a_cluster(self, valkey_cluster, calls):
        assert False

    def test_without_a_cluster(self, calls):
        assert False
"""


@pytest.mark.sampled("alone")
@pytest.mark.parametrize("workers", ["0", "1"], ids=["alone", "xdist"])
def test_hooks_neither_raise_nor_call_the_mocks_of_a_passing_test(suite, workers):
    suite.write("test_it.py", MOCKS)
    output = suite("-n", workers, code=1)
    assert "2 failed, 3 passed" in output
    assert output.count("the server logs could not be read") == 1


FIXTURES = """
def test_passes(valkey_cluster_client, valkey_standalone_client):
    assert valkey_cluster_client.ping() and valkey_standalone_client.ping()

def test_fails(valkey_cluster):
    assert False
"""


@pytest.mark.sampled("alone")
@pytest.mark.parametrize("workers", ["0", "2"], ids=["alone", "xdist"])
@pytest.mark.parametrize("option", ["runtime", "server"])
def test_a_session_with_local_processes_contacts_no_engine(suite, option, workers, short_dir):
    value = {"runtime": "process", "server": find_server("valkey-9.1")}[option]
    suite.spec(runtime="auto")
    suite.write("test_it.py", FIXTURES)
    with socket.socket(socket.AF_UNIX) as engine:
        engine.bind(f"{short_dir}/engine")
        engine.listen()
        engine.setblocking(False)
        suite = replace(suite, environment={**suite.environment, "DOCKER_HOST": f"unix://{short_dir}/engine"})
        assert "1 failed, 1 passed" in suite(f"--valkey-{option}={value}", "--valkey-shared", "-n", workers, code=1)
        with pytest.raises(BlockingIOError):
            engine.accept()


FORKED = """
import os
from _pytest.runner import runtestprotocol

def pytest_runtest_protocol(item):
    if item.name != "test_in_a_child":
        return None
    if os.fork() == 0:  # as in pytest-forked, the child tears down the fixtures of the session
        os._exit(any(report.failed for report in runtestprotocol(item, log=False)))
    assert os.wait()[1] == 0
    return True
"""


def test_a_forked_test_deletes_its_own_clusters_and_spares_those_of_its_parent(suite, command):
    suite.write("forked.py", FORKED)
    tests = f"""
        def test_before(valkey_cluster_client): ...

        def test_in_a_child(valkey_cluster_factory):
            valkey_cluster_factory(nodes=1, runtime="process", state_root={str(command.root)!r})

        def test_after(valkey_cluster_client): assert valkey_cluster_client.ping()
        """
    suite.write("test_it.py", tests)
    assert "2 passed" in suite("-p", "forked")
