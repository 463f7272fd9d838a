"""Measures the whole `create` command, and how long it takes after the last server has started."""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Literal, get_args

import psutil

from scripts._bench import machine
from scripts._bench.child import MeasuredProcess
from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import TIMEOUT, bootstrap_argv, clean_environment, close_connections, poll_until_ready
from scripts._bench.link import MeteredConnection
from scripts._bench.manual_containers import ManualTimings, measure_manual_containers
from scripts._bench.results import spread
from scripts._bench.servers import START_SECONDS
from scripts._bench.turns import record
from scripts._bench.witness import ExpectedLayout, ReadinessMonitor
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.runtimes.daemons import PROCESS_FILE

Kind = Literal["process", "docker"]
KINDS: tuple[Kind, ...] = get_args(Kind)


@dataclass(frozen=True, slots=True)
class ColdStartTimings:
    """The timings of one run, in seconds since the command started.

    Args:
        last_start: when the last server started. In a container, this is the time of its first log line.
        ready: when the last readiness clock stopped.
        exit: when the command exited.
        printed: the duration that the command itself reports, which excludes Python's startup.
    """

    last_start: float
    ready: float
    exit: float
    printed: float

    @property
    def formed(self) -> float:
        """Seconds from the start of the last server until the cluster was ready."""
        return self.ready - self.last_start


@dataclass(frozen=True, slots=True)
class ColdStartCommands:
    """The command lines that create and delete a cluster.

    Args:
        kind: the runtime.
        shape: the numbers of nodes and replicas.
        server: the server binary for local processes.
        root: the state root.
    """

    kind: Kind
    shape: ExpectedLayout
    server: str
    root: Path

    @property
    def name(self) -> str:
        """The cluster's name."""
        return f"bench-{os.getpid()}"

    @property
    def create(self) -> list[str]:
        """The command line that is measured."""
        layout = ("--nodes", str(self.shape.nodes), "--replicas", str(self.shape.replicas_each))
        runtime_flags = ("--server", self.server) if self.kind == "process" else ("--pull", "never")
        other_flags = ("--base-port", "auto", "--output", "json", "--progress", "json")
        return [*bootstrap_argv("create"), *self._which, *layout, *runtime_flags, *other_flags]

    @property
    def delete(self) -> list[str]:
        """The command line that deletes the cluster."""
        return [*bootstrap_argv("delete", "--quiet"), *self._which]

    @property
    def _which(self) -> list[str]:
        return ["--runtime", self.kind, "--state-root", str(self.root), "--name", self.name]


