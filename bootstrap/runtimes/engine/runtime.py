"""Runs each node in its own container, on a dedicated network for the cluster.

For the cluster ``valkey`` it creates a bridge network (``valkey-net``), whose labels hold the cluster's record. For
every node it creates a volume (``valkey0-data``) and a container (``valkey0``) with a fixed address. All of them have
the label ``valkey-bootstrap.cluster``. Resources of other tools lack it, and are never touched.

The SDK is blocking, so the work is done in worker threads, by functions from the other modules of this package.
"""

from __future__ import annotations

import os
import threading
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Concatenate, ParamSpec, TypeVar

import anyio
from docker import APIClient

from valkey_bootstrap.concurrency import THREADS, in_cancellable_thread, in_thread, run_concurrently, run_shielded
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Plan, PlannedNode, SymbolValues
from valkey_bootstrap.planning.ports import lasting_holders
from valkey_bootstrap.planning.site import EngineLocation, ServerInfo, Site
from valkey_bootstrap.planning.spec import DEFAULT_IMAGE, Pull
from valkey_bootstrap.runtimes.base import NOTHING, STOP_SECONDS, Action, ProbeOrigin, Record, Secrets
from valkey_bootstrap.runtimes.engine import locks
from valkey_bootstrap.runtimes.engine.connection import CONTACT_SECONDS, connect, endpoint, knock
from valkey_bootstrap.runtimes.engine.containers import (
    control_node,
    file_time,
    provide_node,
    put_files,
    read_beginning,
    read_node_file,
    remove_stopped,
    start_node,
)
from valkey_bootstrap.runtimes.engine.failures import API_SECONDS, engine_errors
from valkey_bootstrap.runtimes.engine.images import Images
from valkey_bootstrap.runtimes.engine.inventory import (
    KIND,
    connected_nodes,
    engine_id,
    engine_version,
    inspect_running,
    list_records,
    list_servers,
    list_taken_ports,
    locate,
    servers_at,
    survey_engine,
)
from valkey_bootstrap.runtimes.engine.logs import log_after, log_of
from valkey_bootstrap.runtimes.engine.netns import NamespaceOrigin, can_enter
from valkey_bootstrap.runtimes.engine.network_faults import no_partitions, set_blocked, set_connected
from valkey_bootstrap.runtimes.engine.preparation import prepare_network, replace_record, replace_state
from valkey_bootstrap.runtimes.engine.removal import OwnedResource, owned_by, remove_owned
from valkey_bootstrap.runtimes.engine.sidecar import SidecarOrigin
from valkey_bootstrap.runtimes.exit_wait import await_end
from valkey_bootstrap.runtimes.file_locks import claimed, root_of
from valkey_bootstrap.runtimes.port_probes import LocalOrigin
from valkey_bootstrap.runtimes.secret_files import FOLDER, remove_files, store_files, stored_files
from valkey_bootstrap.runtimes.servers import Server
from valkey_bootstrap.runtimes.stored_state import StoredState

FOLLOW_SECONDS = 0.2

CREATED_FILE = "created"
"""The file that ties stored secrets to one cluster. It contains `Record.created_at`."""

P = ParamSpec("P")
T = TypeVar("T")


