"""Lists the commands that Sentinels send to servers, and checks whether their user may run them on a server."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.rules.commands import Command

HELLO_CHANNEL = "__sentinel__:hello"

DROP_CLIENTS: tuple[Command, ...] = (("CLIENT", "KILL", "TYPE", "normal"), ("CLIENT", "KILL", "TYPE", "pubsub"))
"""Forces the clients of a demoted primary to reconnect, which makes them query the Sentinels again."""


SENTINEL_COMMANDS: tuple[Command, ...] = (
    ("PING",), ("INFO",), ("SUBSCRIBE", HELLO_CHANNEL), ("PUBLISH", HELLO_CHANNEL, "text"),
    # A failover sends these in one transaction, which a single refusal aborts. Valkey 9.1 still sends `SLAVEOF`.
    ("MULTI",), ("SLAVEOF", "NO", "ONE"), ("CONFIG", "REWRITE"), *DROP_CLIENTS, ("EXEC",),
)  # fmt: skip
"""Examples of the commands that Sentinels send to servers. They are only checked, with `ACL DRYRUN`."""

MANAGED_SENTINEL_COMMANDS: tuple[Command, ...] = (*SENTINEL_COMMANDS, ("REPLICAOF", "NO", "ONE"))
"""Managed Sentinels share their user with this tool, which also changes roles."""


async def forbidden_commands(
    clients: Clients, server: str, user: str, commands: Sequence[Command]
) -> dict[Command, str] | None:
    """Return the commands that a user may not run, each with the server's reason, or None if the check fails."""
    replies = await clients.run(server, *(("ACL", "DRYRUN", user, *command) for command in commands))
    # A denial is a string reply. An error means an unknown command, or that this connection may not run the check.
    results = {command: reply for command, reply in zip(commands, replies, strict=True) if isinstance(reply, str)}
    if not results:
        return None
    return {command: reply for command, reply in results.items() if reply != "OK"}
