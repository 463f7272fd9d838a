"""Permanently sets the users of a managed cluster, from an ACL file or from its running nodes.

Running servers are updated with `ACL SETUSER`, so none restarts. Each node also gets an ACL file for its next start.
Every node accepts the recorded credentials at all times, so a killed command can be rerun.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import partial

from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import Conflict, SpecError, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext, begin_operation
from valkey_bootstrap.operations.drivers.dispatch import converge, driver_for
from valkey_bootstrap.operations.drivers.temporary_start import temporarily_started, trial_server
from valkey_bootstrap.operations.lookup.find import find_node
from valkey_bootstrap.operations.maintain.configure import warn_if_served
from valkey_bootstrap.operations.maintain.lockout import needed_commands, refuse_lockout
from valkey_bootstrap.operations.nodes.unsaved_users import (
    LOST_USERS_FILE,
    NodeUsers,
    compare_users,
    kind_of_change,
    restoring_advice,
    warn_of_replaced_users,
)
from valkey_bootstrap.operations.observe.status import require_answers
from valkey_bootstrap.operations.security.acl_file import bad_line, file_with, line_numbers, missing_users, named_users
from valkey_bootstrap.operations.security.auth_check import warn_if_open
from valkey_bootstrap.operations.security.protection import (
    Login,
    given_acl_mark,
    with_stored_login,
    with_user,
    write_configuration,
)
from valkey_bootstrap.operations.state.preview import Preview, PreviewStep
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.configuration import ACL_FILE, CONFIG_FILE
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, managed
from valkey_bootstrap.reconcile.rules.users import AclRules, Users, disputed_names, typical_node
from valkey_bootstrap.reconcile.users import give_users, try_rules


def _own(deployment: Deployment) -> ManagedDeployment:
    hint = "change their ACL files; until they restart, `valkey-bootstrap call ACL SETUSER` is enough"
    return managed(deployment, "keep their users", hint=hint)


async def set_users(
    deployment: Deployment,
    acl: str,
    user: str | None,
    reporter: Reporter,
    *,
    timeout: float,
    preview: Preview | None = None,
) -> ManagedDeployment:
    """Replace a cluster's users with those of an ACL file. This tool and the replicas then authenticate as `user`."""
    own = _own(deployment)
    with_user(own.spec, Login(acl=acl))
    line_numbers(acl)
    async with begin_operation(
        own, Intent("set --acl-file"), reporter, timeout=timeout, dry_run=preview is not None
    ) as ctx:
        _check_new_user(ctx.deployment, user)
        await warn_if_served(ctx.deployment, reporter)
        await ctx.load_plan()
        # Only a server can validate ACL rules.
        needed = [] if ctx.deployment.running_servers else [await trial_server(ctx)]
        if needed and ctx.dry_run:
            message = f'no server of "{own.name}" runs, and only a server can check the users'
            raise Conflict(message, code="not-running", hint=f"start them first: {own.command('start')}")
        async with temporarily_started(ctx, needed):
            if needed:
                await ctx.switch_to(await ctx.deployment.refreshed())
            await _replace_users(ctx, acl, user or ctx.deployment.spec.user or DEFAULT_USER, preview)
        return await with_stored_login(await ctx.deployment.refreshed())


def _user_steps(old: Users, new: Users) -> tuple[PreviewStep, ...]:
    users = NodeUsers(present=new, saved=old, written=old)
    return tuple(PreviewStep(name, f"is {kind_of_change(users, name)}") for name in users.changed)


def _check_new_user(cluster: ManagedDeployment, user: str | None) -> None:
    if user is None:
        return
    problems = [each for each in replace(cluster.spec, user=user).problems() if each.field == "user"]
    if problems:
        raise SpecError(problems)
    if cluster.spec.user is None and user != DEFAULT_USER:
        raise UsageError(
            f'the user {user} needs a password, but "{cluster.name}" has none',
            code="password-missing",
            hint=f"first give it one: `valkey-bootstrap set {cluster.name} --password-file FILE`",
        )


