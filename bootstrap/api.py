"""The asynchronous API: functions that create and find clusters, and `Cluster`, the handle of an existing one.

This module only converts arguments. `operations` does the work. Each function imports its own operation, so that a
command loads only what it runs.

A managed cluster is one that this tool created. External servers are servers that this tool did not start.
"""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar, Concatenate, ParamSpec, TypeAlias, TypedDict, Unpack, cast

from valkey_bootstrap._compat import takes_of, takes_old_login
from valkey_bootstrap.concurrency import run_shielded
from valkey_bootstrap.errors import Conflict, NodeFailed, RuntimeUnavailable, UsageError
from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.security.protection import Certificates, Login
from valkey_bootstrap.planning.addressing import Address, Audience
from valkey_bootstrap.planning.modes import Mode, contacts_of
from valkey_bootstrap.planning.plan import Node, Plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import merge
from valkey_bootstrap.planning.spec import SPEC_FLAGS, ClusterSpec, Pull, RuntimeKind, SpecFields
from valkey_bootstrap.reconcile.deployment import Access, Deployment, managed, resolve_node
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.runtimes import list_clusters
from valkey_bootstrap.runtimes.base import with_listed_nodes

if TYPE_CHECKING:
    from fractions import Fraction

    from redis.asyncio.cluster import RedisCluster

    from valkey_bootstrap.exports.clients import Client
    from valkey_bootstrap.operations.advice.doctor import Diagnosis
    from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
    from valkey_bootstrap.operations.lookup.call import Answer, Which
    from valkey_bootstrap.operations.maintain.configure import Settings
    from valkey_bootstrap.operations.maintain.faults import Fault
    from valkey_bootstrap.operations.maintain.upgrade import Upgrade
    from valkey_bootstrap.operations.observe.status import Status
    from valkey_bootstrap.operations.reshape.change import ShapeChange
    from valkey_bootstrap.operations.reshape.requests import Request, Weights
    from valkey_bootstrap.operations.transfer.load import Loaded
    from valkey_bootstrap.operations.transfer.save import Saved
    from valkey_bootstrap.operations.transfer.sources import Sources
    from valkey_bootstrap.runtimes.base import Record
    from valkey_bootstrap.runtimes.stored_state import FaultName


P = ParamSpec("P")

Source: TypeAlias = str | os.PathLike[str]
"""The path of a folder or a file with data, or ``host:port`` of a running server."""


class Handle:
    """Holds what the asynchronous and the blocking `Cluster` have in common: name, nodes, addresses and login."""

    def __init__(self, deployment: Deployment, created: CreateResult | None = None) -> None:
        self._deployment = deployment
        self._first = created
        self._sources = created.sources if created else None
        self.created: CreateResult | None = created
        """What this process did to make the cluster ready. None after `attach`, and between a change of the
        cluster's shape and the next reset."""

    @property
    def plan(self) -> Plan | None:
        """The plan that the cluster was created or formed by. None where `created` is None."""
        return self.created.plan if self.created else None

    @property
    def name(self) -> str:
        """The cluster's name."""
        return self._deployment.name

    @property
    def mode(self) -> Mode:
        """The mode of the servers: ``cluster``, ``standalone`` or ``sentinel``."""
        return self._deployment.discovery.mode

    @property
    def primary_name(self) -> str | None:
        """The name by which clients ask the Sentinels for the primary. None in the other modes."""
        return self._deployment.discovery.primary_name or None

    @property
    def nodes(self) -> tuple[Node, ...]:
        """The cluster's nodes in the order of their indexes, each with its name, host, zone and addresses."""
        return self._deployment.nodes

    def node(self, ref: str | int) -> Node:
        """Return the node with this name, index or ``host:port``.

        Raises:
            UsageError: there is no such node. The hint lists the nodes' names.
        """
        return resolve_node(ref, self.nodes)

    def endpoints(self, audience: Audience = "host") -> tuple[Address, ...]:
        """Return the addresses of all nodes, for clients on this machine (``host``) or on the servers' network.

        With Sentinels, these are only their addresses, since clients begin there.

        Raises:
            UsageError: clients of this audience cannot reach the nodes.
        """
        found = [node.addresses.of(audience) for node in contacts_of(self.nodes)]
        if None in found:
            raise UsageError(f'clients in containers cannot reach "{self.name}"', code="no-such-audience")
        return tuple(address for address in found if address is not None)

    def connection_kwargs(self, audience: Audience = "host") -> dict[str, Any]:
        """Return the keyword arguments for the cluster clients of redis-py and valkey-py.

        They are the address of the first node and, where the cluster has them, the login and the TLS settings. If this
        machine cannot reach the addresses that the nodes announce, `address_remap` is one of them, too.

        In the mode ``standalone`` they are for `redis.Redis`, and lead to the first server, even after a failover.
        In the mode ``sentinel`` they are for `redis.Sentinel`.
        """
        from valkey_bootstrap.exports.client_access import address_map, login_arguments

        deployment = self._deployment
        endpoints = self.endpoints(audience)
        login = login_arguments(deployment.access.credentials)
        if deployment.sentinels:
            sentinels = [(each.host, each.port) for each in endpoints]
            return {
                "sentinels": sentinels,
                "sentinel_kwargs": login_arguments(deployment.sentinel_credentials),
                **login,
            }

        found: dict[str, Any] = {"host": endpoints[0].host, "port": endpoints[0].port, **login}
        if audience == "host" and deployment.discovery.has_slots:
            remap = address_map(self.nodes)
            pairs = {(there.host, there.port): (here.host, here.port) for there, here in remap.items()}
            if pairs:
                found["address_remap"] = lambda address: pairs.get(address, address)
        return found

    def snippet(self, client: Client, audience: Audience = "host") -> str:
        """Return an example program that uses this cluster through a client library; see `valkey_bootstrap.snippet`."""
        from valkey_bootstrap.exports.client_access import make_client_access
        from valkey_bootstrap.exports.clients import snippet

        return snippet(client, make_client_access(self._deployment, audience))

    def __repr__(self) -> str:
        return f"<Cluster {self.name!r}, {len(self.nodes)} nodes from {self.nodes[0].addresses.host}>"


