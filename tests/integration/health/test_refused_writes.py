"""A cluster is healthy if it serves clients: each reason to refuse writes is caused, reported and repaired."""

from __future__ import annotations

import json
import os
import re
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands.real import Command
from tests.support.commands.timing import lower_priority
from tests.support.golden_findings import check_golden_finding, extract_finding, normalize_output
from tests.support.prerequisites import VERSIONS, find_server
from tests.support.raw_client import ask
from tests.support.waiting import until

pytestmark = pytest.mark.servers

CAUSES = {
    # Each primary has another problem, so that one command reports all of them.
    "valkey0": ("too-few-in-sync", "a primary has too few replicas for a write", "NOREPLICAS"),
    "valkey1": ("memory-full", "the memory is full", "OOM"),
    "valkey2": ("writes-paused", "writes are paused", "no response in time"),
    "valkey3": ("acl-no-writes", "a user may not write", "NOPERM"),
    "valkey4": ("cannot-save", "a snapshot fails", "MISCONF"),
    "valkey5": ("busy", "a script does not end", "BUSY"),
}


def paste(command: Command, printed: str) -> list[str]:
    """Run the doctor's repair commands in a shell, in order, and return their output."""
    env = command.env() | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    lines = re.findall(r"^    repair .*`(\S*python.*?)`", printed, re.MULTILINE)
    assert lines, printed
    return [subprocess.check_output(["bash", "-c", line], env=env, text=True, timeout=60) for line in lines]


def doctor_findings(command: Command) -> set[tuple[str, str, str]]:
    """Node, cause and level of each finding."""
    findings: list[dict[str, Any]] = json.loads(command("doctor", "--output", "json").stdout)["findings"]
    return {(each["node"], each["cause"], each["level"]) for each in findings}


def snapshot_failed(port: int) -> bool:
    """Whether the last snapshot of a server failed."""
    info: dict[str, str] = ask(port, "INFO", "persistence")
    return info["rdb_last_bgsave_status"] == "err"


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", VERSIONS)
def test_refused_writes_are_reported_and_the_printed_commands_fix_them(command: Command, version: str) -> None:
    command.ok("--nodes", 7, "--replicas", 0, "--base-port", "auto", "--server", find_server(version),
               "--set", "busy-reply-threshold=50")  # fmt: skip
    assert command.ok("doctor") == 'Cluster "valkey" is healthy: 7 nodes\n'
    ports = [int(node["addresses"]["host"].rpartition(":")[2]) for node in command.json("status")["nodes"]]
    ask(ports[0], "CONFIG", "SET", "min-replicas-to-write", 3)
    ask(ports[1], "CONFIG", "SET", "maxmemory", "1mb")
    ask(ports[2], "CLIENT", "PAUSE", 60000, "WRITE")
    ask(ports[3], "ACL", "SETUSER", "default", "-@write")
    for index in (4, 6):
        snapshot = command.root / "valkey" / f"valkey{index}" / "dump.rdb"
        snapshot.unlink(missing_ok=True)
        snapshot.mkdir()
        ask(ports[index], "BGSAVE")
        until(partial(snapshot_failed, ports[index]))
    ask(ports[6], "CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
    with socket.create_connection(("127.0.0.1", ports[5])) as client:
        lower_priority(command.server("valkey5"))
        client.sendall(b'EVAL "while true do end" 0\r\n')
        done = until(partial(command, "status", "--exit-code"), accept=lambda done: "BUSY" in done.stdout)
        assert done.returncode == 7
        for node, (_, _, words) in CAUSES.items():
            assert re.search(rf"• {node}: .*{words}", done.stdout), done.stdout
        done = command("doctor")
        assert done.returncode == 7
        assert done.stdout.endswith("is not healthy: 7 nodes, 6 errors, 1 warning\n"), done.stdout
        if version == VERSIONS[0]:
            for cause, title, _ in CAUSES.values():
                text = normalize_output(extract_finding(done.stdout, cause), {}, ports)
                check_golden_finding(cause, title, re.sub(r"\d+mb", "8mb", text))
        paste(command, done.stdout)
    command.ok("status", "--exit-code")
    # Snapshots still fail, and no client notices.
    assert doctor_findings(command) == {(node, "cannot-save", "warning") for node in ("valkey4", "valkey6")}


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", VERSIONS)
def test_lost_replicas_are_a_warning_and_the_printed_command_brings_them_back(command: Command, version: str) -> None:
    # Frequent pings spread new roles sooner. Redis 7.0 has no setting for them.
    pings = () if version == "redis-7.0" else ("--set", "cluster-ping-interval=500")
    command.ok("--nodes", 6, "--replicas", 1, "--base-port", "auto", "--server", find_server(version),
               "--set", "repl-diskless-sync-delay=0", *pings)  # fmt: skip
    nodes = {node["name"]: node for node in command.json("status")["nodes"]}
    port = {name: int(node["addresses"]["host"].rpartition(":")[2]) for name, node in nodes.items()}
    one, other = (next(each for each in nodes if nodes[each]["primary"] == f"valkey{index}") for index in (0, 1))
    # One replica moves to another primary, and comes back. Another one is reset, and returns as a primary without
    # slots.
    ask(port[one], "CLUSTER", "REPLICATE", nodes["valkey2"]["id"])
    until(lambda: doctor_findings(command) == {("valkey0", "redundancy", "warning")})
    assert "warning: valkey0 has no replica, unlike other primaries" in command.ok("status", "--exit-code")
    assert "scale valkey --nodes 6 --replicas 1" in command("start").stderr
    paste(command, command.ok("doctor"))
    until(lambda: doctor_findings(command) == set())
    ask(port[other], "CLUSTER", "RESET", "SOFT")
    ask(port[other], "CLUSTER", "MEET", "127.0.0.1", port["valkey0"])
    until(lambda: doctor_findings(command) == {(other, "redundancy", "warning")})
    stdout = command.ok("status", "--exit-code")
    assert f"warning: {other} is a primary without slots, and valkey1 has no replica" in stdout
    printed = command.ok("doctor")
    if version == VERSIONS[0]:
        text = normalize_output(extract_finding(printed, "redundancy"), {}, list(port.values()))
        check_golden_finding("redundancy", "a shard has lost its replica", text)
    paste(command, printed)
    until(lambda: doctor_findings(command) == set())
