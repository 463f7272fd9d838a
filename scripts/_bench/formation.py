"""Measures once how long a tool takes to form a cluster of fresh servers."""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Literal, get_args

from scripts._bench.child import MeasuredProcess
from scripts._bench.link import MeteredConnection
from scripts._bench.servers import UnformedServers, fresh_servers
from scripts._bench.witness import Clock, ExpectedLayout, ReadinessMonitor, poll_seconds
from valkey_bootstrap.planning.addressing import Address

Case = Literal["up", "start"]
CASES: tuple[Case, ...] = get_args(Case)
Tool = Literal["ours", "valkey-cli"]
TOOLS: tuple[Tool, ...] = get_args(Tool)

TIMEOUT = 120.0
"""The timeout of a run, in seconds."""
TIMEOUT_AFTER_FAILURE = 15.0
"""How long polling continues after a tool has failed, in seconds."""
LOG_PATTERNS = ("Ignore stale message", "possibly failing", "FAIL message", "as failing")


@dataclass(frozen=True, slots=True)
class RunConfig:
    """The settings that all runs of a series have in common.

    Args:
        server: the path of the server.
        cli: the path of valkey-cli.
        up_seconds: how long servers have run before the tool starts, in the case ``up``.
        server_settings: extra lines of the servers' configuration, the same for both tools.
    """

    server: str
    cli: str
    up_seconds: float
    server_settings: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Run:
    """The result of one run. Times are seconds since the tool started, or None if the event did not happen.

    Args:
        case: whether the servers had run for a while, or were just started.
        nodes: the number of nodes.
        tool: the tool that formed the cluster.
        clocks: when each clock stopped; see `scripts._bench.witness`.
        ready: when the last clock stopped.
        exit: when the tool exited.
        exit_code: the tool's exit code. None if it was killed after `TIMEOUT`.
        cpu_seconds: the tool's CPU time.
        peak_kib: the tool's peak memory usage.
        client_bytes: the bytes that the tool exchanged with all servers; see `MeteredConnection.client_bytes`.
        flagged: how many nodes reported another one as failing, or possibly failing.
        fell_back: how often the condition of a stopped clock no longer held at the final check.
        left: clock -> how many nodes did not meet its condition at the end.
        logs: string in `LOG_PATTERNS` -> how many server log lines contain it.
        answered: seconds from the last server's first reply to the start of the tool.
        load: the one-minute load average before the run.
        witness_cpu_seconds: the readiness monitor's CPU time during the run.
        complaint: the one-line error message of a tool that failed.
    """

    case: Case
    nodes: int
    tool: Tool
    clocks: Mapping[Clock, float | None]
    ready: float | None
    exit: float | None
    exit_code: int | None
    cpu_seconds: float
    peak_kib: int
    client_bytes: int
    flagged: int
    fell_back: Mapping[Clock, int]
    left: Mapping[Clock, int]
    logs: Mapping[str, int]
    answered: float
    load: float
    witness_cpu_seconds: float
    complaint: str = ""

    @property
    def good(self) -> bool:
        """Whether the tool succeeded, and the monitor found the cluster ready."""
        return self.exit_code == 0 and self.ready is not None

    @property
    def fail_flags(self) -> bool:
        """Whether a node reported another one as failing, to the monitor or in its log."""
        return bool(self.flagged or sum(self.logs.values()) - self.logs.get("Ignore stale message", 0))


def measure(case: Case, nodes: int, tool: Tool, config: RunConfig) -> Run:
    """Start servers, let a tool form them, and return the result."""
    layout = ExpectedLayout.of(nodes)
    load = os.getloadavg()[0]
    with (
        fresh_servers(layout, config.server, config.server_settings) as servers,
        tempfile.TemporaryDirectory() as directory,
    ):
        links = servers.connect()
        responded_at = time.monotonic()
        try:
            if case == "up":
                time.sleep(config.up_seconds)
            before = sum(link.client_bytes() for link in links)
            cpu_before = time.process_time()
            child = MeasuredProcess(formation_argv(tool, servers, layout, config), clean_environment(), Path(directory))
            monitor = ReadinessMonitor(links, layout, child.began)
            try:
                poll_until_ready(child, monitor, layout)
                code = child.code
            finally:
                child.stop()
            return Run(
                case=case,
                nodes=nodes,
                tool=tool,
                clocks=monitor.clocks,
                ready=monitor.ready,
                exit=round(child.ended - child.began, 4) if code is not None and child.ended else None,
                exit_code=code,
                cpu_seconds=child.cpu_seconds,
                peak_kib=child.peak_kib,
                client_bytes=sum(link.client_bytes() for link in links) - before,
                flagged=len(monitor.flagged),
                fell_back=dict(monitor.fell_back),
                left=monitor.left,
                logs={pattern: servers.count_in_logs(pattern) for pattern in LOG_PATTERNS},
                answered=round(child.began - responded_at, 3),
                load=round(load, 2),
                witness_cpu_seconds=round(time.process_time() - cpu_before, 3),
                complaint=child.complaint() if code != 0 else "",
            )
        finally:
            close_connections(links)


def poll_until_ready(child: MeasuredProcess, monitor: ReadinessMonitor, layout: ExpectedLayout) -> None:
    """Poll until the tool has exited and the cluster is ready, or until the timeout."""
    deadline = child.began + TIMEOUT
    while time.monotonic() < deadline:
        polled_at = time.monotonic()
        if monitor.left:
            monitor.poll()
        if child.ended is not None:
            if not monitor.left and monitor.recheck():
                return
            if child.code != 0:
                deadline = min(deadline, child.ended + TIMEOUT_AFTER_FAILURE)
        time.sleep(max(0.002, poll_seconds(layout.nodes) - (time.monotonic() - polled_at)))


def formation_argv(tool: Tool, servers: UnformedServers, layout: ExpectedLayout, config: RunConfig) -> Sequence[str]:
    """Return the command line that forms running servers, given only their addresses."""
    if tool == "valkey-cli":
        return valkey_cli_argv(config.cli, servers.addresses, layout)
    addresses = [str(address) for address in servers.addresses]
    flags = ("--timeout", f"{TIMEOUT:g}", "--output", "json", "--progress", "quiet")
    return [*bootstrap_argv("form", *addresses), "--replicas", str(layout.replicas_each), *flags]


def valkey_cli_argv(cli: str, addresses: Sequence[Address], layout: ExpectedLayout) -> list[str]:
    replicas = ("--cluster-replicas", str(layout.replicas_each))
    return [cli, "--cluster", "create", *map(str, addresses), *replicas, "--cluster-yes"]


def bootstrap_argv(*arguments: str) -> list[str]:
    """Return a valkey-bootstrap command line."""
    return [sys.executable, "-P", "-m", "valkey_bootstrap", *arguments]


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the ``VALKEY_BOOTSTRAP`` variables."""
    return {name: value for name, value in os.environ.items() if not name.startswith("VALKEY_BOOTSTRAP")}


def close_connections(links: Sequence[MeteredConnection]) -> None:
    """Close all connections."""
    for link in links:
        link.close()