class Changing(TypedDict, total=False):
    """Options of the methods that change the shape of a running cluster. Each of them may be left out.

    Args:
        dry_run: only return what would change. False by default.
        timeout: seconds without progress after which the change is given up, 60 by default. Every slot that moves is
            progress, so a change may take longer than this.
        slots_at_once: the most slots of one primary that move at the same time. By default this depends on the size of
            the primary's data.
        allow_eviction: move slots even if their keys will not fit into the memory of their new primary. False by
            default: then such a change raises `Conflict` before it begins.
        observer: called with every event.
    """

    dry_run: bool
    timeout: float
    slots_at_once: int | None
    allow_eviction: bool
    observer: Observer | None


class FaultOptions(TypedDict, total=False):
    """Options of the methods that cause a fault. Each of them may be left out.

    Args:
        key: instead of named nodes, take the primary that has this key.
        wait: return only when replicas have taken over from lost primaries, and the other nodes serve clients. Where no
            replica can take over, that raises `Conflict`, and nothing is broken. True by default.
        timeout: seconds to wait at most, 60 by default.
        observer: called with every event.
    """

    key: str | bytes | None
    wait: bool
    timeout: float
    observer: Observer | None


def _during(
    cause: Callable[Concatenate[Cluster, P], Awaitable[Fault]],
) -> Callable[Concatenate[Cluster, P], AbstractAsyncContextManager[Fault]]:
    """Return the form for ``async with`` of a method that causes a fault."""

    @asynccontextmanager
    async def block(self: Cluster, /, *args: P.args, **kwargs: P.kwargs) -> AsyncIterator[Fault]:
        try:
            # By name, so that a subclass or a mock can replace the method.
            fault = await getattr(self, cause.__name__)(*args, **kwargs)
        except (UsageError, Conflict, TypeError):
            raise  # it was refused, and nothing is broken
        except BaseException:
            await run_shielded(self.heal)  # the fault may be there, without its effect
            raise
        try:
            yield fault
        finally:
            await run_shielded(self.heal)

    block.__doc__ = f"Do what `{cause.__name__}` does, and `heal` the cluster at the end of the block."
    return block


