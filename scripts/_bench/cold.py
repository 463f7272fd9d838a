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
from scripts._bench.child import Child
from scripts._bench.failures import Failure
from scripts._bench.formation import LIMIT, close, environment, product, watch
from scripts._bench.link import Link
from scripts._bench.results import spread
from scripts._bench.servers import START_SECONDS
from scripts._bench.witness import Shape, Witness
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.runtimes.daemons import PROCESS_FILE

Kind = Literal["process", "docker"]
KINDS: tuple[Kind, ...] = get_args(Kind)


@dataclass(frozen=True, slots=True)
class Cold:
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
class Command:
    """The command lines that create and delete a cluster.

    Args:
        kind: the runtime.
        shape: the numbers of nodes and replicas.
        server: the server binary for local processes.
        root: the state root.
    """

    kind: Kind
    shape: Shape
    server: str
    root: Path

    @property
    def name(self) -> str:
        """The cluster's name."""
        return f"bench-{os.getpid()}"

    @property
    def create(self) -> list[str]:
        """The command line that is measured."""
        shape = ("--nodes", str(self.shape.nodes), "--replicas", str(self.shape.replicas_each))
        where = ("--server", self.server) if self.kind == "process" else ("--pull", "never")
        look = ("--base-port", "auto", "--output", "json", "--progress", "json")
        return [*product("create"), *self._which, *shape, *where, *look]

    @property
    def delete(self) -> list[str]:
        """The command line that deletes the cluster."""
        return [*product("delete", "--quiet"), *self._which]

    @property
    def _which(self) -> list[str]:
        return ["--runtime", self.kind, "--state-root", str(self.root), "--name", self.name]


def measure_cold(kind: Kind, shape: Shape, server: str) -> Cold:
    """Measure one run of the whole command.

    Raises:
        BenchmarkError: the command did not create a cluster that is ready.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as folder:
        command = Command(kind, shape, server, Path(folder) / "state")
        child = Child(command.create, environment(), Path(folder))
        try:
            return _follow(child, command)
        finally:
            child.stop()
            subprocess.run(command.delete, env=environment(), capture_output=True, timeout=LIMIT, check=False)


def _follow(child: Child, command: Command) -> Cold:
    links = [Link(address, within=START_SECONDS) for address in _addresses(child, command.shape.nodes)]
    witness = Witness(links, command.shape, child.began)
    try:
        watch(child, witness, command.shape)
    finally:
        close(links)
    if child.code != 0 or child.ended is None or witness.ready is None:
        raise _not_made(child)
    last_start = _last_container(command, child) if command.kind == "docker" else _last_process(command, child)
    printed = json.loads(child.stdout.read_text())["seconds"]
    return Cold(last_start, witness.ready, child.ended - child.began, printed)


def _addresses(child: Child, nodes: int) -> list[Address]:
    """Wait until the command reports that every server has responded, and return the reported addresses."""
    end = child.began + LIMIT
    while time.monotonic() < end:
        events = [json.loads(line) for line in child.stderr.read_text().splitlines(keepends=True) if line[-1:] == "\n"]
        found = [event["address"] for event in events if event["event"] == "node.answered"]
        if len(found) == nodes:
            return [Address.parse(address) for address in found]
        if child.ended is not None:
            break
        time.sleep(0.02)
    raise _not_made(child)


def _not_made(child: Child) -> Failure:
    return Failure(f"the command made no cluster: {child.complaint()}", "run it by itself")


def _last_process(command: Command, child: Child) -> float:
    # The OS reports all start times on the same clock, with a resolution of 10 ms.
    files = (command.root / command.name).glob(f"*/{PROCESS_FILE}")
    servers = [psutil.Process(int(json.loads(file.read_text())["pid"])) for file in files]
    return max(server.create_time() for server in servers) - child.created


def _last_container(command: Command, child: Child) -> float:
    import docker

    from valkey_bootstrap.runtimes.engine.labels import CLUSTER

    engine = docker.from_env()
    try:
        found = engine.containers.list(filters={"label": f"{CLUSTER}={command.name}"})
        # A server writes its first log line immediately, and the engine timestamps it. The start time that the engine
        # reports for the container is tens of milliseconds later.
        first = [container.logs(timestamps=True).partition(b" ")[0].decode() for container in found]
        return max(map(_timestamp, first)) - child.began_at
    finally:
        engine.close()


def _timestamp(text: str) -> float:
    """Return a time in seconds since the epoch. Docker writes nanoseconds, but Python reads only microseconds."""
    return datetime.fromisoformat(re.sub(r"(\.\d{6})\d*", r"\1", text)).timestamp()


def missing(kind: Kind, image: str | None = None) -> str:
    """Return why a runtime cannot be measured here, "" if it can."""
    if kind == "process":
        return ""
    import docker
    from docker.errors import DockerException, ImageNotFound

    from valkey_bootstrap.planning.spec import DEFAULT_IMAGE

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


def run_cold(kinds: Sequence[Kind], nodes: int, runs: int, server: str, tell: Callable[[str], None]) -> list[str]:
    """Benchmark the available runtimes, and return the table rows, in seconds."""
    lines = [f"{'runtime':8} {'last start':18} {'until ready':18} {'ready':18} {'exit':18} printed"]
    machine.allow_files(nodes)
    for kind in kinds:
        if reason := missing(kind):
            tell(f"{kind}: not measured: {reason}")
            continue
        found = []
        for turn in range(runs):
            machine.await_room(nodes, tell)
            found.append(run := measure_cold(kind, Shape.of(nodes), server))
            tell(f"{kind:8} {turn + 1}/{runs}  {run.formed:.2f} s until ready, exit {run.exit:.2f} s")
        columns = [[run.last_start, run.formed, run.ready, run.exit, run.printed] for run in found]
        shown = " ".join(f"{spread(column)!s:18}" for column in zip(*columns, strict=True))
        lines.append(f"{kind:8} {shown}".rstrip())
    return lines
