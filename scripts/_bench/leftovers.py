"""Finds resources leaked by deleted clusters, by querying the OS and the engine without the package's code."""

from __future__ import annotations

import socket
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Self

import psutil

from scripts._bench.cold import Kind
from valkey_bootstrap.runtimes.engine.labels import CLUSTER
from valkey_bootstrap.runtimes.state_root import default_state_root

BUS_PORT_OFFSET = 10000
SETTLE_SECONDS = 1.0
"""The delay before a second scan. Only resources found by both count, since some may still be shutting down."""


class LeakDetector:
    """Looks for what is left of clusters.

    Args:
        root: the state root of local processes. Everything in it is a leftover.
        kinds: the runtimes that were used.
    """

    def __init__(self, root: Path, kinds: Iterable[Kind]) -> None:
        self._root = root
        self._engine = None
        if "docker" in kinds:
            import docker

            self._engine = docker.APIClient(timeout=30)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._engine is not None:
            self._engine.close()

    def of(self, name: str, ports: Iterable[int]) -> list[str]:
        """Return the resources that one cluster leaked. `ports` are its former data ports."""
        if not (leaks := set(self._scan(name, ports := list(ports)))):
            return []
        time.sleep(SETTLE_SECONDS)
        return sorted(leaks & set(self._scan(name, ports)))

    def anything(self) -> list[str]:
        """Return everything that is left below the state root."""
        return sorted({*self._processes(self._root), *_matching_entries(self._root, "")})

    def _scan(self, name: str, ports: Iterable[int]) -> Iterator[str]:
        yield from self._processes(self._root / name)
        yield from _matching_entries(self._root, name)
        # Locks and passwords of container clusters are stored in the user's default state root.
        yield from _matching_entries(default_state_root(), name)
        yield from (f"port {port}" for base in ports for port in (base, base + BUS_PORT_OFFSET) if _is_bound(port))
        yield from self._objects(name)

    def _processes(self, directory: Path) -> Iterator[str]:
        for process in psutil.process_iter(["cwd"]):
            cwd = Path(process.info["cwd"] or "/")
            if cwd == directory or directory in cwd.parents:
                yield f"process {process.pid} in {cwd.name}"

    def _objects(self, name: str) -> Iterator[str]:
        if self._engine is None:
            return
        filters = {"label": f"{CLUSTER}={name}"}
        yield from (f"container {item['Names'][0]}" for item in self._engine.containers(all=True, filters=filters))
        networks = [*self._engine.networks(filters=filters), *self._engine.networks(names=[f"{name}-net"])]
        yield from (f"network {item['Name']}" for item in networks)
        volumes = [*(self._engine.volumes(filters=filters)["Volumes"] or ()), *self._locks(name)]
        yield from (f"volume {item['Name']}" for item in volumes)

    def _locks(self, name: str) -> list[dict[str, str]]:
        assert self._engine is not None
        volumes = self._engine.volumes(filters={"label": "valkey-bootstrap.claim"})["Volumes"] or ()
        return [volume for volume in volumes if name in volume["Name"]]


def _matching_entries(directory: Path, name: str) -> Iterator[str]:
    """Yield the entries whose names contain a cluster's name: its directory, its lock, and an unfinished directory."""
    if directory.is_dir():
        yield from (f"file {path.name}" for path in directory.iterdir() if name in path.name)


def _is_bound(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return True
    return False