def measure_cold(kind: Kind, layout: ExpectedLayout, server: str) -> ColdStartTimings:
    """Measure one run of the whole command.

    Raises:
        BenchmarkError: the command did not create a cluster that is ready.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        command = ColdStartCommands(kind, layout, server, Path(directory) / "state")
        child = MeasuredProcess(command.create, clean_environment(), Path(directory))
        try:
            return _observe_creation(child, command)
        finally:
            child.stop()
            subprocess.run(command.delete, env=clean_environment(), capture_output=True, timeout=TIMEOUT, check=False)


def _observe_creation(child: MeasuredProcess, command: ColdStartCommands) -> ColdStartTimings:
    links = [
        MeteredConnection(address, within=START_SECONDS) for address in _wait_for_addresses(child, command.shape.nodes)
    ]
    monitor = ReadinessMonitor(links, command.shape, child.began)
    try:
        poll_until_ready(child, monitor, command.shape)
    finally:
        close_connections(links)
    if child.code != 0 or child.ended is None or monitor.ready is None:
        raise _creation_error(child)
    last_start = (
        _last_container_start(command, child) if command.kind == "docker" else _last_process_start(command, child)
    )
    printed = json.loads(child.stdout.read_text())["seconds"]
    return ColdStartTimings(last_start, monitor.ready, child.ended - child.began, printed)


def _wait_for_addresses(child: MeasuredProcess, nodes: int) -> list[Address]:
    """Wait until the command reports that every server has responded, and return the reported addresses."""
    deadline = child.began + TIMEOUT
    while time.monotonic() < deadline:
        events = [json.loads(line) for line in child.stderr.read_text().splitlines(keepends=True) if line[-1:] == "\n"]
        addresses = [event["address"] for event in events if event["event"] == "node.answered"]
        if len(addresses) == nodes:
            return [Address.parse(address) for address in addresses]
        if child.ended is not None:
            break
        time.sleep(0.02)
    raise _creation_error(child)


def _creation_error(child: MeasuredProcess) -> BenchmarkError:
    return BenchmarkError(f"the command made no cluster: {child.complaint()}", "run it by itself")


def _last_process_start(command: ColdStartCommands, child: MeasuredProcess) -> float:
    # The OS reports all start times on the same clock, with a resolution of 10 ms.
    files = (command.root / command.name).glob(f"*/{PROCESS_FILE}")
    servers = [psutil.Process(int(json.loads(file.read_text())["pid"])) for file in files]
    return max(server.create_time() for server in servers) - child.created


def _last_container_start(command: ColdStartCommands, child: MeasuredProcess) -> float:
    import docker

    from valkey_bootstrap.runtimes.engine.labels import CLUSTER

    engine = docker.from_env()
    try:
        containers = engine.containers.list(filters={"label": f"{CLUSTER}={command.name}"})
        # A server writes its first log line immediately, and the engine timestamps it. The start time that the engine
        # reports for the container is tens of milliseconds later.
        first = [container.logs(timestamps=True).partition(b" ")[0].decode() for container in containers]
        return max(map(_parse_timestamp, first)) - child.began_at
    finally:
        engine.close()


def _parse_timestamp(text: str) -> float:
    """Return a time in seconds since the epoch. Docker writes nanoseconds, but Python reads only microseconds."""
    return datetime.fromisoformat(re.sub(r"(\.\d{6})\d*", r"\1", text)).timestamp()


def unavailable_reason(kind: Kind, image: str | None = None) -> str:
    """Return why a runtime cannot be measured here, "" if it can."""
    if kind == "process":
        return ""
    import docker
    from docker.errors import DockerException, ImageNotFound

    from valkey_bootstrap.planning.spec_fields import DEFAULT_IMAGE

    try:
        engine = docker.from_env(timeout=5)
    except DockerException:
        return "no engine answers"
    try:
        engine.images.get(image := image or DEFAULT_IMAGE)
    except ImageNotFound:
        return f"the engine has no {image}; scripts/engine image gets it"
    except DockerException:
        return "no engine answers"
    finally:
        engine.close()
    return ""


def run_cold(
    kinds: Sequence[Kind], nodes: int, runs: int, server: str, log: Callable[[str], None], *, cli: str | None
) -> list[str]:
    """Benchmark the available runtimes, and return the table rows, in seconds.

    With the path of valkey-cli, the runs in containers alternate with those of a manual setup.
    """
    lines = [f"{'runtime':8} {'last start':18} {'until ready':18} {'ready':18} {'exit':18} printed"]
    comparison = []
    machine.raise_file_limit(nodes)
    for kind in kinds:
        if reason := unavailable_reason(kind):
            log(f"{kind}: not measured: {reason}")
            continue
        timings = []
        manual = []
        for iteration in range(runs):
            machine.wait_for_conntrack(nodes, log)
            timings.append(run := measure_cold(kind, ExpectedLayout.of(nodes), server))
            log(f"{kind:8} {iteration + 1}/{runs}  {run.formed:.2f} s until ready, exit {run.exit:.2f} s")
            record(f"create, {kind}", seconds_to_ready=run.ready, seconds_to_exit=run.exit)
            if kind == "docker" and cli:
                manual.append(measure_manual_containers(ExpectedLayout.of(nodes), cli))
        columns = [[run.last_start, run.formed, run.ready, run.exit, run.printed] for run in timings]
        cells = " ".join(f"{spread(column)!s:18}" for column in zip(*columns, strict=True))
        lines.append(f"{kind:8} {cells}".rstrip())
        if manual:
            comparison = _comparison_rows(manual, timings)
    return lines + comparison


def _comparison_rows(manual: Sequence[ManualTimings], ours: Sequence[ColdStartTimings]) -> list[str]:
    ready = spread(run.ready for run in manual)
    exited = spread(run.exit for run in manual)
    ratio = spread(slow.ready / fast.exit for slow, fast in zip(manual, ours, strict=True))
    return [
        "",
        f"{'':27} {'ready':18} {'exit':18} ready/our exit",
        f"{'containers and valkey-cli':27} {ready!s:18} {exited!s:18} {ratio}",
    ]