class Cluster(Handle):
    """The handle of a running cluster, with methods that inspect, change, stop and delete it.

    The handle does not store the nodes' roles, since every failover changes them. `status` asks the nodes for them.
    """

    _shared = False
    _resets_to_record = False
    """Whether `reset` loads the sources that the record names, as the command does. The pytest plugin sets this."""

    _has_taken_ports = False
    """Whether `attach` found another process at the port of a stopped node."""

    _on_disruption: ClassVar[list[Callable[[Deployment], None]]] = []
    """Functions that are called before servers are broken, stopped or exchanged. The pytest plugin adds one."""

    def _before_disruption(self) -> None:
        for notify in self._on_disruption:
            notify(self._deployment)

    def _refuse_taken_ports(self) -> None:
        """Raise `PortTaken` while the ports that `attach` found taken still are. Only then does this block."""
        if not self._has_taken_ports:
            return
        from valkey_bootstrap.loop_threads import run
        from valkey_bootstrap.operations.nodes.port_conflicts import find_taken_host_ports, taken_ports_error

        taken = run(lambda: find_taken_host_ports(self._deployment))
        if taken:
            raise taken_ports_error(taken, "a client")
        self._has_taken_ports = False

    def client(self, audience: Audience = "host", **options: Any) -> RedisCluster:
        """Return a new `redis.asyncio.RedisCluster`. The caller closes it. `options` go to its constructor.

        Without cluster mode, it is a `redis.asyncio.Redis`, which finds the present primary whenever it connects.
        Type checkers still see the class of the default mode, which has the same commands.

        Raises:
            PortTaken: `attach` found another process at the port of a stopped node, and it is still there.
        """
        self._refuse_taken_ports()
        arguments = self.connection_kwargs(audience) | options
        discovery = self._deployment.discovery
        if discovery.has_slots:
            from valkey_bootstrap.reconcile.client import cluster_client

            return cluster_client(self.endpoints(audience), **arguments)
        from valkey_bootstrap.reconcile.user_clients import primary_client

        return cast("RedisCluster", primary_client(self.name, discovery, self.endpoints(audience), arguments))

    async def status(self) -> Status:
        """Ask every node for its state, and return the cluster's status. This changes nothing."""
        from valkey_bootstrap.operations.observe.status import read_status

        return await read_status(await self._present())

    async def doctor(self, *, quick: bool = False, observer: Observer | None = None) -> Diagnosis:
        """Find out what is wrong with the cluster, which node causes it, and how to repair it. This changes nothing.

        Args:
            quick: only ask the nodes what they know of each other. Without this, the doctor also tries to connect to
                every address that nodes and clients use.
            observer: called with every event.

        Raises:
            RuntimeUnavailable: the runtime of a managed cluster, such as its container engine, cannot be asked.
        """
        from valkey_bootstrap.operations.advice.doctor import examine

        return await examine(await self._present(), Reporter(self.name, observer), quick=quick)

    async def wait(self, *, serving: bool = False, timeout: float = 60.0, observer: Observer | None = None) -> Status:
        """Wait until all nodes agree on one healthy cluster, and return its status.

        Args:
            serving: only wait until every slot has a primary that accepts writes. Other nodes may be down.
            timeout: seconds to wait at most.
            observer: receives every event. A warning names a cause that will not go away by itself.

        Raises:
            NotConverged: the time was not enough.
        """
        from valkey_bootstrap.operations.observe.wait import wait_healthy

        cluster = await self._present()

        async def find() -> Deployment:
            return cluster

        reporter = Reporter(self.name, observer)
        return await wait_healthy(find, reporter, nodes=len(cluster.nodes), timeout=timeout, serving=serving)

    async def logs(self, node: str | int, *, tail: int | None = None) -> str:
        """Return a node's log, or its last `tail` lines.

        Raises:
            UsageError: there is no such node, or the servers are external, so that their logs cannot be read.
        """
        from valkey_bootstrap.operations.lookup.logs import read_log

        return await read_log(await self._present(), node, tail=tail)

    async def _present(self) -> Deployment:
        """Return the cluster with its present nodes. Another program may have added or removed some."""
        # If the cluster was deleted, or its runtime cannot be asked, its nodes are those that this handle knows.
        with suppress(NodeFailed, RuntimeUnavailable):
            return await self._deployment.refreshed()
        return self._deployment

    async def call(
        self, *command: str, which: Which | int | Sequence[str | int] = "all", timeout: float = 60.0
    ) -> list[Answer]:
        """Run a command on all nodes at once, or on some of them, and return the answer of each.

        A node that refuses the command or does not answer raises no error. Its `Answer` says why there is no reply.

        Args:
            command: the words of the command, such as ``"GET", "key"``.
            which: ``all``, ``primaries`` or ``replicas``; ``owner`` for the primary that has the command's key, or all
                nodes if it has no key; or one or several nodes, each by its name, index, ``host:port`` or the beginning
                of its node id.
            timeout: seconds that a node may take to answer.

        Raises:
            UsageError: the command is empty, or there is no such node.
        """
        from valkey_bootstrap.operations.lookup.call import call

        return await call(self._deployment, command, which, timeout=timeout)

    async def failover(self, node: str | int, *, timeout: float = 60.0, observer: Observer | None = None) -> Status:
        """Promote a replica, wait until every node agrees, and return the cluster's status.

        No write is lost if the primary runs. If it is dead, writes that the replica had not received are lost.

        Args:
            node: the replica to promote. If this is a primary, its most up-to-date replica is promoted.
            timeout: seconds until every node must agree.
            observer: called with every event.

        Raises:
            UsageError: there is no such node, or the primary has no replica that could take over.
            Conflict: the cluster has other problems than this dead primary, or another command is working on it.
            NodeFailed: a node refused a command.
            NotConverged: the nodes did not agree in time.
        """
        from valkey_bootstrap.operations.reshape.failover import failover

        self._before_disruption()
        return await failover(self._deployment, node, Reporter(self.name, observer), timeout=timeout)

    async def add_node(
        self,
        *servers: str,
        number: int = 1,
        primary: bool = False,
        replica_of: str | int | Sequence[str | int] = (),
        **how: Unpack[Changing],
    ) -> ShapeChange:
        """Add nodes to the cluster, and wait until every node agrees on its new shape.

        By default the new nodes become replicas of the primaries that have the fewest.

        Args:
            servers: only for a cluster of external servers: the addresses of the servers to add, ``host:port`` or
                ``host:port@machine/zone``. They must be empty and in cluster mode. For a managed cluster, this method
                starts new servers itself.
            number: how many servers to start.
            primary: make the new nodes primaries, with their share of the slots.
            replica_of: make the new nodes replicas of these primaries, in turn.
            how: see `Changing`.

        Raises:
            UsageError: there is no such node, or the arguments do not fit each other or this cluster.
            Conflict: the nodes do not agree on a healthy cluster before the change, a server is not empty, or another
                change is running or unfinished.
            NodeFailed: a server died, refused a command or does not answer.
            NotConverged: nothing has changed for `timeout` seconds.
        """
        from valkey_bootstrap.operations.lookup.server_addresses import parse_targets
        from valkey_bootstrap.operations.reshape.requests import AddNodes

        request = AddNodes(len(servers) or number, primary, _refs(replica_of), parse_targets(servers))
        return await self._reshape(request, **how)

    async def remove_node(
        self,
        *nodes: str | int,
        fewer_replicas: bool = False,
        lose_data: bool = False,
        **how: Unpack[Changing],
    ) -> ShapeChange:
        """Remove nodes from the cluster.

        Primaries first move their slots to the primaries that stay. Their replicas are attached to the primaries that
        have the fewest. Then the servers of a managed cluster are deleted with their data. External servers are reset
        and keep running.

        Args:
            nodes: the nodes to remove, each by its name, index, ``host:port`` or the beginning of its node id.
            fewer_replicas: allow that a primary is left with fewer replicas than the cluster was asked to have.
            lose_data: also remove a node that does not answer and has the only copy of its keys. These keys are lost.
            how: see `Changing`.

        Raises:
            UsageError, NodeFailed, NotConverged: see `add_node`.
            Conflict: the removal needs `fewer_replicas` or `lose_data`; for other reasons see `add_node`.
        """
        from valkey_bootstrap.operations.reshape.requests import RemoveNodes

        request = RemoveNodes(nodes, fewer_replicas, lose_data)
        return await self._reshape(request, **how)

    async def rebalance(
        self,
        weights: Weights | None = None,
        *,
        threshold: float = 2.0,
        **how: Unpack[Changing],
    ) -> ShapeChange:
        """Give every primary its share of the slots, and move as few as possible. Clients can read and write meanwhile.

        Args:
            weights: primary -> weight. A primary that is not named has weight 1. Weight 0 takes all slots from it.
            threshold: how many per cent a primary may be above or below its share. If no primary is off by more, no
                slot moves.
            how: see `Changing`.

        Raises:
            UsageError, Conflict, NodeFailed, NotConverged: see `add_node`.
        """
        from valkey_bootstrap.operations.reshape.requests import Rebalance

        exact = {ref: _exact(weight, "bad-weight") for ref, weight in (weights or {}).items()}
        return await self._reshape(Rebalance(exact, _exact(threshold, "usage")), **how)

    @takes_of
    async def reshard(
        self,
        *to: str | int,
        slots: Iterable[int] = (),
        count: int = 0,
        sources: str | int | Sequence[str | int] = (),
        **how: Unpack[Changing],
    ) -> ShapeChange:
        """Move slots to other primaries. Clients can read and write meanwhile.

        Args:
            to: the primaries that get the slots.
            slots: the slots to move. All of them go to one primary, so `to` must name exactly one.
            count: how many slots to move, instead of `slots`.
            sources: the primaries that the slots are taken from; empty for all others.
            how: see `Changing`.

        Raises:
            UsageError, Conflict, NodeFailed, NotConverged: see `add_node`.
        """
        from valkey_bootstrap.operations.reshape.requests import Reshard

        return await self._reshape(Reshard(to, merge(slots), count, _refs(sources)), **how)

    async def scale(
        self,
        nodes: int,
        replicas: int | None = None,
        **how: Unpack[Changing],
    ) -> ShapeChange:
        """Change the number of nodes in a managed cluster.

        If this call is interrupted, repeat it to finish the change.

        Args:
            nodes: how many nodes the cluster has afterwards. The nodes with the highest indexes are removed first.
            replicas: how many replicas each primary has afterwards. None keeps the number that was asked for last.
            how: see `Changing`.

        Raises:
            SpecError: a cluster cannot have these numbers of nodes and replicas.
            UsageError, Conflict, NodeFailed, NotConverged: see `add_node`.
        """
        from valkey_bootstrap.operations.reshape.requests import Scale

        return await self._reshape(Scale(nodes, replicas), **how)

    async def _reshape(self, request: Request, **how: Unpack[Changing]) -> ShapeChange:
        from valkey_bootstrap.operations.reshape.change import reshape

        unknown = how.keys() - Changing.__annotations__.keys()
        if unknown:
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        reporter = Reporter(self.name, how.get("observer"))
        dry_run = how.get("dry_run", False)
        made = await reshape(
            self._deployment,
            request,
            reporter,
            timeout=how.get("timeout", 60.0),
            dry_run=dry_run,
            slots_at_once=how.get("slots_at_once"),
            allow_eviction=how.get("allow_eviction", False),
        )
        # The nodes may differ even if this call changed nothing: another handle may have added or removed some.
        if not dry_run and (made.changed or made.deployment.nodes != self.nodes):
            # The old plan does not describe the cluster any more.
            self._deployment = made.deployment
            self.created = None
        return made

    async def reset(
        self,
        *,
        from_: Source | Sequence[Source] | None = None,
        from_login: Credentials | str | None = None,
        allow_eviction: bool = False,
        timeout: float = 60.0,
        observer: Observer | None = None,
    ) -> None:
        """Make a managed cluster what it was when this process created it, for example before the next test.

        This deletes all keys, functions and scripts, and loads the data of `from_` again. Added nodes are deleted, and
        removed ones are created again.

        Settings that were changed at run time stay. A cluster from `attach` keeps its recorded nodes, and gets no data
        unless this call names some.

        If only data has changed, a reset takes some milliseconds. If slots have moved, the same servers are formed into
        a new cluster, and get new node ids. If this call is interrupted, repeat it.

        Args:
            from_: other data, for this call; ``()`` for none. It is read and checked before a key is deleted.
            from_login: the password of servers among `from_`, or `Credentials`.
            allow_eviction: see `load`. A cluster that was created with it does not need it here.
            timeout: seconds until the cluster must be ready.
            observer: called with every event.

        Raises:
            UsageError: a source cannot be used, or the servers are external. This tool never empties them.
            NotConverged: the cluster was not ready in time.
            NodeFailed: a server does not start, or refuses a command.
            Conflict: another command works on the cluster until the timeout, an upgrade was interrupted, or another
                program has taken the port of a removed node.
        """
        from valkey_bootstrap.operations.lifecycle.reset import reset

        plan = self._first.plan if self._first else None
        sources = self._first_sources(from_login) if from_ is None else sources_of(from_, from_login)
        reporter = Reporter(self.name, observer)
        self._deployment = await reset(
            self._deployment, plan, reporter, timeout=timeout, sources=sources, allow_eviction=allow_eviction
        )
        self.created = self._first

    def _first_sources(self, login: Credentials | str | None) -> Sources | None:
        if self._resets_to_record and not (self._sources and self._sources.was_loaded):
            from valkey_bootstrap.operations.lifecycle.seed_data import recorded_sources

            self._sources = sources_of(recorded_sources(managed(self._deployment).record), login)
        return self._sources

    async def stop(self, *nodes: str | int, observer: Observer | None = None) -> tuple[str, ...]:
        """Stop the servers of a managed cluster. Their data stays, and `start` starts them again.

        Args:
            nodes: the nodes to stop, each by its name, index, ``host:port`` or the beginning of its node id; none for
                all.
            observer: called with every event. A warning says so if the servers are configured to save nothing.

        Returns:
            The names of the nodes that ran.

        Raises:
            UsageError: there is no such node, or the servers are external.
            Conflict: another command is working on the cluster.
            NodeFailed: some servers did not stop.
        """
        from valkey_bootstrap.operations.lifecycle.stop import stop

        self._before_disruption()
        return await stop(self._deployment, nodes, Reporter(self.name, observer))

    async def start(self, *nodes: str | int, timeout: float = 60.0, observer: Observer | None = None) -> Status:
        """Start the servers of a managed cluster that do not run, and wait until the cluster is ready.

        Args:
            nodes: the nodes to start, as for `stop`; none for all. Other nodes may stay stopped.
            timeout: seconds until the nodes must be ready.
            observer: called with every event.

        Raises:
            UsageError: there is no such node, or the servers are external.
            Conflict: another command is working on the cluster, or a change of its nodes was interrupted.
            NodeFailed: a server did not start.
            NotConverged: the nodes were not ready in time.
        """
        from valkey_bootstrap.operations.lifecycle.start import start, start_some

        if nodes:
            return await start_some(self._deployment, nodes, Reporter(self.name, observer), timeout=timeout)
        made = await start(self._deployment, observer, timeout=timeout)
        if made.deployment.nodes != self.nodes:
            self.created = None
        self._deployment = made.deployment
        return made.status

    async def restart(self, *nodes: str | int, timeout: float = 60.0, observer: Observer | None = None) -> Status:
        """Restart the servers of a managed cluster one at a time, so that the cluster stays available.

        Replicas restart first. Each primary hands over to one of its replicas before it stops. Afterwards it is a
        replica of the new primary.

        Args:
            nodes: the nodes to restart, as for `stop`; none for all. A node that is named need not answer.
            timeout: seconds that each server may take until every node agrees again.
            observer: called with every event.

        Raises:
            UsageError: there is no such node, or the servers are external.
            Conflict: the nodes do not agree beforehand, keys would be lost, or another command is working on the
                cluster.
            NodeFailed: a server did not stop or start.
            NotConverged: a server was not part of the cluster in time.
        """
        from valkey_bootstrap.operations.maintain.restart import restart

        self._before_disruption()
        return await restart(self._deployment, nodes, Reporter(self.name, observer), timeout=timeout)

    async def settings(self) -> Settings:
        """Return the server settings of a managed cluster that differ from the defaults, and its users.

        Both include what was changed by hand.

        Raises:
            UsageError: the servers are external.
            Conflict: another command is working on the cluster.
        """
        from valkey_bootstrap.operations.maintain.configure import list_settings

        return await list_settings(self._deployment)

    async def configure(
        self,
        settings: Mapping[str, str] | None = None,
        *,
        unset: str | Sequence[str] = (),
        timeout: float = 60.0,
        observer: Observer | None = None,
    ) -> Settings:
        """Change server settings on all nodes of a managed cluster, and keep them at restarts.

        One node tries first. If it refuses, nothing is changed. Settings that servers only take when they start are
        made by restarting one after the other, as `restart` does. If this call is interrupted, repeat it.

        Args:
            settings: names and values, as in the server's configuration file.
            unset: the settings that get their default again. One server restarts to tell it.
            timeout: seconds that each restarted server may take until every node agrees again.
            observer: called with every event.

        Raises:
            UsageError: a server refuses a name or a value, this tool decides the setting, or the servers are external.
            Conflict, NodeFailed, NotConverged: see `restart`.
        """
        from valkey_bootstrap.operations.maintain.configure import configure

        keys = [str(key) for key in _refs(unset)]
        reporter = Reporter(self.name, observer)
        return await configure(self._deployment, settings or {}, keys, reporter, timeout=timeout)

    async def set_users(
        self, acl: str, *, user: str | None = None, timeout: float = 60.0, observer: Observer | None = None
    ) -> None:
        """Replace the users of a managed cluster on all nodes, without a restart, and keep them at restarts.

        Args:
            acl: the text of an ACL file. If it does not name the cluster's own user, that one stays as it is. If it
                does not name `default` either, that one is switched off.
            user: the user that this tool and the replicas log in as from now on, with the cluster's password.
            timeout: seconds that a server may take to start, and replicas to log in again.
            observer: called with every event.

        Raises:
            UsageError: a server refuses a line, the file would lock this tool out, or the servers are external.
            Conflict: a running node does not answer, or another command is working on the cluster.
        """
        from valkey_bootstrap.operations.maintain.users import set_users

        reporter = Reporter(self.name, observer)
        self._deployment = await set_users(self._deployment, acl, user, reporter, timeout=timeout)

    async def keep_users(self, *, node: str | int | None = None, observer: Observer | None = None) -> None:
        """Store the users that all running nodes agree on, so that restarts keep what `ACL SETUSER` has changed.

        Args:
            node: give all nodes the users of this node instead.
            observer: called with every event. A warning names the users in which nodes differ.

        Raises:
            UsageError: these users would lock this tool out, or the servers are external.
            Conflict: no server runs, a running one does not answer, or another command is working on the cluster.
        """
        from valkey_bootstrap.operations.maintain.users import keep_users

        await keep_users(self._deployment, node, Reporter(self.name, observer))

    async def change_password(self, password: str | None = None, *, observer: Observer | None = None) -> None:
        """Give a managed cluster a new password. Nodes also accept the old one, until `retire_old_password`.

        This handle, and new clients from it, use the new one. A cluster that had no password asks for it at once.

        Args:
            password: the new password. None generates one.
            observer: called with every event.

        Raises:
            UsageError: the password is empty, or the servers are external.
            Conflict: a node does not answer, an older password is not retired yet, or another command is working.
        """
        from valkey_bootstrap.operations.maintain.passwords import change_password

        self._deployment = await change_password(self._deployment, password, Reporter(self.name, observer))

    async def retire_old_password(self, *, observer: Observer | None = None) -> None:
        """Refuse the password from before `change_password`. Clients that are logged in stay so."""
        from valkey_bootstrap.operations.maintain.passwords import retire_old_password

        self._deployment = await retire_old_password(self._deployment, Reporter(self.name, observer))

    async def protect_sentinels(self, *, observer: Observer | None = None) -> None:
        """Let the Sentinels ask for the servers' password, as `sentinel_auth` does at creation. They restart."""
        from valkey_bootstrap.operations.maintain.passwords import protect_sentinels

        self._deployment = await protect_sentinels(self._deployment, Reporter(self.name, observer))

    async def upgrade(
        self,
        *,
        image: str | None = None,
        server: str | None = None,
        pull: Pull = "missing",
        dry_run: bool = False,
        timeout: float = 60.0,
        observer: Observer | None = None,
    ) -> Upgrade:
        """Move a managed cluster to another server version, one node after the other, as `restart` does.

        If the first node does not come up, it is put back. If this call is interrupted, repeat it.

        Args:
            image: the new image, for a cluster in containers.
            server: the path of the new server binary, for local processes.
            pull: when the image is pulled: if it is ``missing``, ``always`` or ``never``.
            dry_run: only return the order of the nodes.
            timeout: seconds that each server may take until every node agrees again.
            observer: called with every event. A warning says what cannot be undone.

        Raises:
            UsageError: the new server does not fit the runtime, or the servers are external.
            RuntimeUnavailable: there is no such image or binary.
            Conflict: the new server cannot read the data; for other reasons see `restart`.
            NodeFailed, NotConverged: see `restart`.
        """
        from valkey_bootstrap.operations.maintain.upgrade import UpgradeTarget, upgrade

        target = UpgradeTarget(image, server, pull)
        reporter = Reporter(self.name, observer)
        return await upgrade(self._deployment, target, reporter, timeout=timeout, dry_run=dry_run)

    async def save(
        self,
        folder: str | os.PathLike[str],
        *,
        same_moment: bool = False,
        timeout: float = 60.0,
        observer: Observer | None = None,
    ) -> Saved:
        """Save a snapshot of each primary in a new or empty folder, while clients keep working.

        Args:
            folder: the folder, which `load` and `from_` take.
            same_moment: pause writes on all primaries until every snapshot has begun.
            timeout: seconds that a server may send nothing.
            observer: called with every event.

        Raises:
            UsageError: the folder cannot be written.
            Conflict: the folder has files, a primary does not answer, or slots move.
            NodeFailed: a server sends no whole snapshot.
            NotConverged: the pause ran out before all snapshots had begun.
        """
        from valkey_bootstrap.operations.transfer.save import save

        reporter = Reporter(self.name, observer)
        return await save(self._deployment, Path(folder), reporter, same_moment=same_moment, timeout=timeout)

    async def load(
        self,
        *sources: Source,
        replace: bool = False,
        keep_going: bool = False,
        allow_eviction: bool = False,
        login: Credentials | str | None = None,
        timeout: float = 60.0,
        observer: Observer | None = None,
    ) -> Loaded:
        """Load data into the cluster, in the order of the sources. All are checked first, and none is changed.

        If this call is interrupted, repeat it. Only commands of text files would run a second time.

        Args:
            sources: folders of `save`, snapshots such as ``dump.rdb``, ``host:port`` or URLs of running servers or
                clusters, or files of commands. Files may be packed with gzip.
            replace: overwrite keys and function libraries that exist.
            keep_going: run all commands, also after one has failed. Warnings name those lines; an error follows.
            allow_eviction: let the servers evict keys if the data exceeds `maxmemory`. Otherwise that is an error.
            login: the password of the servers among the sources, or `Credentials`.
            timeout: seconds that a server may take to answer.
            observer: called with every event.

        Raises:
            UsageError: a source is damaged, or does not fit this cluster. Nothing was loaded.
            Conflict: a primary does not answer, or another command is working on the cluster.
            NodeFailed: a server refused a key or a command, or keys are missing at the end.
        """
        from valkey_bootstrap.operations.transfer.load import LoadOptions, load

        found = sources_of(sources, login)
        if found is None:
            raise UsageError("no source is given")
        how = LoadOptions(timeout, replace=replace, keep_going=keep_going, allow_eviction=allow_eviction)
        return await load(self._deployment, found, Reporter(self.name, observer), how)

    async def kill(self, *nodes: str | int, **how: Unpack[FaultOptions]) -> Fault:
        """Kill the servers of nodes, as a crash would."""
        return await self._cause("kill", nodes, **how)

    async def freeze(self, *nodes: str | int, **how: Unpack[FaultOptions]) -> Fault:
        """Freeze the servers of nodes: they accept connections, and answer nothing."""
        return await self._cause("freeze", nodes, **how)

    async def cut(self, *nodes: str | int, **how: Unpack[FaultOptions]) -> Fault:
        """Take the containers of nodes off their network."""
        return await self._cause("cut", nodes, **how)

    async def partition(self, *nodes: str | int, **how: Unpack[FaultOptions]) -> Fault:
        """Keep these containers from all others, while clients reach both groups. This needs root."""
        return await self._cause("partition", nodes, **how)

    async def fill_memory(self, *nodes: str | int, **how: Unpack[FaultOptions]) -> Fault:
        """Let nodes refuse writes for lack of memory. No key is evicted."""
        return await self._cause("fill-memory", nodes, **how)

    async def hold_slot(self, *nodes: str | int, **how: Unpack[FaultOptions]) -> Fault:
        """Leave the slot of `key` in the middle of a move, so that clients get ASK and TRYAGAIN."""
        return await self._cause("hold-slot", nodes, **how)

    killed, frozen, cut_off = _during(kill), _during(freeze), _during(cut)
    partitioned, memory_full, slot_held = _during(partition), _during(fill_memory), _during(hold_slot)

    async def _cause(
        self,
        kind: FaultName,
        nodes: Sequence[str | int],
        *,
        key: str | bytes | None = None,
        wait: bool = True,
        timeout: float = 60.0,
        observer: Observer | None = None,
    ) -> Fault:
        from valkey_bootstrap.operations.maintain.faults import FaultRequest, cause

        if self._shared:
            hint = "leave out --valkey-shared, or take a cluster from `valkey_cluster_factory`"
            raise UsageError("other workers use this cluster, too", code="fault-impossible", hint=hint)
        self._before_disruption()
        request = FaultRequest(kind, nodes, key, wait, timeout)
        return await cause(self._deployment, request, Reporter(self.name, observer))

    async def heal(self, *, timeout: float = 60.0, observer: Observer | None = None) -> Status:
        """Undo all faults. Return when the cluster is healthy, and the primaries from before lead again.

        Raises:
            UsageError, Conflict, NodeFailed, NotConverged: see `start`.
        """
        from valkey_bootstrap.operations.maintain.heal import heal

        return await heal(self._deployment, observer, timeout=timeout)

    async def delete(self) -> None:
        """Delete a managed cluster: its servers, their data, and everything else that was created for them."""
        from valkey_bootstrap.operations.lifecycle.delete import delete_own

        await delete_own(self._deployment)


