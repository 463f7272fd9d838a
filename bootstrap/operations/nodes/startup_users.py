"""Gives starting servers users with which they load their whole AOF. See `checks_acl_on_replay`.

A restricted default user gets all permissions until the AOF is loaded. Meanwhile it is disabled, unless it is the admin
user. The admin user gets them too, so that it may undo this. Disabled users in the same ACL file hold the real
permissions, so that the next start restores them after a kill.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from functools import partial

from valkey_bootstrap.concurrency import run_per_node, run_shielded
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.nodes.data_files import read_files
from valkey_bootstrap.operations.observe.polling import ignore_progress, still_loading
from valkey_bootstrap.operations.security.acl_file import render_acl_file, users_at_start
from valkey_bootstrap.operations.security.protection import write_configuration
from valkey_bootstrap.planning.server_config import ACL_FILE, aof_enabled
from valkey_bootstrap.planning.server_versions import checks_acl_on_replay
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.users import (
    DISABLED_RULES,
    HOLDER_PREFIX,
    AclRules,
    Users,
    acl_sync_commands,
    with_replay_rules,
)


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
    except BaseException:
        with suppress(BootstrapError):  # the block's own error says more
            await run_shielded(partial(_restore_users, ctx, names, can_wait=False))
        raise
    await _restore_users(ctx, names, can_wait=True)


def choose_startup_users(stored: Users, admin: str, *, is_checked: bool) -> dict[str, AclRules]:
    """Return the users with which a server starts. `is_checked` is whether it checks permissions during a replay."""
    users = dict(with_replay_rules(stored))
    # No server starts if a user has a role that the file lacks.
    users = {role: AclRules(()) for rules in users.values() for role in rules.roles} | users
    if is_checked and not users[DEFAULT_USER].allows_all_writes:
        for name in sorted(users.keys() & {DEFAULT_USER, admin}):
            if not users[name].allows_all_writes:
                users[HOLDER_PREFIX + name] = AclRules(users[name].permissions)
                users[name] = users[name].with_permissions_of(DISABLED_RULES).switched(on=name == admin)
    return users


def without_startup_rules(stored: Users) -> dict[str, AclRules]:
    """Undo the temporary changes of `choose_startup_users`."""
    users = {name: rules for name, rules in stored.items() if not name.startswith(HOLDER_PREFIX)}
    for name, rules in users.items():
        if HOLDER_PREFIX + name in stored:
            users[name] = rules.with_permissions_of(stored[HOLDER_PREFIX + name]).switched(on=True)
    return users


async def _restore_users(ctx: ManagedContext, names: Collection[str], *, can_wait: bool) -> None:
    """Restore the users of running servers that have loaded their data, and stop the others."""
    cluster = ctx.deployment
    admin = cluster.spec.user or DEFAULT_USER
    # The files are read again, since a server without one has got that of another.
    by_node = await _read_users(ctx, ctx.running.intersection(names))

    async def restore(name: str) -> None:
        users = without_startup_rules(by_node[name])
        if can_wait:
            await ctx.wait_until([name], still_loading, ignore_progress)
        await ctx.clients.run_checked({name: [("PING",)]})  # a server rejects this while it is loading
        with_admin = {**users, admin: by_node[name][admin]}
        commands = [*acl_sync_commands(by_node[name], with_admin), *acl_sync_commands(with_admin, users)]
        await ctx.clients.run_checked({name: commands})
        await cluster.runtime.put(cluster.name, name, {ACL_FILE: render_acl_file(users)})

    temporary = [name for name, users in by_node.items() if HOLDER_PREFIX + DEFAULT_USER in users]
    restored, errors = await run_per_node(temporary, restore)
    await run_per_node(errors, lambda name: cluster.runtime.control(cluster.name, name, "stop"))
    ctx.running.difference_update(errors)
    if restored:
        await write_configuration(ctx.plan, cluster, ctx.clients.only(restored))
        ctx.secrets = None
    if errors:
        raise next(iter(errors.values()))


async def _read_users(ctx: ManagedContext, names: set[str]) -> dict[str, Users]:
    cluster = ctx.deployment
    files = await read_files(cluster.runtime, cluster.name, names.intersection(cluster.addresses), ACL_FILE)
    return {name: users_at_start(content) for name, content in files.items() if content}
