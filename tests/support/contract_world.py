"""Gives the contract tests the same methods for every runtime, whether its servers are real or in memory."""

from __future__ import annotations

import socket
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from typing import Any

import anyio

from tests.support.planned_nodes import member, with_node_counts
from valkey_bootstrap.errors import Taken
from valkey_bootstrap.operations.lifecycle.create import CreateResult, create
from valkey_bootstrap.planning.addressing import Address, ports_used
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan, PlannedNode, fill_symbols
from valkey_bootstrap.planning.ports import next_ports
from valkey_bootstrap.planning.server_config import CONFIG_FILE, render_config
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import node_name
from valkey_bootstrap.reconcile.connections.base import Connect, NodeClient, Reply, Unreachable
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import NodeView
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.testing import FakeRuntime


@dataclass
class ContractWorld:
    """A runtime, how its servers are reached, and the names of two clusters that no other test uses."""

    runtime: Runtime
    connector: Callable[[Credentials], Connect]
    name: str = "t"
    other: str = "u"

    def node(self, index: int) -> str:
        """The name of a node of the cluster that the other methods work on."""
        return node_name(self.name, index)

    async def planned(self, **fields: Any) -> Plan:
        options: dict[str, Any] = {"name": self.name, "nodes": 2, "replicas": 0, "base_port": "auto"} | fields
        return build_plan(ClusterSpec(**options), await self.runtime.survey())

    async def prepared(self, **fields: Any) -> Plan:
        while True:
            plan = await self.planned(**fields)
            try:
                return fill_symbols(plan, await self.runtime.prepare(plan))
            except Taken:  # by another test, between the survey and now
                continue

    async def replanned(
        self, plan: Plan, *, without: Collection[int] = (), replicas: Mapping[int, str] | None = None
    ) -> Plan:
        """Return the plan without some nodes, and with new replicas at free ports: index -> name of the primary."""
        record = await self.record()
        site = await self.runtime.survey(record)
        nodes = [node for node in plan.nodes if node.index not in without]
        use = ports_used(record.announcement, publish=True)
        ports = next_ports(
            site, [node.port for node in nodes], len(replicas := replicas or {}), use, base=record.base_port
        )
        new = [
            member(index, port, nodes[0].host, primary=primary, cluster=plan.name)
            for (index, primary), port in zip(replicas.items(), ports, strict=True)
        ]
        kept = replace(record.retained_choices, nodes=(*nodes, *new))
        return build_plan(with_node_counts(plan.spec, kept.nodes), site, retained=kept)

    async def amended(self, plan: Plan, **changes: Any) -> Plan:
        """Change a plan as `replanned` does, record it, and return it with its symbols filled in."""
        while True:
            changed = await self.replanned(plan, **changes)
            try:
                await self.runtime.amend(changed)
            except Taken:  # by another test, between the survey and now
                continue
            return fill_symbols(changed, await self.runtime.prepare(changed))

    async def started(self, **fields: Any) -> Plan:
        plan = await self.prepared(**fields)
        for index in range(len(plan.nodes)):
            await self.start(plan, index)
        return plan

    async def begin(self, plan: Plan) -> None:
        """Prepare and start a plan."""
        bound = fill_symbols(plan, await self.runtime.prepare(plan))
        for node in bound.nodes:
            await self.launch(plan.name, node)

    async def launch(self, name: str, node: PlannedNode) -> None:
        """Start a node without waiting for it to respond."""
        await self.runtime.start(name, node, {CONFIG_FILE: render_config(node)})

    async def start(self, plan: Plan, index: int) -> None:
        """Start a node, and wait until it responds."""
        node = plan.nodes[index]
        await self.launch(plan.name, node)
        async with self.client(node.addresses.control) as client:
            await eventually(lambda: responds_to_ping(client))

    async def formed(self, **fields: Any) -> CreateResult:
        options: dict[str, Any] = {"name": self.name, "nodes": 4, "replicas": 1, "base_port": "auto"} | fields
        return await create(ClusterSpec(**options), Access(self.connector), runtime=self.runtime)

    async def idle(self, index: int) -> bool:
        """Return whether a node does not run."""
        return not await self.runs(index)

    @asynccontextmanager
    async def client(self, address: Address, password: str | None = None) -> AsyncIterator[NodeClient]:
        client = await self.connector(Credentials(password))(address)
        try:
            yield client
        finally:
            await client.aclose()

    async def ask(self, plan: Plan, index: int, *command: str) -> Reply:
        """Return a node's reply to one command."""
        async with self.client(plan.nodes[index].addresses.control) as client:
            return (await client.run(command))[0]

    async def asks(self, plan: Plan, index: int, *commands: str) -> list[str]:
        """Return a node's replies as text. The commands are given as users type them."""
        async with self.client(plan.nodes[index].addresses.control) as client:
            parsed: list[Command] = [tuple(command.split()) for command in commands]
            return [str(reply) for reply in await client.run(*parsed)]

    async def record(self) -> Record:
        (record,) = await self.runtime.inventory(self.name)
        return record

    async def clusters(self) -> list[str]:
        """Return the names of this test's clusters. An engine may also have clusters of other tests."""
        names = [record.name for record in await self.runtime.inventory()]
        assert names == sorted(names)
        return [name for name in names if name in (self.name, self.other)]

    async def runs(self, index: int) -> bool:
        """Return whether a node's process or container runs."""
        return self.node(index) in (await self.record()).running

    def ports(self, plan: Plan) -> list[int]:
        """Return the host ports that a cluster uses."""
        if plan.network is None:
            addresses = [node.addresses for node in plan.nodes]
            return [*(item.control.port for item in addresses), *(item.bus_port for item in addresses)]
        return [item.port for node in plan.nodes if node.container for item in node.container.published]

    @contextmanager
    def occupied(self, port: int) -> Iterator[None]:
        """Occupy the port during the block, as another process would."""
        if isinstance(self.runtime, FakeRuntime):
            self.runtime.taken_ports[port] = "a test"
            yield
            del self.runtime.taken_ports[port]
            return
        with socket.create_server(("127.0.0.1", port)):
            yield


async def view_of(world: ContractWorld, plan: Plan, index: int) -> NodeView:
    """Poll a node, and return its view."""
    async with world.client(plan.nodes[index].addresses.control) as client:
        view = await client.poll()
    assert isinstance(view, NodeView), view
    return view


async def responds_to_ping(client: NodeClient) -> bool:
    try:
        return list(await client.run(("PING",))) == ["PONG"]
    except Unreachable:
        return False


async def eventually(check: Callable[[], Any], *, timeout: float = 60) -> None:
    """Wait until the check holds. The test fails if it does not hold in time."""
    with anyio.fail_after(timeout):
        while not await check():
            await anyio.sleep(0.02)
