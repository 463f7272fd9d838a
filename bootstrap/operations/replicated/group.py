"""Defines `Group`: a primary with its replicas and Sentinels, while a command works on them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

import anyio

from valkey_bootstrap.concurrency import together
from valkey_bootstrap.errors import NotConverged
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.forming.formation import Deadline, Formation
from valkey_bootstrap.operations.replicated.notes import note_file
from valkey_bootstrap.operations.security.protection import load_secrets, sentinel_files, server_files
from valkey_bootstrap.operations.servers.launching import launch
from valkey_bootstrap.operations.servers.liveness import check_alive
from valkey_bootstrap.operations.servers.long_waits import Tell
from valkey_bootstrap.operations.servers.taken_ports import find_taken_ports, taken_ports_error
from valkey_bootstrap.planning.configuration import ConfigLine
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.sentinel_file import Lead, primary_address
from valkey_bootstrap.reconcile.clients import Clients, several_failed
from valkey_bootstrap.reconcile.deployment import Managed
from valkey_bootstrap.reconcile.rules.replicated_agreement import agree_replicated
from valkey_bootstrap.reconcile.rules.views import Silent, Views
from valkey_bootstrap.runtimes.base import Secrets

POLL_SECONDS = 0.02
"""The pause between two polls. A poll of a few plain servers costs far less than one of a cluster."""


@dataclass(slots=True)
class Group:
    """The nodes of a deployment without cluster mode, and what is needed to start them.

    Args:
        clients: the connections to all nodes.
        running: the nodes that run. The methods keep that up to date.
        secrets: the secret files of the deployment, None until they are needed.
    """

    cluster: Managed
    plan: Plan
    clients: Clients
    reporter: Reporter
    deadline: Deadline
    running: set[str]
    secrets: Secrets | None = None

    @property
    def running_sentinels(self) -> list[str]:
        return [name for name in self.cluster.sentinels if name in self.running]

    @property
    def existing_servers(self) -> list[str]:
        """The servers that have a folder or a container."""
        record = self.cluster.record
        return [name for name in self.cluster.addresses if name in self.running or name in record.programs]

    @property
    def formation(self) -> Formation:
        """The same nodes, for the steps that they share with clusters."""
        fresh = self.cluster.record.blank
        return Formation.of(self.cluster, self.plan, self.clients, self.reporter, self.deadline, fresh=fresh)

    async def load_secrets(self, starting: Collection[str] = ()) -> Secrets:
        if self.secrets is None:
            servers = self.clients.only(self.running.intersection(self.cluster.addresses))
            self.secrets = await load_secrets(self.plan, self.cluster, servers, starting=starting)
        return self.secrets

    async def files_of(self, node: PlannedNode, lead: Lead) -> Mapping[str, bytes]:
        """Return the files with which a node starts under this primary."""
        secrets = await self.load_secrets()
        if node.sentinel:
            return sentinel_files(node, self.plan, lead, secrets)
        role: list[ConfigLine] = []
        if node.name != lead.primary:
            address = primary_address(self.plan, lead.primary)
            role.append(("replicaof", address.host, str(address.port)))
        return {**note_file(lead), **server_files(node, self.plan.spec.user, secrets, role)}

    async def start(self, names: Collection[str], lead: Lead, phase: PhaseReporter | None = None) -> None:
        """Start nodes side by side, and wait until they answer. The `phase` counts those that do."""
        runtime = self.cluster.runtime
        nodes = [node for node in self.plan.nodes if node.name in names]
        files = {node.name: await self.files_of(node, lead) for node in nodes}

        async def spawn(node: PlannedNode) -> None:
            await runtime.start(self.plan.name, node, files[node.name])
            self.running.add(node.name)

        await launch(self.formation, runtime, nodes, spawn=spawn, progress=phase.progress if phase else None)

    async def refuse_taken_ports(self, targets: Collection[str], connecting: str) -> None:
        """Raise `PortTaken` if another process has the port of a node to which the `connecting` ones would connect."""
        taken = await find_taken_ports(self.plan, self.cluster.runtime, set(targets) - self.running)
        if taken:
            raise taken_ports_error(taken, connecting)

    async def check_alive(self, names: Collection[str]) -> None:
        await check_alive(self.plan, set(names), self.cluster.runtime, fresh=self.cluster.record.blank)

    async def kill(self, names: Collection[str]) -> None:
        """Kill Sentinels that will be started again. Raises `PortTaken` first if they could not."""
        if names:
            await self.refuse_taken_ports(self.cluster.names, "the Sentinels")
        await together(partial(self.cluster.runtime.control, self.plan.name, name, "kill") for name in names)
        self.running.difference_update(names)

    async def wait_for(self, names: Collection[str], find_missing: Callable[[Views], str], tell: Tell) -> Views:
        """Poll some nodes until `find_missing` finds nothing. Raises `NotConverged` at the deadline."""
        clients = self.clients.only(names)
        missing = "the nodes do not answer"
        with anyio.move_on_after(self.deadline.at - anyio.current_time()):
            while True:
                views = await clients.poll()
                missing = find_missing(views)
                if not missing:
                    return views
                tell(missing)
                await self._refuse_hopeless(views)
                await anyio.sleep(POLL_SECONDS)
        # Without their primary, the replicas that were waited for would seem to have none.
        views = await self.clients.only(self.running).poll()
        raise NotConverged(
            f'"{self.plan.name}" was not ready after {self.deadline.seconds:g} s: {missing}',
            nodes=agree_replicated(views).by_node(),
            hint=f"see what is wrong: {self.cluster.command('doctor')}",
        )

    async def _refuse_hopeless(self, views: Views) -> None:
        """Raise an error for nodes that have ended or refuse the login, since no wait cures that."""
        silent = {name: view for name, view in views.items() if isinstance(view, Silent)}
        await self.check_alive([name for name, view in silent.items() if view.code in ("unreachable", "no-connection")])
        refused = {name: view.reason for name, view in silent.items() if view.code == "login"}
        if refused:
            error = several_failed(refused, "login-failed")
            error.hint = f"see what is wrong: {self.cluster.command('doctor')}"
            raise error


@asynccontextmanager
async def open_group(cluster: Managed, plan: Plan, reporter: Reporter, deadline: Deadline) -> AsyncIterator[Group]:
    """Provide the nodes of a deployment whose record was just read."""
    async with cluster.all_clients() as clients:
        yield Group(cluster, plan, clients, reporter, deadline, set(cluster.record.running))
