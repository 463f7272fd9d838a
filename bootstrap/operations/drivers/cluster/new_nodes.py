"""Copies the function libraries and users of a cluster to new nodes, because gossip does not spread them."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.users import Users, acl_sync_commands, representative_node
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, as_map, responding_servers
from valkey_bootstrap.reconcile.users import read_node_users, sync_users
from valkey_bootstrap.text import listing


async def copy_users(clients: Clients, reporter: Reporter, *, managed: bool) -> None:
    """Copy the users that most members have to the new nodes. Raises `NodeFailed` if a server refuses.

    Passwords are copied as hashes. An external server keeps its other users, since other applications may need them.
    """
    nodes = responding_servers(await clients.poll_with_retries())
    new_nodes = [name for name, view in nodes.items() if view.blank]
    wanted = await read_cluster_users(clients, nodes) if new_nodes else None
    if wanted is None:
        return
    for name in new_nodes:
        with _explaining_refusal(name):
            if managed:
                await sync_users(clients.only([name]), wanted)
            else:
                await _add_users(name, clients, wanted, reporter)


async def read_cluster_users(clients: Clients, nodes: Mapping[str, NodeView]) -> Users | None:
    """Return the users that most members have, or None if no node has slots. Raises `NodeFailed` if all refuse."""
    owners = [name for name, view in nodes.items() if view.slots]
    if not owners:
        return None
    # Primaries come first so that they break ties: theirs are the users that clients use.
    members = dict.fromkeys([*owners, *(name for name, view in nodes.items() if not view.blank)])
    users, errors = await run_per_node(members, partial(read_node_users, clients=clients))
    if not users:
        with _explaining_refusal("new nodes"):
            raise errors[owners[0]]
    return users[representative_node(users)]


@contextmanager
def _explaining_refusal(target: str) -> Iterator[None]:
    try:
        yield
    except NodeFailed as error:
        if error.code != "refused":
            raise
        message = f"the cluster's users cannot be copied to {target}: {error.message}"
        raise NodeFailed(message, code="refused", hint=error.cli_hint, nodes=error.nodes) from error


async def _add_users(name: str, clients: Clients, wanted: Users, reporter: Reporter) -> None:
    current = await read_node_users(name, clients)
    commands = list(acl_sync_commands(current, {**current, **wanted}))
    if commands:
        # Otherwise a server with an ACL file would lose these users at its next start. Other servers refuse ACL SAVE.
        save = ("ACL", "SAVE")
        await clients.run_checked({name: [*commands, save]}, optional=[save])
    extra = sorted(current.keys() - wanted.keys())
    if extra:
        reporter.warn(
            f"{name} still has users that the cluster lacks: {listing(extra)}; delete them with `ACL DELUSER`"
        )


async def copy_functions(clients: Clients, views: Views, targets: Collection[str]) -> None:
    """Load the cluster's function libraries on primaries that are receiving their first slots.

    These primaries are new, or were replicas: ``CLUSTER RESET`` deletes all data of a replica. Their own replicas are
    in sync by now. Otherwise a primary with `min-replicas-to-write` would refuse the libraries.
    """
    nodes = responding_servers(views)
    owners = [name for name, view in nodes.items() if view.slots]
    empty_nodes = [name for name in targets if name in nodes and not (nodes[name].slots or nodes[name].functions)]
    if not owners or not empty_nodes:
        return
    source = max(owners, key=lambda name: len(nodes[name].functions))
    (libraries,) = await clients.read(source, ("FUNCTION", "LIST", "WITHCODE"))
    if isinstance(libraries, ServerError):
        raise NodeFailed(f"cannot copy the cluster's functions to the new nodes: {libraries}", code="refused")
    loads = [("FUNCTION", "LOAD", "REPLACE", str(as_map(library)["library_code"])) for library in libraries]
    # A replica counts towards `min-replicas-to-write` only once it has acknowledged its data.
    await clients.acknowledge(views)
    await clients.run_checked(dict.fromkeys(empty_nodes, loads))
