"""Measures the alternative to `create` with Docker: start containers, then run `valkey-cli --cluster create`."""

from __future__ import annotations

import os
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from typing import NamedTuple

import docker

from scripts._bench.child import MeasuredProcess
from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import clean_environment, close_connections, poll_until_ready, valkey_cli_argv
from scripts._bench.link import MeteredConnection
from scripts._bench.servers import START_SECONDS
from scripts._bench.witness import ExpectedLayout, ReadinessMonitor
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_config import DEFAULT_SETTINGS
from valkey_bootstrap.planning.spec_fields import DEFAULT_IMAGE

PORT = 6379
SETTINGS = {"cluster-enabled": "yes", "protected-mode": "no", **DEFAULT_SETTINGS}


class ManualTimings(NamedTuple):
    """The seconds from the first request to the engine until the cluster was ready, and until valkey-cli exited."""

    ready: float
    exit: float


def measure_manual_containers(layout: ExpectedLayout, cli: str) -> ManualTimings:
    """Measure one run. It needs a route to the containers, as with Docker on Linux.

    Raises:
        BenchmarkError: the cluster did not become ready.
    """
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="valkey-bench-")))
        engine = cleanup.enter_context(closing(docker.from_env()))
        began = time.monotonic()
        addresses = _start_containers(engine, layout.nodes, cleanup)
        links = [MeteredConnection(address, within=START_SECONDS) for address in addresses]
        cleanup.callback(close_connections, links)
        child = MeasuredProcess(valkey_cli_argv(cli, addresses, layout), clean_environment(), directory)
        cleanup.callback(child.stop)
        monitor = ReadinessMonitor(links, layout, began)
        poll_until_ready(child, monitor, layout)
        if child.code != 0 or child.ended is None or monitor.ready is None:
            raise BenchmarkError(f"valkey-cli made no cluster: {child.complaint()}", "run it again")
        return ManualTimings(monitor.ready, child.ended - began)


def _start_containers(engine: docker.DockerClient, count: int, cleanup: ExitStack) -> list[Address]:
    """Start the servers concurrently on a new network, as Compose does."""
    network = f"bench-manual-{os.getpid()}"
    cleanup.callback(engine.networks.create(network).remove)
    command = ["valkey-server"]
    for name, value in SETTINGS.items():
        command += [f"--{name}", value]

    def start(index: int) -> Address:
        container = engine.containers.create(DEFAULT_IMAGE, command, name=f"{network}-{index}", network=network)
        cleanup.callback(container.remove, force=True, v=True)
        container.start()
        container.reload()
        return Address(container.attrs["NetworkSettings"]["Networks"][network]["IPAddress"], PORT)

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(start, range(count)))