def plan(spec: ClusterSpec | None = None, /, *, site: Site | None = None, **fields: Unpack[SpecFields]) -> Plan:
    """Return the plan for a cluster. This function is pure: it creates nothing, and does not look at this machine.

    Args:
        spec: the requested cluster. `fields` replace single values in it.
        site: facts about the machine to plan for. None assumes one host, a current server and free ports.

    Raises:
        SpecError: the specification has problems. The error lists all of them.
    """
    from valkey_bootstrap.planning.build import build_plan
    from valkey_bootstrap.planning.secret_values import SecretValues

    asked = replace(spec or ClusterSpec(), **fields)
    asked.check()
    return build_plan(SecretValues().conceal_spec(asked), site or Site.assumed(asked))


@asynccontextmanager
async def cluster(
    spec: ClusterSpec | None = None,
    /,
    *,
    keep: bool = False,
    observer: Observer | None = None,
    timeout: float = 60.0,
    login: Login | str | None = None,
    certificates: Certificates | None = None,
    compare: Collection[str] | None = None,
    from_: Source | Sequence[Source] = (),
    from_login: Credentials | str | None = None,
    **fields: Unpack[SpecFields],
) -> AsyncIterator[Cluster]:
    """Create a cluster for an ``async with`` block, prove that it works, and delete it at the end of the block.

    Without `spec` the cluster has 6 nodes, 1 replica for each primary, a random name and free ports. It is also deleted
    after an exception or a cancellation. If a cluster of this name existed before, the block uses it, and it stays.

    Args:
        spec: the requested cluster. `fields` replace single values in it.
        keep: leave the cluster running at the end.
        observer: called with every event.
        timeout: seconds until the cluster must be ready.
        login: a password that protects the cluster, or a `Login`. The specification names the `user` that it is for.
        certificates: the certificates to use if the specification asks for `tls`. None creates them.
        compare: the fields in which an existing cluster must be the same. None compares all fields of `spec`, or
            without `spec` the given `fields`.
        from_: the data of a new cluster; see `Cluster.load`. `Cluster.reset` restores it.
        from_login: the password of servers among `from_`, or `Credentials`.

    Raises:
        BootstrapError: see `create`.
    """
    made = await _create(
        embedded_spec(spec, fields),
        observer,
        login,
        timeout=timeout,
        owner=None if keep else os.getpid(),
        certificates=certificates,
        given=_compared(spec, fields, compare),
        sources=sources_of(from_, from_login),
    )
    try:
        yield Cluster(made.deployment, made)
    finally:
        if made.made and not keep:
            from valkey_bootstrap.operations.lifecycle.delete import delete_temporary

            await run_shielded(lambda: delete_temporary(made.deployment))


