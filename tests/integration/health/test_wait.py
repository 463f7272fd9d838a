"""`wait` reports a cause that does not go away by itself, but keeps waiting: another process may repair it."""

from __future__ import annotations

import pytest

from tests.support.commands.rigs import port_of
from tests.support.raw_client import ask
from tests.support.waiting import read_stderr_until

pytestmark = pytest.mark.servers

PASSWORD = "secret"
CAUSE = "valkey1: cannot authenticate to its primary valkey0"


@pytest.fixture
def replica(processes, tmp_path) -> int:
    """The port of a replica that has a wrong password for its primary."""
    (tmp_path / "password").write_text(PASSWORD)
    created = processes.json("--nodes", 2, "--replicas", 1, "--password-file", tmp_path / "password")
    port = port_of(created["nodes"][1])
    ask(port, "CONFIG", "SET", "masterauth", "previous", password=PASSWORD)
    ask(port, "CLIENT", "KILL", "TYPE", "master", password=PASSWORD)
    return port


def test_another_process_repairs_the_cause(processes, replica):
    waiting = processes.command.start("wait", "--timeout", 300)
    read_stderr_until(waiting, f"warning: waiting alone will probably not help: {CAUSE}")
    ask(replica, "CONFIG", "SET", "masterauth", PASSWORD, password=PASSWORD)
    output, errors = waiting.communicate(timeout=120)
    assert waiting.returncode == 0, errors
    assert "is healthy" in output
    assert CAUSE not in errors
