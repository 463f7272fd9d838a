"""Starts servers as `create` does, without forming a cluster."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio

from scripts._bench.failures import BenchmarkError
from scripts._bench.link import MeteredConnection
from scripts._bench.witness import ExpectedLayout
from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import Taken
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan, fill_symbols
from valkey_bootstrap.planning.server_config import CONFIG_FILE, render_config
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes.daemons import LOG_FILE
from valkey_bootstrap.runtimes.process import ProcessRuntime

NAME = "bench"
START_SECONDS = 60.0
PORT_TRIES = 5


@dataclass(frozen=True, slots=True)
class UnformedServers:
    """Running servers that form no cluster yet. The process runtime has recorded them under the name `NAME`.

    Args:
        root: the state root, which is a temporary directory.
        plan: the plan, with the servers' names and ports.
    """

    root: Path
    plan: Plan

    @property
    def addresses(self) -> list[Address]:
        """The addresses of the servers."""
        return [node.addresses.control for node in self.plan.nodes]

    def connect(self) -> list[MeteredConnection]:
        """Connect to every server, and return the connections once all have responded to PING.

        Raises:
            BenchmarkError: a server did not respond within `START_SECONDS`.
        """
        links = [MeteredConnection(address, within=START_SECONDS) for address in self.addresses]
        for link in links:
            if link.query("PING")["PING"] != b"PONG":
                raise BenchmarkError(f"the server at {link.address} does not answer PING", "see its log")
        return links

    def count_in_logs(self, text: str) -> int:
        """Return how many lines of all logs contain this text."""
        logs = [self.root / NAME / node.name / LOG_FILE for node in self.plan.nodes]
        return sum(text in line for log in logs for line in log.read_text(errors="replace").splitlines())


@contextmanager
def fresh_servers(layout: ExpectedLayout, server: str, settings: Mapping[str, str]) -> Iterator[UnformedServers]:
    """Run servers during a block, in a temporary directory. Afterwards delete them and the directory.

    Args:
        layout: the numbers of nodes and replicas.
        server: the path of the server binary.
        settings: extra settings of all servers.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        runtime = ProcessRuntime(directory, server=server)
        spec = ClusterSpec(
            name=NAME,
            nodes=layout.nodes,
            replicas=layout.replicas_each,
            runtime="process",
            base_port="auto",
            server=server,
            state_root=directory,
            settings=settings,
        )
        try:
            yield UnformedServers(Path(directory), anyio.run(_start, spec, runtime))
        finally:
            anyio.run(runtime.remove, NAME)


async def _start(spec: ClusterSpec, runtime: ProcessRuntime) -> Plan:
    for _ in range(PORT_TRIES):
        try:
            return await _start_once(spec, runtime)
        except Taken:
            await runtime.remove(NAME)
    return await _start_once(spec, runtime)


async def _start_once(spec: ClusterSpec, runtime: ProcessRuntime) -> Plan:
    plan = build_plan(spec, await runtime.survey())
    plan = fill_symbols(plan, await runtime.prepare(plan))
    await run_concurrently(
        partial(runtime.start, plan.name, node, {CONFIG_FILE: render_config(node)}) for node in plan.nodes
    )
    return plan
