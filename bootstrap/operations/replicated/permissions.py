"""Checks that the user with which Sentinels log in may do what they need. Otherwise they only report a lost link."""

from __future__ import annotations

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.users import ALL_PERMISSIONS
from valkey_bootstrap.reconcile.sentinel_commands import MANAGED_SENTINEL_COMMANDS, forbidden_commands


async def refuse_missing_permissions(ctx: ManagedContext, server: str) -> None:
    """Raise `UsageError` if a server would refuse commands of the Sentinels."""
    user = ctx.plan.spec.user or DEFAULT_USER
    refused = await forbidden_commands(ctx.all_clients, server, user, MANAGED_SENTINEL_COMMANDS)
    if refused:
        commands = listing(list(dict.fromkeys(command[0] for command in refused)))
        raise UsageError(
            f"the Sentinels could not work: on {server}, their user {user} may not run {commands}",
            code="locks-out",
            hint=f"give it `{' '.join(ALL_PERMISSIONS)}` in the file of --acl-file",
        )
