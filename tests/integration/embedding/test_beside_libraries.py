"""The pytest plugin beside the libraries with which applications patch or replace what this package uses."""

import os
import re
import subprocess
import sys
import textwrap

import pytest

from tests.support.paths import PROJECT
from tests.support.prerequisites import PROGRAMS, skip_or_fail
from tests.support.suites import Suite
from valkey_bootstrap import blocking

pytestmark = [pytest.mark.servers, pytest.mark.slow]

# Each is the body of a fixture. It yields a function that checks whether the library still works for the application.
LIBRARIES = {
    "requests_mock": """
        import requests, requests_mock
        with requests_mock.Mocker() as mock:
            mock.get(URL, text="1")
            yield lambda: requests.get(URL).text == "1" and mock.call_count == 1
    """,
    "responses": """
        import requests, responses
        with responses.RequestsMock(assert_all_requests_are_fired=False) as mock:
            mock.get(URL, body="1")
            yield lambda: requests.get(URL).text == "1" and len(mock.calls) == 1
    """,
    "vcrpy": """
        import requests, vcr
        with vcr.use_cassette("missing.yaml", record_mode="none"):
            yield lambda: pytest.raises(vcr.errors.CannotOverwriteExistingCassetteException, requests.get, URL)
    """,
    "pook": """
        import pook, requests
        with pook.use():
            pook.get(URL, response_body="1")
            yield lambda: requests.get(URL).text == "1" and not pook.unmatched_requests()
    """,
    "niquests": """
        import niquests, urllib3
        yield lambda: hasattr(urllib3, "AsyncPoolManager")
    """,
    "nest_asyncio": """
        import asyncio, nest_asyncio
        nest_asyncio.apply()
        async def nested():
            return asyncio.run(asyncio.sleep(0, result=True))
        yield lambda: asyncio.run(nested())
    """,
    "freezegun": """
        import datetime, freezegun
        with freezegun.freeze_time("2001-01-01"):
            yield lambda: datetime.date.today().year == 2001
    """,
    "gevent": """
        import gevent
        yield lambda: gevent.spawn(lambda: True).get()
    """,
}

TESTS = """
import valkey_bootstrap

def log_warning(cluster, text):
    cluster.call("EVAL", "redis.log(redis.LOG_WARNING, ARGV[1])", 0, text.upper(), which="primaries")

def test_failover(valkey_cluster, valkey_clean_cluster):
    log_warning(valkey_cluster, "stale warning")
    with valkey_cluster.client(socket_connect_timeout=1) as client:
        client.set("order:1", "paid")
        with valkey_cluster.killed(key="order:1", promote=True):
            assert client.get("order:1") == b"paid"

def test_mistake(valkey_cluster):
    log_warning(valkey_cluster, "new warning")
    assert valkey_cluster.name == "a mistake"

def test_reset(valkey_cluster_client, library):
    assert valkey_cluster_client.get("order:1") is None
    assert library()

def test_block(valkey_cluster_spec):
    with valkey_bootstrap.blocking.cluster(**valkey_cluster_spec | {"nodes": 1, "replicas": 0}) as cluster:
        assert cluster.status().healthy
"""


# With session scope, the library is active before the package and the Docker SDK are imported.
@pytest.mark.only("docker", "nest_asyncio", "freezegun", "gevent")
@pytest.mark.sampled(
    "docker-requests_mock-function", "docker-responses-function", "docker-vcrpy-session", "docker-pook-session",
    "docker-niquests-session", "process-nest_asyncio-session", "process-freezegun-function", "process-gevent-session",
)  # fmt: skip
@pytest.mark.parametrize("scope", ["session", "function"])
@pytest.mark.parametrize("library", LIBRARIES)
def test_a_failover_a_failure_and_a_reset(rig, tmp_path, library, scope):
    if library == "nest_asyncio" and sys.version_info >= (3, 14):
        pytest.skip("nest_asyncio breaks `asyncio.current_task` on Python 3.14")
    # East of UTC, the new warning of a container would seem old if its timestamp were read as local time.
    suite = Suite(tmp_path / "suite", rig.command, {"TZ": "JST-9", **environment_for(library)})
    suite.directory.mkdir()
    suite.spec(**rig.spec(nodes=2, replicas=1))
    conftest = (suite.directory / "conftest.py").read_text()
    if library == "gevent":
        conftest = f"from gevent import monkey\nmonkey.patch_all()\n{conftest}"
    conftest += f'URL = "http://127.0.0.1:1/price"\n@pytest.fixture(scope="{scope}", autouse=True)\ndef library():'
    suite.write("conftest.py", conftest + textwrap.indent(textwrap.dedent(LIBRARIES[library]), "    "))
    suite.write("test_it.py", TESTS)

    output = suite(code=1, timeout=300)

    assert re.search(r"^1 failed, 3 passed(, \d+ warnings?)? in ", output, re.MULTILINE), output
    assert re.findall("(STALE|NEW) WARNING", output) == ["NEW"]
    [name] = re.findall(r"server warnings of (\S+)", output)
    assert not blocking.delete(name, **rig.where)
    rig.assert_nothing_left()


def environment_for(library):
    if library != "niquests":
        return {}
    if not (PROGRAMS / "niquests/installed").exists():
        skip_or_fail("clients", "no niquests: run scripts/test containers")
    return {"PYTHONPATH": f"{PROGRAMS / 'niquests'}{os.pathsep}{PROJECT}"}


ATTACHED_PROGRAM = """
import os, sys
from unittest.mock import patch
from valkey_bootstrap import blocking
from valkey_bootstrap.cli import main

name, state_root = sys.argv[1:]
for command in (["status", name], ["cli", "-c", name, "SET", "key", "1"], ["list"]):
    sys.argv[1:] = [*command[:1], "--state-root", state_root, *command[1:]]
    assert not main()
assert "docker" not in sys.modules

cluster = blocking.attach(name, state_root=state_root)
with patch("requests.Session"), patch("docker.APIClient"), patch.dict(os.environ, DOCKER_HOST="unix:///none"):
    cluster.reset()
assert not cluster.client().exists("key")
"""


def test_commands_that_read_need_no_sdk_but_a_handle_connects_before_any_mock(containers):
    containers.ok("--nodes", 1)
    line = [sys.executable, "-c", ATTACHED_PROGRAM, containers.name, str(containers.command.root)]
    done = subprocess.run(line, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
