"""Checks that the user with which Sentinels log in may do what they need. Otherwise they only report a lost link."""

from __future__ import annotations

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.replicated.roles import DROP_CLIENTS
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.users import ALL_PERMISSIONS

_HELLO = "__sentinel__:hello"

SENTINEL_COMMANDS: tuple[Command, ...] = (
    ("PING",), ("INFO",), ("SUBSCRIBE", _HELLO), ("PUBLISH", _HELLO, "text"),
    # A failover sends these in one transaction.
    ("MULTI",), ("REPLICAOF", "NO", "ONE"), ("SLAVEOF", "NO", "ONE"), ("CONFIG", "REWRITE"), *DROP_CLIENTS, ("EXEC",),
)  # fmt: skip
"""Examples of the commands that Sentinels send to servers. They are only checked, with `ACL DRYRUN`."""


async def refuse_missing_permissions(ctx: ManagedContext, server: str) -> None:
    """Raise `UsageError` if a server would refuse commands of the Sentinels."""
    user = ctx.plan.spec.user or DEFAULT_USER
    replies = await ctx.all_clients.run(server, *(("ACL", "DRYRUN", user, *command) for command in SENTINEL_COMMANDS))
    # A refusal is a text. An error only says that the user may not ask.
    refused = [
        command[0]
        for command, reply in zip(SENTINEL_COMMANDS, replies, strict=True)
        if isinstance(reply, str) and reply != "OK"
    ]
    if refused:
        commands = listing(list(dict.fromkeys(refused)))
        raise UsageError(
            f"the Sentinels could not work: on {server}, their user {user} may not run {commands}",
            code="locks-out",
            hint=f"give it `{' '.join(ALL_PERMISSIONS)}` in the file of --acl-file",
        )