def _compared(spec: ClusterSpec | None, fields: SpecFields, compare: Collection[str] | None) -> frozenset[str] | None:
    """Return the fields in which an existing cluster must be the same, None for all."""
    if compare is None:
        return frozenset(fields) if spec is None else None
    if set(compare) - SPEC_FLAGS.keys():
        hint = "give a list of field names, such as ['nodes', 'replicas']"
        raise UsageError(f"compare={compare!r} does not name fields of ClusterSpec", hint=hint)
    return frozenset(compare)


async def create(
    spec: ClusterSpec | None = None,
    /,
    *,
    observer: Observer | None = None,
    timeout: float = 60.0,
    retain: bool = False,
    login: Login | str | None = None,
    certificates: Certificates | None = None,
    compare: Collection[str] | None = None,
    from_: Source | Sequence[Source] = (),
    from_login: Credentials | str | None = None,
    **fields: Unpack[SpecFields],
) -> Cluster:
    """Create a cluster that keeps running when this process ends, and prove that it works.

    If a cluster of this name exists already, it is completed, started or verified instead. Without a name, each call
    creates another cluster, which stays until you delete it.

    Args:
        spec: the requested cluster. `fields` replace single values in it.
        observer: called with every event.
        timeout: seconds until the cluster must be ready.
        retain: keep the servers of a new cluster if this call fails or is cancelled. By default they are deleted.
        login: a password that protects the cluster, or a `Login`. The specification names the `user` that it is for.
        certificates: the certificates to use if the specification asks for `tls`. None creates them.
        compare: the fields in which an existing cluster must be the same. None compares all fields of `spec`, or
            without `spec` the given `fields`.
        from_: the data of a new cluster; see `Cluster.load`. `Cluster.reset` restores it.
        from_login: the password of servers among `from_`, or `Credentials`.

    Raises:
        SpecError: the specification has problems.
        RuntimeUnavailable: servers cannot be started here.
        Conflict: a cluster of this name exists with another specification, another command is working on it, or a port
            or another resource that the cluster needs is in use.
        NodeFailed: a server died or refused a command.
        NotConverged: the cluster was not ready in time.
    """
    made = await _create(
        embedded_spec(spec, fields),
        observer,
        login,
        timeout=timeout,
        retain=retain,
        certificates=certificates,
        given=_compared(spec, fields, compare),
        sources=sources_of(from_, from_login),
    )
    return Cluster(made.deployment, made)


