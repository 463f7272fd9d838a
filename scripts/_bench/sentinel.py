"""Measures how soon a primary, two replicas and three Sentinels can fail over, with this tool and set up manually."""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import redis

from scripts._bench.failures import BenchmarkError
from scripts._bench.programs import COMMAND, run_timed
from scripts._bench.turns import record
from valkey_bootstrap import blocking

NAME = "bench-sentinel"
HOST = "127.0.0.1"
PRIMARY_NAME = "mymaster"
TIMEOUT_SECONDS = 60.0
POLL_SECONDS = 0.02


class Ports(NamedTuple):
    """The server ports, primary first, and the Sentinel ports."""

    servers: Sequence[int]
    sentinels: Sequence[int]


def run_sentinel(rounds: int, server: str) -> list[str]:
    """Alternate between both setups, using local processes, and return the table rows."""
    ours = []
    theirs = []
    for _ in range(rounds):
        with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
            seconds, ports = _time_create(server, directory)
            ours.append(seconds)
            theirs.append(_time_manual_setup(server, Path(directory), ports))
        record("create --mode sentinel", seconds=seconds)
    cases = {"valkey-bootstrap create": median(ours), "manual setup": median(theirs)}
    return [
        f"{'medians':26} {'seconds':>8} {'ratio':>6}",
        *(f"{case:26} {seconds:8.2f} {seconds / median(ours):6.1f}" for case, seconds in cases.items()),
    ]


def _time_create(server: str, directory: str) -> tuple[float, Ports]:
    """Return the time of the command plus the readiness check, and the ports, which are free again."""
    flags = ("--mode", "sentinel", "--replicas", "2", "--runtime", "process", "--server", server, "--base-port", "auto")
    try:
        timing = run_timed((*COMMAND, "create", NAME, *flags), directory)
        nodes = blocking.attach(NAME, runtime="process", state_root=directory).nodes
        ports = Ports(
            servers=[node.addresses.host.port for node in nodes if not node.sentinel],
            sentinels=[node.addresses.host.port for node in nodes if node.sentinel],
        )
        return timing.seconds + _seconds_until(lambda: _can_fail_over(ports)), ports
    finally:
        blocking.delete(NAME, runtime="process", state_root=directory)


def _time_manual_setup(server: str, directory: Path, ports: Ports) -> float:
    """Start all nodes concurrently with minimal config files, as Compose files do."""
    primary, *replicas = ports.servers
    lines = {primary: ""}
    lines |= dict.fromkeys(replicas, f"replicaof {HOST} {primary}")
    lines |= dict.fromkeys(ports.sentinels, f"sentinel monitor {PRIMARY_NAME} {HOST} {primary} 2")
    started = time.monotonic()
    with ExitStack() as stack:
        for port, line in lines.items():
            node_dir = directory / str(port)
            node_dir.mkdir()
            (node_dir / "node.conf").write_text(f"bind {HOST}\nport {port}\nlogfile log\n{line}\n")
            argv = [server, str(node_dir / "node.conf")]
            if port in ports.sentinels:
                argv.append("--sentinel")
            process = stack.enter_context(subprocess.Popen(argv, cwd=node_dir))
            stack.callback(process.kill)
        _seconds_until(lambda: _can_fail_over(ports))
        return time.monotonic() - started


def _seconds_until(check: Callable[[], bool]) -> float:
    started = time.monotonic()
    while not check():
        if time.monotonic() - started > TIMEOUT_SECONDS:
            raise BenchmarkError(
                f"the Sentinels were not ready within {TIMEOUT_SECONDS:g} s", "run it on an idle machine"
            )
        time.sleep(POLL_SECONDS)
    return time.monotonic() - started


def _can_fail_over(ports: Ports) -> bool:
    """Return whether every Sentinel knows its peers, and knows that every replica is in sync."""
    try:
        return all(_is_sentinel_ready(port, ports) for port in ports.sentinels)
    except redis.ConnectionError:
        return False


def _is_sentinel_ready(port: int, ports: Ports) -> bool:
    primary, *replicas = ports.servers
    without_retries: dict[str, Any] = {"retry": None}
    sentinel: Any = redis.Redis(HOST, port, decode_responses=True, protocol=2, **without_retries)
    with sentinel:
        in_sync = {
            replica["port"]
            for replica in sentinel.sentinel_slaves(PRIMARY_NAME)
            if (replica["flags"], replica["master-link-status"], replica["master-port"]) == ("slave", "ok", primary)
        }
        peers = [peer for peer in sentinel.sentinel_sentinels(PRIMARY_NAME) if peer["flags"] == "sentinel"]
    return in_sync == set(replicas) and len(peers) == len(ports.sentinels) - 1
