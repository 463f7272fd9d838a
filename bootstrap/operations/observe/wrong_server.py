"""Detects a command of `run` that has ignored its cluster, and used the server on the default port instead."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.addressing import LOOPBACK, Address
from valkey_bootstrap.planning.ports import DEFAULT_BASE_PORT
from valkey_bootstrap.reconcile.connections import own_traffic
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.client_activity import (
    SAMPLE_COMMANDS,
    Activity,
    activity_between,
    has_new_client,
    is_unused,
    parse_activity,
)
from valkey_bootstrap.text import listing

_SAMPLE_SECONDS = 0.2 if sys.platform == "win32" else 1.0
"""The port may be a tunnel to a distant server. Windows takes seconds to refuse a connection, so every `run` waits."""


@asynccontextmanager
async def detect_wrong_server(cluster: Deployment) -> AsyncIterator[None]:
    """Raise `NodeFailed` if no client reaches the cluster during the block, while a new one uses the default port.

    The connections of this package, as for `reset`, do not count as clients of the cluster.
    """
    has_default_port = any(node.addresses.host.port == DEFAULT_BASE_PORT for node in cluster.nodes)
    other_before = None if has_default_port else await _sample_default_port(cluster)
    if other_before is None:
        yield
        return
    # The mark of the first sample's connection follows that sample, and so stands for the second one's connection.
    cluster = replace(cluster, access=replace(cluster.access, marks=own_traffic.FOR_MONITOR))
    async with cluster.clients() as clients:
        with clients.without_peer_verification():  # the readiness check has just reached these servers
            nodes_before = await _sample_nodes(clients)

    yield

    other = activity_between(other_before, await _sample_default_port(cluster))
    if other is None or not has_new_client(other):
        return
    async with cluster.clients() as clients:
        nodes_after = await _sample_nodes(clients)
        nodes = {name: activity_between(nodes_before.get(name), nodes_after.get(name)) for name in clients.names}
        if not is_unused(nodes, own_traffic.COUNTED_COMMAND_NAME):
            return
        key_commands = other.calls.keys() & await _fetch_key_commands(clients)
    if key_commands:
        raise NodeFailed(
            f"the command never connected to its {cluster.discovery.noun}, but a new client used keys on"
            f" localhost:{DEFAULT_BASE_PORT} ({listing(sorted(map(str.upper, key_commands)), 3)})",
            code="wrong-server",
            hint="name the environment variable that it reads with --url-env, or `url_env` in the configuration file;"
            f" if its address is fixed, stop that server and pass --port {DEFAULT_BASE_PORT}",
        )


async def _sample_default_port(cluster: Deployment) -> Activity | None:
    """Return None if no server answers there. It is not ours, so it gets no credentials, and only `INFO`."""
    connect = cluster.access.connector(Credentials())
    try:
        async with aclosing(await connect(Address(LOOPBACK, DEFAULT_BASE_PORT))) as client:
            replies = await client.run_raw(*SAMPLE_COMMANDS, within=_SAMPLE_SECONDS)
    except Unreachable:
        return None
    return parse_activity(b"".join(reply for reply in replies if isinstance(reply, bytes)).decode(errors="replace"))


async def _sample_nodes(clients: Clients) -> dict[str, Activity | None]:
    replies, _ = await run_per_node(clients.names, lambda name: clients.read(name, *SAMPLE_COMMANDS))
    return {name: parse_activity("".join(map(str, sections))) for name, sections in replies.items()}


async def _fetch_key_commands(clients: Clients) -> set[str]:
    """Return the commands that read or write keys, as `INFO commandstats` names them."""
    categories = await clients.run(clients.names[0], ("ACL", "CAT", "read"), ("ACL", "CAT", "write"))
    return {command for commands in categories if isinstance(commands, list) for command in commands}