async def _replace_users(ctx: ManagedContext, acl: str, user: str, preview: Preview | None) -> None:
    cluster = ctx.deployment
    plan = ctx.plan
    running = ctx.clients.only(cluster.record.running)

    # 1. Check everything.
    await _check_nodes(ctx)
    compared = {name: await compare_users(cluster, name, running) for name in running.names}
    before = compared[running.names[0]]
    old_user = cluster.spec.user or DEFAULT_USER
    written, wanted = await _users_of_file(cluster, running, before, acl, user)
    if preview is not None:
        preview.steps += _user_steps(before.present, wanted)
        return
    await cluster.runtime.store_secrets(cluster.name, {LOST_USERS_FILE: b""})
    await warn_of_replaced_users(cluster, compared, wanted, ctx.reporter)

    total = plural(len(cluster.addresses), "node")
    with ctx.reporter.phase("users", "Setting the users", f"Set {plural(len(wanted), 'user')} on {total}"):
        # 2. If the cluster's own user changes, keep the old one valid until the new one is recorded.
        if user != old_user:
            await give_users(running, {**wanted, old_user: before.present[old_user]})
            await store_users(cluster, plan, running, {**written, old_user: before.to_store[old_user]})
            plan = await ctx.plan_with(user=user)
            await cluster.runtime.amend(plan)
            cluster = await with_stored_login(await cluster.refreshed())
            await ctx.switch_to(cluster)

        # 3. Apply the users to all nodes.
        async with cluster.clients() as clients:
            running = clients.only(cluster.record.running)
            await _let_replicas_log_in(cluster, running)
            await give_users(running, wanted)
            await store_users(cluster, plan, running, written)
            await cluster.runtime.store_secrets(cluster.name, given_acl_mark(acl))
    ctx = ctx.with_plan(plan)
    await driver_for(cluster).update_credentials(ctx)
    await _prove_login(ctx, switched=user != old_user)


async def _users_of_file(
    cluster: ManagedDeployment, running: Clients, before: NodeUsers, acl: str, user: str
) -> tuple[Users, Users]:
    """Return the users that result from an ACL file, both as written and as servers list them."""
    old_user = cluster.spec.user or DEFAULT_USER
    written = named_users(acl) | missing_users(acl, user, before.to_store[old_user])
    return written, await _tried_users(cluster, running, written, line_numbers(acl), user, before.present[old_user])


async def _check_nodes(ctx: ManagedContext) -> None:
    """Raise an error if any node cannot be updated, because it would come back with its old users."""
    cluster = ctx.deployment
    await require_answers(cluster, ctx.clients.only(ctx.running))
    await ctx.load_secrets()
    for name in sorted(cluster.record.with_files.intersection(cluster.addresses) - cluster.record.running):
        if not await cluster.runtime.read(cluster.name, name, CONFIG_FILE):
            hint = f"start it first: `valkey-bootstrap start {cluster.name} --node {name}`"
            raise Conflict(f"the files of {name} cannot be changed while it is removed", code="not-running", hint=hint)


async def _tried_users(
    cluster: ManagedDeployment,
    running: Clients,
    written: Users,
    numbers: Mapping[str, int],
    user: str,
    own_rules: AclRules,
) -> Users:
    """Return the users as servers list them. Raises `UsageError`, with the line number, if they are unusable."""
    node = running.names[0]
    trial = await try_rules(node, running, written, {user: needed_commands(cluster)})
    for name, reason in trial.refused.items():
        if name not in numbers:
            raise UsageError(f"{node} refuses to try the users: {reason}", code="bad-acl-file")
        raise bad_line(numbers[name], f"{node} says: {reason}", "correct it; nothing was changed")
    # A cluster may have been created with a user who has fewer permissions.
    if trial.users[user] != own_rules:
        refuse_lockout(cluster, user, trial, f"line {numbers.get(user)} of the ACL file")
    return trial.users


async def _let_replicas_log_in(cluster: ManagedDeployment, running: Clients) -> None:
    if cluster.spec.user is not None:
        name = cluster.access.credentials.username or ""
        await running.run_checked(dict.fromkeys(running.names, (("CONFIG", "SET", "masteruser", name),)))


async def _prove_login(ctx: ManagedContext, *, switched: bool) -> None:
    """Check that all nodes accept new connections from this tool, and warn if any accepts unauthenticated ones."""
    cluster = ctx.deployment
    async with cluster.clients() as clients:
        running = clients.only(cluster.record.running)
        views = await require_answers(cluster, running)
        if switched and running.names == clients.names:
            # Replicas have lost their connections if their old user was deleted.
            await converge(ctx)
    await warn_if_open(cluster, views, ctx.reporter)


