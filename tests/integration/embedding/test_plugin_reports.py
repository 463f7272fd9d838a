"""What the pytest plugin reports if a test or a fixture fails."""

from __future__ import annotations

import os
import re
from dataclasses import replace

import pytest

from tests.support.prerequisites import find_server
from tests.support.suites import Suite

pytestmark = pytest.mark.servers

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


def test_hints_for_the_state_directory_name_the_variable_that_works(suite: Suite) -> None:
    suite = replace(suite, environment={"HOME": os.devnull, "XDG_STATE_HOME": ""})
    suite.write("conftest.py", "")
    suite.write("pyproject.toml", '[tool.valkey-bootstrap]\nruntime = "process"\nstate_root = "state"\n')
    suite.write("test_it.py", "def test_home(valkey_standalone): ...\ndef test_table(valkey_cluster): ...\n")
    assert set(re.findall("^hint: (.*)", suite(code=1), re.MULTILINE)) == {
        "choose another directory with the environment variable XDG_STATE_HOME",
        "use the environment variable XDG_STATE_HOME instead",
    }
