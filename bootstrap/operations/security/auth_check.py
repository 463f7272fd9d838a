"""Verifies that a cluster requires its password or a client certificate, by connecting without one."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.reserved_settings import CLIENT_AUTH_SETTING
from valkey_bootstrap.planning.server_config import client_auth
from valkey_bootstrap.reconcile.connections.all_nodes import open_clients
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.rules.views import PollFailure, View, Views
from valkey_bootstrap.text import listing


async def find_open_nodes(cluster: Deployment, views: Views) -> tuple[str, ...]:
    """Return the nodes that accept unauthenticated clients, although this tool connects with a password.

    Sentinels count if other machines can reach them, and they allow more than lookups.
    """
    credentials = cluster.access.credentials
    if not credentials.password:
        return ()
    anonymous = cluster.access.with_login(replace(credentials, user=None, password=None))
    addresses = dict(cluster.addresses)
    if isinstance(cluster, ManagedDeployment) and cluster.record.has_open_ports:
        addresses |= cluster.sentinels
    addresses = {name: address for name, address in addresses.items() if _should_probe(cluster, views.get(name))}

    async def is_open(name: str) -> bool:
        if name in cluster.sentinels:
            [users] = await clients.run(name, ("ACL", "USERS"))
            return not isinstance(users, ServerError)
        [reply] = await clients.run(name, ("PING",))
        # A user who may not run PING may still run other commands.
        return not isinstance(reply, ServerError) or reply.text.startswith("NOPERM")

    async with open_clients(anonymous.connect, addresses) as clients:
        # A node that requires authentication causes an error here.
        results, _ = await run_per_node(clients.names, is_open)
    return tuple(name for name in addresses if results.get(name))


def _should_probe(cluster: Deployment, view: View | None) -> bool:
    if view is None:
        return False
    # A server rejects a password if its default user needs none. For external servers, the cause may be a wrong flag.
    return not isinstance(view, PollFailure) or (view.code == "login" and cluster.runtime is not None)


def open_access_message(cluster: Deployment, nodes: Collection[str]) -> str:
    if cluster.sentinels.keys() >= set(nodes):
        return f"anyone can reconfigure {listing(list(nodes), 3)} without a password"
    targets = "every node" if set(nodes) >= cluster.addresses.keys() else listing(list(nodes), 3)
    return f"anyone can connect to {targets} without a password, as the default user"


def require_auth_hint(cluster: Deployment, nodes: Collection[str]) -> str:
    if cluster.sentinels.keys() >= set(nodes):
        selection = " ".join(f"--node {name}" for name in nodes)
        return f"a restart protects Sentinels: `valkey-bootstrap restart {cluster.name} {selection}`"
    if cluster.runtime is not None and not cluster.access.credentials.username:
        return f"restore that user's password: {cluster.command('stop')}, then {cluster.command('start')}"
    disable = cluster.call("ACL", "SETUSER", "default", "off")
    if cluster.runtime is None:
        return f"disable that user: {disable}, and update the servers' files too"
    return f"disable that user: {disable}, then `valkey-bootstrap set {cluster.name} --keep-users`"


def open_warning(cluster: Deployment, nodes: Collection[str]) -> str:
    """Return the warning about these open nodes, or "" if there are none."""
    return f"{open_access_message(cluster, nodes)}; {require_auth_hint(cluster, nodes)}" if nodes else ""


async def warn_if_open(cluster: Deployment, views: Views, reporter: Reporter) -> str:
    """Probe the responding nodes, and warn about open ones. Return the `open_warning`."""
    warning = open_warning(cluster, await find_open_nodes(cluster, views))
    if warning:
        reporter.warn_once(warning)
    return warning


async def check_client_auth(cluster: Deployment) -> NodeFailed | None:
    """Return an error if a node accepts a client without a certificate, although its settings require one."""
    required = isinstance(cluster, ManagedDeployment) and client_auth(cluster.spec.settings) == "yes"
    if not (required and cluster.credentials.certificate):
        return None
    access = cluster.access.with_login(replace(cluster.credentials, certificate="", key=""))
    async with replace(cluster, access=access).all_clients() as clients:
        # In TLS 1.3, a client learns of the rejection only when it reads.
        replies, _ = await run_per_node(clients.names, lambda name: clients.run(name, ("PING",)))
    if not replies:
        return None
    return NodeFailed(
        f"clients can connect to {listing(sorted(replies), 3)} without a certificate",
        code="client-auth-off",
        hint=f"require one again: {cluster.call('CONFIG', 'SET', CLIENT_AUTH_SETTING, 'yes')}",
    )


async def verify_client_auth(cluster: Deployment) -> None:
    error = await check_client_auth(cluster)
    if error is not None:
        raise error