async def store_users(cluster: ManagedDeployment, plan: Plan, running: Clients, users: Users) -> None:
    """Store the users that all nodes start with, including stopped and future nodes."""
    files = {ACL_FILE: file_with(users)}
    nodes = (cluster.record.with_files | cluster.record.running).intersection(cluster.addresses)
    await run_concurrently(partial(cluster.runtime.put, cluster.name, name, files) for name in nodes)
    # The configuration may only refer to the ACL file once that exists.
    await write_configuration(plan, cluster, running, also=nodes)


async def keep_users(
    deployment: Deployment, ref: str | int | None, reporter: Reporter, *, preview: Preview | None = None
) -> ManagedDeployment:
    """Store the users that are identical on all running nodes. With `ref`, copy that node's users to all nodes."""
    intent = Intent("set --keep-users")
    async with begin_operation(_own(deployment), intent, reporter, dry_run=preview is not None) as ctx:
        cluster = ctx.deployment
        if not cluster.running_servers:
            raise await _nothing_runs(cluster)
        plan = await ctx.load_plan()
        running = ctx.clients.only(ctx.running)
        await _check_nodes(ctx)
        compared = {name: await compare_users(cluster, name, running) for name in running.names}
        model = compared[running.names[0]] if ref is None else await _of_node(cluster, compared, ref)
        await _check_own_user(cluster, running, model)
        if preview is not None:
            preview.steps += _keeping_steps(compared, model, ref)
            return cluster
        users = model.to_store
        if ref is None:
            users = await _agreed_users(cluster, compared, reporter)
        done = f"Stored {plural(len(users), 'user')} for {plural(len(cluster.addresses), 'node')}"
        with reporter.phase("users", "Storing the users", done):
            if ref is not None:
                await give_users(running, model.present)
            await store_users(cluster, plan, running, users)
        return cluster


def _keeping_steps(compared: Mapping[str, NodeUsers], model: NodeUsers, ref: str | int | None) -> list[PreviewStep]:
    disputed = disputed_names({name: users.present for name, users in compared.items()})
    steps = {name: f"was {kind_of_change(model, name)} by hand, which is stored" for name in model.changed}
    for name in disputed:
        if ref is None:
            steps[name] = "is not stored, since the nodes differ in it"
        else:
            steps[name] = f"becomes on all nodes what it is on {ref}"
    return [PreviewStep(name, text) for name, text in sorted(steps.items())]


async def _nothing_runs(cluster: ManagedDeployment) -> Conflict:
    message = f'no server of "{cluster.name}" runs, so its users are those that are stored'
    restoring = await restoring_advice(cluster)
    return Conflict(message, code="not-running", hint=restoring and f"changes of users were lost; {restoring}")


async def _of_node(cluster: ManagedDeployment, compared: Mapping[str, NodeUsers], ref: str | int) -> NodeUsers:
    node = (await find_node(cluster, ref)).name
    if node not in compared:
        raise Conflict(f"{node} does not run", code="not-running", hint="name a node that runs")
    return compared[node]


async def _agreed_users(
    cluster: ManagedDeployment, compared: Mapping[str, NodeUsers], reporter: Reporter
) -> dict[str, AclRules]:
    """Return the users that are identical on all nodes. The other users keep their stored rules."""
    disputed = disputed_names({name: users.present for name, users in compared.items()})
    typical = compared[typical_node({name: users.saved for name, users in compared.items()})]
    if disputed:
        node = max(compared, key=lambda name: len(compared[name].changed))
        reporter.warn(
            f"not stored, since the nodes differ in them: {listing(disputed, 10)}; to give all nodes the users that "
            f"{node} has now: `valkey-bootstrap set {cluster.name} --keep-users --node {node}`"
        )
    restoring = await restoring_advice(cluster)
    if any(users.changed for users in compared.values()):
        await cluster.runtime.store_secrets(cluster.name, {LOST_USERS_FILE: b""})
    elif restoring:
        reporter.warn(f"no user is changed by hand now, but an earlier command has lost such changes; {restoring}")
    agreed = {name: rules for name, rules in typical.to_store.items() if name not in disputed}
    return agreed | {name: typical.written[name] for name in disputed if name in typical.written}


async def _check_own_user(cluster: ManagedDeployment, running: Clients, users: NodeUsers) -> None:
    """Raise `UsageError` if storing a manual change to the cluster's own user would cause a lockout."""
    own = cluster.spec.user or DEFAULT_USER
    if own in users.changed:
        trial = await try_rules(running.names[0], running, {own: users.present[own]}, {own: needed_commands(cluster)})
        refuse_lockout(cluster, own, trial, "keeping the users")
