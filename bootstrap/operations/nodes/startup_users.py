"""Gives starting servers users with which they load their whole AOF. See `checks_acl_on_replay`.

A restricted default user gets all permissions until the AOF is loaded. Meanwhile it is disabled, unless it is the admin
user. A disabled user in the same ACL file holds its real rules, so that the next start restores them after a kill.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.data_files import read_files
from valkey_bootstrap.operations.observe.polling import ignore_progress, still_loading
from valkey_bootstrap.operations.security.acl_file import render_acl_file, users_at_start
from valkey_bootstrap.operations.security.protection import write_configuration
from valkey_bootstrap.planning.server_config import ACL_FILE, aof_enabled
from valkey_bootstrap.planning.server_versions import checks_acl_on_replay
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.users import DISABLED_RULES, AclRules, Users, acl_sync_commands, with_replay_rules

_HOLDER = "valkey-bootstrap:default"


@asynccontextmanager
async def startup_users(ctx: ManagedContext, names: Collection[str]) -> AsyncIterator[None]:
    """Change the ACL files of the named servers that a block starts, and restore the default user afterwards."""
    cluster = ctx.deployment
    if ctx.is_first_start or ACL_FILE not in (await ctx.load_secrets()).files:
        yield
        return
    for name, stored in (await _read_users(ctx, set(names) - ctx.running)).items():
        servers = (ctx.plan.server, cluster.record.programs.get(name) or ctx.plan.server)
        is_checked = aof_enabled(ctx.plan.spec.settings) and any(map(checks_acl_on_replay, servers))
        users = choose_startup_users(stored, cluster.spec.user or DEFAULT_USER, is_checked=is_checked)
        if users != stored:
            await cluster.runtime.put(cluster.name, name, {ACL_FILE: render_acl_file(users)})
            ctx.secrets = None  # they include the users in the nodes' files
    await ctx.load_secrets()
    try:
        yield
    except BootstrapError:
        with suppress(BootstrapError):  # the block's own error says more
            await _restore_default(ctx, names)
        raise
    await _restore_default(ctx, names)


def choose_startup_users(stored: Users, admin: str, *, is_checked: bool) -> dict[str, AclRules]:
    """Return the users with which a server starts. `is_checked` is whether it checks permissions during a replay."""
    users = dict(with_replay_rules(stored))
    # No server starts if a user has a role that the file lacks.
    users = {role: AclRules(()) for rules in users.values() for role in rules.roles} | users
    default = users[DEFAULT_USER]
    if is_checked and not default.allows_all_writes:
        users[_HOLDER] = AclRules((*default.tokens, "off"))
        users[DEFAULT_USER] = default.with_permissions_of(DISABLED_RULES) if admin == DEFAULT_USER else DISABLED_RULES
    return users


async def _restore_default(ctx: ManagedContext, names: Collection[str]) -> None:
    """Read the files again, since a server without one has got that of another."""

    async def restore(name: str) -> None:
        users = dict(by_node[name])
        users[DEFAULT_USER] = AclRules(users.pop(_HOLDER).tokens[:-1])
        await ctx.wait_until([name], still_loading, ignore_progress)
        await ctx.clients.run_checked({name: list(acl_sync_commands(by_node[name], users))})
        await ctx.deployment.runtime.put(ctx.deployment.name, name, {ACL_FILE: render_acl_file(users)})

    by_node = await _read_users(ctx, ctx.running.intersection(names))
    restored, errors = await run_per_node([name for name in by_node if _HOLDER in by_node[name]], restore)
    if restored:
        await write_configuration(ctx.plan, ctx.deployment, ctx.clients.only(restored))
        ctx.secrets = None
    for error in errors.values():
        raise error


async def _read_users(ctx: ManagedContext, names: set[str]) -> dict[str, Users]:
    cluster = ctx.deployment
    files = await read_files(cluster.runtime, cluster.name, names.intersection(cluster.addresses), ACL_FILE)
    return {name: users_at_start(content) for name, content in files.items() if content}