class EngineRuntime:
    """Runs servers in containers; see `runtimes.base.Runtime`.

    Args:
        image: the image for new clusters, or None for `DEFAULT_IMAGE`.
        owner: the PID of the process that owns new clusters, if any. They become orphans when it exits.
    """

    kind = KIND

    def __init__(
        self,
        root: str | os.PathLike[str] | None = None,
        *,
        image: str | None = None,
        pull: Pull = "missing",
        owner: int | None = None,
    ) -> None:
        self._root = root_of(root)
        self._given_image = image
        self._pull = pull
        self._owner = owner
        self._replaces_server = False
        self._server: ServerInfo | None = None
        self._made: APIClient | None = None
        self._made_by = 0
        self._making = threading.Lock()
        self._place: EngineLocation | None = None
        self._id = ""
        self._pids: dict[tuple[str, str], int] = {}
        self._images = Images(lambda: self._api)

    @property
    def _api(self) -> APIClient:
        """The engine's API client. The first access connects, and blocks until the engine responds.

        A forked process reconnects: on a shared connection, it would read replies meant for its parent.
        """
        with self._making:
            if self._made is None or self._made_by != os.getpid():
                with engine_errors("report its version", seconds=CONTACT_SECONDS):
                    knock(CONTACT_SECONDS)
                    made = connect(timeout=CONTACT_SECONDS, max_pool_size=THREADS)
                # The first request has a short timeout, to detect a missing engine quickly. Later ones may take longer.
                made.timeout = API_SECONDS
                self._made = made
                self._made_by = os.getpid()
            return self._made

    async def _call(self, function: Callable[Concatenate[APIClient, P], T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call a blocking function in a worker thread, passing the API client as its first argument."""
        return await in_thread(lambda: function(self._api, *args, **kwargs))

    def _image(self, record: Record | None) -> str:
        if record and not self._replaces_server:
            return record.server_path
        return self._given_image or DEFAULT_IMAGE

    async def describe(self) -> str:
        """Describe the engine, for example ``Docker Engine 28.2.2 at unix:///var/run/docker.sock``.

        Raises:
            RuntimeUnavailable: no engine responds. The code is ``no-engine`` if there is no engine at all.
        """
        return f"Docker Engine {await self._call(engine_version)} at {endpoint()}"

    def with_server(self, path: str, *, pull: Pull = "missing") -> EngineRuntime:
        other = EngineRuntime(self._root, image=path, pull=pull)
        other._replaces_server = True
        return other

    async def fetch(self, record: Record | None, reporter: Reporter) -> None:
        image = self._image(record)
        if not await in_thread(self._images.must_pull, image, self._pull):
            return
        with reporter.phase("pull", f"Pulling {image}", f"Pulled {image}") as phase:
            await in_cancellable_thread(self._images.pull, image, phase)

    async def survey(self, record: Record | None = None, *, names: Collection[str] = ()) -> Site:
        image = self._image(record)
        recorded = None
        if record and not self._replaces_server:
            recorded = record.program
        site = await self._call(survey_engine, self._images, image, names, recorded)
        self._server = site.server
        self._place = site.engine.place if site.engine else None
        return site

    async def ask_format(self, server: ServerInfo) -> int:
        return await in_thread(self._images.written_format, server)

    async def inventory(self, name: str | None = None) -> Sequence[Record]:
        return await self._call(list_records, name)

    async def are_running(self, name: str, nodes: Collection[str]) -> Mapping[str, bool | None]:
        connected = await self._call(connected_nodes, name)
        return {node: node in connected for node in nodes}

    async def port_holders(self, ports: Collection[int]) -> Mapping[int, str]:
        taken = await self._call(list_taken_ports, await self._locate())
        return lasting_holders({port: taken[port] for port in ports if port in taken})

    @asynccontextmanager
    async def claim(self, name: str) -> AsyncIterator[None]:
        """Hold both a file lock in the state root and a lock volume on the engine."""
        engine = await self._engine_id()
        # The file lock is released automatically if this process is killed. The engine's lock also excludes other users
        # and other machines, whose lock files are elsewhere.
        async with claimed(self._root, f".{engine}-{name}.lock", name):
            held: list[str] = []
            try:
                await in_thread(lambda: held.append(locks.take(self._api, name)))
                yield
            finally:
                for mark in held:
                    await run_shielded(partial(in_thread, locks.let_go, self._api, name, mark))

    async def prepare(self, plan: Plan) -> SymbolValues:
        if not (await self.stored_secrets(plan.name)).files:
            # An earlier cluster of the same name may have left secrets behind.
            await in_thread(remove_files, await self._secrets(plan.name))
        return await self._call(prepare_network, self._images, plan, self._owner)

    async def amend(self, plan: Plan) -> None:
        await self._call(replace_record, self._images, plan)

    async def store_state(self, name: str, state: StoredState) -> None:
        await self._call(replace_state, name, state)

    async def start(
        self, name: str, node: PlannedNode, files: Mapping[str, bytes], *, first: Mapping[str, bytes] = NOTHING
    ) -> None:
        if self._replaces_server:
            files = {**await self._call(remove_stopped, name, node.name), **files}
        await self._call(start_node, name, node, files, first, self._server)

    async def provide(self, name: str, node: PlannedNode) -> None:
        await self._call(provide_node, name, node, self._server)

    async def note_program(self, name: str, node: str) -> None:
        """Do nothing, because a container's binary is already recorded in a label."""

    async def put(self, name: str, node: str, files: Mapping[str, bytes]) -> None:
        await self._call(put_files, name, node, files)

    async def read(self, name: str, node: str, file: str) -> bytes:
        return await self._call(read_node_file, name, node, file)

    async def read_beginning(self, name: str, node: str, file: str, size: int) -> bytes:
        return await self._call(read_beginning, name, node, file, size)

    async def changed_at(self, name: str, node: str, file: str) -> float:
        return await self._call(file_time, name, node, file)

    async def control(self, name: str, node: str, action: Action, *, timeout: float = STOP_SECONDS) -> None:
        def send() -> Callable[[], bool]:
            return control_node(self._api, name, node, action)

        ended = await in_thread(send)
        if action in ("stop", "kill"):
            await await_end(node, ended, send, timeout=timeout)

    async def cut(self, record: Record, nodes: Collection[str], *, undo: bool = False) -> None:
        assert record.network is not None, "containers have a network"
        for node in record.nodes:
            if node.name in nodes:
                address = record.network.address(node.index) if undo else None
                await self._call(set_connected, record.name, node.name, record.network.name, address)

    async def partition(self, record: Record, nodes: Collection[str], *, undo: bool = False) -> None:
        assert record.network is not None, "containers have a network"
        if await self._locate() != "local":
            raise no_partitions()
        addresses = {node.name: record.network.address(node.index) for node in record.nodes}
        for node in addresses:
            other_side = [address for name, address in addresses.items() if (name in nodes) != (node in nodes)]
            await self._call(set_blocked, record.name, node, other_side, blocked=not undo)

    async def logs(self, name: str, node: str, *, tail: int | None = None) -> str:
        return await self._call(log_of, name, node, tail)

    async def follow(self, name: str, node: str, *, tail: int | None = 0) -> AsyncIterator[str]:
        """Yield whole lines.

        The log is polled, because a stream from the engine would end when the container stops.
        """
        last = ""
        seen = False
        while True:
            read = await self._call(log_after, name, node, last, tail)
            if read is None and (seen or not await self._has(name, node)):
                return
            if read is not None:
                text, last = read
                seen = True
                if text:
                    yield text
            # From now on all lines are new, even the first ones of a container that did not exist before.
            tail = None
            await anyio.sleep(FOLLOW_SECONDS)

    async def _has(self, name: str, node: str) -> bool:
        return any(node == each.name for record in await self.inventory(name) for each in record.nodes)

    async def remove(self, name: str, nodes: Collection[str] | None = None) -> Sequence[str]:
        found = await self._call(owned_by, name, nodes)
        left: list[str] = []

        async def remove(owned: OwnedResource) -> None:
            reason = await self._call(remove_owned, owned)
            if reason:
                left.append(f"{owned.kind} {owned.name} ({reason})")

        # Containers are removed first, because a volume or a network that is in use cannot be removed.
        for kind in ("container", "volume", "network"):
            await run_concurrently(partial(remove, each) for each in found if each.kind == kind)
        if nodes is None and not left:
            await in_thread(remove_files, await self._secrets(name))
        return tuple(sorted(left))

    async def store_secrets(self, name: str, files: Mapping[str, bytes]) -> None:
        """Store the files in the state root on this machine, not on the engine."""
        if not files:
            return
        for record in await self.inventory(name):
            created = {CREATED_FILE: record.created_at.encode()}
            await in_thread(store_files, await self._secrets(name), {**files, **created})

    async def stored_secrets(self, name: str) -> Secrets:
        """Return the stored secrets, ignoring those of an earlier cluster of the same name.

        Such secrets remain if another user deleted that cluster, or if it was removed directly with Docker.
        """
        found = await in_thread(stored_files, await self._secrets(name))
        files = dict(found.files)
        created = files.pop(CREATED_FILE, None)
        if not files:
            return Secrets()
        existing = [record.created_at.encode() for record in await self.inventory(name)]
        # Older versions stored no such file.
        if existing and (created is None or created in existing):
            return replace(found, files=files)
        return Secrets()

    async def _secrets(self, name: str) -> Path:
        # The path contains the engine's id, because another engine may have a cluster with this name.
        return self._root / f".{await self._engine_id()}-{name}.{FOLDER}"

    async def _engine_id(self) -> str:
        """Return the engine's id. The result is cached."""
        if not self._id:
            self._id = await self._call(engine_id)
        return self._id

    async def inspect(self, name: str) -> Mapping[str, Server]:
        records = await self.inventory(name)
        await self._locate()
        found = await self._call(list_servers, name)
        others = {(cluster, node): pid for (cluster, node), pid in self._pids.items() if cluster != name}
        self._pids = others | {(name, node): pid for node, (_, pid) in found.items() if pid}
        servers = {node: server for node, (server, _) in found.items()}
        names = [node.name for record in records for node in record.nodes]
        return {name: servers.get(name, Server("missing", container=name)) for name in names}

    async def _locate(self) -> EngineLocation:
        """Return where the engine runs. The result is cached."""
        if self._place is None:
            place: EngineLocation = await self._call(locate)
            self._place = place
        return self._place

    def vantages(self, record: Record) -> Sequence[ProbeOrigin]:
        """Return probe origins for this machine and for the network of each container.

        If this process cannot enter the containers' network namespaces, it probes from sidecar containers.
        """
        pids = [pid for (cluster, _), pid in self._pids.items() if cluster == record.name]
        enter = self._place == "local" and can_enter(pids)
        # If the namespaces cannot be entered but the engine is local, this machine substitutes for them: it reaches
        # containers as they reach each other. Otherwise it tests only client connectivity.
        here = LocalOrigin(among_servers=self._place == "local" and not enter)
        return (here, *(self._inside(record.name, node.name, enter=enter) for node in record.nodes))

    def _inside(self, name: str, node: str, *, enter: bool) -> ProbeOrigin:
        if enter:
            return NamespaceOrigin(f"inside {node}", node, partial(self._pid_of, name, node))
        return SidecarOrigin(
            f"the network of {node}", node, lambda: self._api, lambda: inspect_running(self._api, name, node)
        )

    def _pid_of(self, name: str, node: str) -> int | None:
        """Return the PID of a node's server, or None if it is not running. This call blocks."""
        known = self._pids.pop((name, node), 0)
        if known:
            return known
        found = inspect_running(self._api, name, node)
        if found is None:
            return None
        return int(found["State"]["Pid"])

    async def containers_at(self, addresses: Mapping[str, Address]) -> dict[str, tuple[Server, ProbeOrigin | None]]:
        """Find the running containers behind these addresses, including containers created by other tools.

        Args:
            addresses: the addresses at which this machine reaches the nodes, by node name.

        Returns:
            By node name, the container's state and a probe origin in its network namespace. The origin is None if this
            process cannot enter the namespace.
        """
        place = await self._locate()
        found = await self._call(servers_at, addresses, place)
        enter = place == "local" and can_enter(pid for _, pid in found.values())
        containers: dict[str, tuple[Server, ProbeOrigin | None]] = {}
        for name, (server, pid) in found.items():
            vantage = None
            if enter:
                vantage = NamespaceOrigin(f"inside {server.container}", name, pid)
            containers[name] = (server, vantage)
        return containers