@takes_old_login
async def form(
    *servers: str,
    replicas: int | None = None,
    shards: Sequence[Sequence[str]] = (),
    wait: bool = False,
    login: Credentials | str | None = None,
    observer: Observer | None = None,
    timeout: float = 60.0,
) -> Cluster:
    """Form a cluster of external servers, which run already, and prove that it works.

    Args:
        servers: ``host:port``, or ``host:port@machine/zone`` to declare a failure domain.
        replicas: replicas of each primary. None takes 1 from 6 servers on, otherwise 0.
        shards: instead of `servers` and `replicas`, the servers of each shard, the primary first. If some of them are a
            cluster already, the empty ones join it. New shards get their slots by `Cluster.rebalance`.
        wait: wait for servers that do not run yet, or whose names do not resolve yet.
        login: the servers' password, or `Credentials` with a user or for TLS.
        observer: called with every event.
        timeout: seconds until the cluster must be ready.

    Raises:
        BootstrapError: see `operations.lifecycle.form_external.form`.
    """
    from valkey_bootstrap.operations.lifecycle.form_external import form as run
    from valkey_bootstrap.operations.lookup.server_addresses import parse_servers

    targets = parse_servers(servers, shards, replicas)
    made = await run(targets, replicas, access_with(login), observer=observer, timeout=timeout, wait=wait)
    return Cluster(made.deployment, made)


