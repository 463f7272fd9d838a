"""Queries nodes for the details that a `NodeView` lacks: the full INFO, selected settings and cluster bus links."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.evidence import AuthFailure, NodeDetails
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.script_bug import SCRIPT_PROBE, may_have_script_bug, shows_script_bug
from valkey_bootstrap.reconcile.rules.temporary_settings import DEFAULTS
from valkey_bootstrap.reconcile.rules.users import hash_password
from valkey_bootstrap.reconcile.rules.views import Views, as_map, as_string_map, parse_info

SETTINGS = (
    "aclfile", "bind", "masteruser", "port", "tls-cluster", "tls-port", "tls-replication",
    "cluster-announce-bus-port", "cluster-announce-hostname", "cluster-announce-ip", "cluster-announce-port",
    "cluster-announce-tls-port",
    "cluster-blacklist-ttl", "cluster-replica-no-failover", "cluster-require-full-coverage",
    *DEFAULTS,
    "client-output-buffer-limit", "repl-diskless-sync", "repl-ping-replica-period", "repl-timeout",
    "replica-announce-ip", "replica-announce-port", "replica-ignore-maxmemory", "replica-read-only",
    "dir", "logfile", "maxmemory", "min-replicas-to-write",
)  # fmt: skip

_QUERIES: tuple[Command, ...] = (("INFO",), ("CONFIG", "GET", *SETTINGS), ("CLUSTER", "LINKS"))


async def read_node_details(clients: Clients, names: Iterable[str], *, links: bool = False) -> dict[str, NodeDetails]:
    """Query these nodes for their details, including bus links if `links` is set. Unresponsive nodes are omitted."""
    queries = _QUERIES if links else _QUERIES[:-1]
    results, _ = await run_per_node(names, lambda name: clients.run(name, *queries))
    return {name: parse_node_details(replies) for name, replies in results.items()}


async def find_script_refusals(clients: Clients, views: Views) -> dict[str, str]:
    """Return the nodes with the bug in `script_bug.py`, each with its error reply."""
    probed = [name for name, view in views.items() if may_have_script_bug(view)]
    replies, _ = await run_per_node(probed, lambda name: clients.run(name, SCRIPT_PROBE))
    return {name: str(reply) for name, [reply] in sorted(replies.items()) if shows_script_bug(reply)}


async def find_denied_replicas(
    clients: Clients, replicas: Mapping[str, str], details: Mapping[str, NodeDetails]
) -> dict[str, str]:
    """Return the `replicas` (replica -> primary) that lack permission to replicate, each with its user."""
    users = {name: details[name].settings.get("masteruser") or DEFAULT_USER for name in replicas if name in details}

    async def is_denied(replica: str) -> bool:
        # ACL DRYRUN only checks whether the user may run PSYNC. Servers before 7.0 reply with an error.
        (reply,) = await clients.run(replicas[replica], ("ACL", "DRYRUN", users[replica], "PSYNC", "?", "-1"))
        return isinstance(reply, str) and "no permissions" in reply

    results, _ = await run_per_node(users, is_denied)
    return {name: users[name] for name, denied in results.items() if denied}


async def find_auth_failures(clients: Clients, replicas: Mapping[str, str]) -> dict[str, AuthFailure]:
    """Return the `replicas` (replica -> primary) that cannot authenticate to their primary, each with the reason."""

    async def check_replica(replica: str) -> AuthFailure | None:
        (reply,) = await clients.run(replica, ("CONFIG", "GET", "masteruser", "masterauth"))
        settings = as_string_map(reply)
        if "masterauth" not in settings:
            return None
        user = settings.get("masteruser", "")
        (reply,) = await clients.run(replicas[replica], ("ACL", "GETUSER", user or DEFAULT_USER))
        if isinstance(reply, ServerError):
            return None
        return check_replica_credentials(user, settings["masterauth"], reply)

    results, _ = await run_per_node(replicas, check_replica)
    return {name: failure for name, failure in results.items() if failure is not None}


def check_replica_credentials(user: str, password: str, acl_user: Reply) -> AuthFailure | None:
    """Return why a primary rejects a replica's credentials, or None if it accepts them.

    `acl_user` is the primary's reply to ``ACL GETUSER``, which has the SHA-256 hashes of the passwords. `user` is ""
    for the default user.
    """
    rules: Mapping[str, Any] = as_map(acl_user)
    flags = rules.get("flags", ())
    if user and "on" not in flags:
        return "no-user"
    if "nopass" in flags:
        # With `nopass`, the server accepts any password, but rejects AUTH without a username.
        if password and not user:
            return "needless"
        return None
    if hash_password(password) not in rules.get("passwords", ()):
        return "refused"
    return None


def parse_node_details(replies: Sequence[Reply]) -> NodeDetails:
    """Parse a node's replies to `_QUERIES`. The last reply may be missing."""
    refused = {
        " ".join(command[:2]): reply.text
        for command, reply in zip(_QUERIES, replies, strict=False)
        if isinstance(reply, ServerError)
    }
    info, config, *rest = (None if isinstance(reply, ServerError) else reply for reply in replies)
    return NodeDetails(
        info=parse_info(str(info or "")),
        settings=as_string_map(config),
        links=_parse_links(rest[0]) if rest else {},
        refused=refused,
    )


def _parse_links(reply: Any) -> dict[str, set[str]]:
    if not isinstance(reply, list):
        return {}
    links: dict[str, set[str]] = {}
    for link in reply:
        fields = as_string_map(link)
        if "node" in fields:
            links.setdefault(fields["node"], set()).add(fields.get("direction", ""))
    return links