@takes_old_login
async def attach(
    *where: str,
    login: Credentials | str | None = None,
    runtime: RuntimeKind = "auto",
    state_root: str | None = None,
) -> Cluster:
    """Return the handle of an existing cluster.

    A managed cluster needs no `login` on the machine where this user created it.

    Args:
        where: the name of a managed cluster, or addresses (``host:port``) of some nodes of any cluster. It can be left
            out if there is only one managed cluster.
        login: the servers' password, or `Credentials` with a user or for TLS.
        runtime: where to look for a managed cluster: ``docker``, ``process``, or ``auto`` for both.
        state_root: the folder where clusters of local processes are kept.

    Raises:
        UsageError: there is no such cluster, or more than one.
        NodeFailed: no server answered at the given addresses.
        RuntimeUnavailable: a runtime that may have the cluster cannot be asked.
    """
    from valkey_bootstrap.operations.lookup.cluster_query import ClusterQuery, is_address
    from valkey_bootstrap.operations.lookup.find import find_any, open_found
    from valkey_bootstrap.operations.nodes.port_conflicts import find_taken_host_ports

    if len(where) > 1 and not all(map(is_address, where)):
        raise UsageError("give one name, or the addresses of some nodes", code="bad-address")
    # The handle may be used to delete data.
    found = await find_any(ClusterQuery(where), runtime, state_root=state_root, stopped=False)
    deployment = await open_found(found, access_with(login))
    handle = Cluster(deployment)
    handle._has_taken_ports = bool(await find_taken_host_ports(deployment))  # noqa: SLF001 - part of making it
    return handle


async def clusters(*, runtime: RuntimeKind = "auto", state_root: str | None = None) -> Sequence[Record]:
    """Return the records of all managed clusters, running and stopped, sorted by name. Unreadable ones are left out.

    Args:
        runtime: where to look: ``docker``, ``process``, or ``auto`` for both. With ``auto``, the clusters of an engine
            that cannot be asked are missing in the result.
        state_root: the folder where clusters of local processes are kept.
    """
    found = (await list_clusters(runtime, state_root=state_root)).found
    return [with_listed_nodes(each.record) for each in found if not each.record.error]


async def delete(name: str, *, runtime: RuntimeKind = "auto", state_root: str | None = None) -> bool:
    """Delete a managed cluster, even if its creation was interrupted, and return whether there was one.

    Raises:
        Conflict: another command is working on the cluster.
        NodeFailed: a part of the cluster could not be removed.
        UsageError: both a cluster of containers and one of local processes have this name. `runtime` chooses one.
        RuntimeUnavailable: an engine that may have the cluster cannot be asked.
    """
    from valkey_bootstrap.operations.lifecycle.delete import delete_named

    return await delete_named(name, await list_clusters(runtime, state_root=state_root, name=name))


def embedded_spec(spec: ClusterSpec | None, fields: SpecFields | Mapping[str, Any]) -> ClusterSpec:
    """Return a specification with `fields` replaced. Without `spec`, it has a random name and free ports.

    So several programs that each create a cluster can run at the same time.
    """
    if spec is None:
        # The name ends with a letter, since node names get a hyphen after a digit (`node_name`).
        spec = ClusterSpec(name=f"vb-{os.urandom(4).hex()}x", base_port="auto")
    return replace(spec, **fields)


def access_with(login: Credentials | str | None = None) -> Access:
    """Return how this process connects to nodes."""
    from valkey_bootstrap.reconcile.client import connector

    if isinstance(login, Credentials):
        return Access(connector, login)
    return Access(connector, Credentials(login))


def sources_of(given: Source | Sequence[Source], login: Credentials | str | None = None) -> Sources | None:
    """Return one or several sources of data, None for none. Nothing is read yet."""
    if not given:
        return None
    from valkey_bootstrap.operations.transfer.sources import Sources

    places = [given] if isinstance(given, str | os.PathLike) else given
    return Sources([os.fspath(place) for place in places], access_with(login))


def _refs(given: str | int | Sequence[str | int]) -> tuple[str | int, ...]:
    """Return one or several nodes as a tuple. A string is the name of one node, not a sequence of letters."""
    return (given,) if isinstance(given, str | int) else tuple(given)


def _exact(number: float, code: str) -> Fraction:
    """Return the number exactly as it is written: 0.1 gives a tenth, not the nearest binary fraction."""
    from fractions import Fraction

    try:
        return Fraction(str(number))
    except ValueError as error:
        raise UsageError(f"{number} is not a finite number", code=code, hint="such as 1 or 0.5") from error


async def _create(
    spec: ClusterSpec, observer: Observer | None, login: Login | str | None, **options: Any
) -> CreateResult:
    from valkey_bootstrap.operations.lifecycle.create import CreateOptions
    from valkey_bootstrap.operations.lifecycle.create import create as run

    if not isinstance(login, Login):
        login = Login(login)
    how = CreateOptions(login=login, **options)
    return await run(spec, access_with(), observer=observer, options=how)
