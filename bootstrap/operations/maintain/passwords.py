"""Changes the password of a managed cluster in two steps, so that neither clients nor replicas are locked out.

Each step can be repeated after a kill: servers accept a password before it is stored, and until no node sends it.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from secrets import token_urlsafe

from valkey_bootstrap.concurrency import each
from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.forming.plans import plan_again, plan_with, prepared
from valkey_bootstrap.operations.maintain.configure import warn_if_served
from valkey_bootstrap.operations.observe.status import not_healthy
from valkey_bootstrap.operations.security.protection import (
    OLD_PASSWORD_FILE,
    PASSWORD_BYTES,
    PASSWORD_FILE,
    Login,
    digest,
    load_secrets,
    open_deployment,
    with_user,
    write_configuration,
)
from valkey_bootstrap.planning.configuration import ACL_FILE
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, managed
from valkey_bootstrap.reconcile.nodes import Credentials, ServerError
from valkey_bootstrap.reconcile.rules.agreement import agree
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import seen


async def change_password(deployment: Deployment, password: str | None, reporter: Reporter) -> Managed:
    """Let all nodes accept a new password beside the old one, and use it themselves. None generates one."""
    async with managed(deployment, "change their password").claimed() as cluster:
        with_user(cluster.spec, Login(password))
        plan = await plan_again(cluster, reporter)
        await warn_if_served(cluster, reporter)
        if cluster.spec.user is None:
            return await _first_password(cluster, password, reporter)
        async with cluster.clients() as clients:
            await _require_all(cluster, clients)
            files = (await load_secrets(plan, cluster.runtime, cluster.access, clients, starting=())).files
            present, old = files[PASSWORD_FILE].decode(), files.get(OLD_PASSWORD_FILE, b"").decode()
            changing = old not in ("", present)
            new = password or (present if changing else token_urlsafe(PASSWORD_BYTES))
            if changing and new != present:
                hint = f"retire the old one first: `valkey-bootstrap set {cluster.name} --retire-old`"
                raise Conflict(f'"{cluster.name}" accepts two passwords already', code="two-passwords", hint=hint)
            total = plural(len(clients.names), "node")
            with reporter.phase("password", "Adding the password", f"Added the password on {total}"):
                await _change_user(cluster, clients, f"#{digest(new)}", saving=ACL_FILE in files)
                if new != present:
                    await cluster.runtime.store_secrets(cluster.name, {OLD_PASSWORD_FILE: present.encode()})
                    await cluster.runtime.store_secrets(cluster.name, {PASSWORD_FILE: new.encode()})
                await _run_secretly(clients, [("CONFIG", "SET", "masterauth", new)])
                await write_configuration(plan, cluster, clients)
        return await _with_stored_login(cluster)


async def retire_old_password(deployment: Deployment, reporter: Reporter) -> Managed:
    """Let no node accept the password from before `change_password`. Clients that are logged in stay so."""
    async with managed(deployment, "change their password").claimed() as found:
        plan, files = await plan_again(found, reporter), (await found.runtime.stored_secrets(found.name)).files
        if files.get(OLD_PASSWORD_FILE, b"") in (b"", files.get(PASSWORD_FILE)):
            reporter.warn(f'"{found.name}" has no old password')
            return found
        cluster, new = await _with_stored_login(found), files[PASSWORD_FILE].decode()
        async with cluster.clients() as clients:
            await _require_all(cluster, clients)
            total = plural(len(clients.names), "node")
            with reporter.phase("password", "Retiring the old password", f"Retired the old password on {total}"):
                await _run_secretly(clients, [("CONFIG", "SET", "masterauth", new)])
                old = digest(files[OLD_PASSWORD_FILE].decode())
                # A server refuses to remove a password that it does not have.
                await _change_user(cluster, clients, f"#{old}", f"!{old}", saving=ACL_FILE in files)
                if cluster.spec.user == DEFAULT_USER and ACL_FILE not in files:
                    await _run_secretly(clients, [("CONFIG", "SET", "requirepass", new)])
                await cluster.runtime.store_secrets(cluster.name, {OLD_PASSWORD_FILE: b""})
                await write_configuration(plan, cluster, clients)
        return cluster


async def _first_password(cluster: Managed, password: str | None, reporter: Reporter) -> Managed:
    """Protect a cluster that had no password. Servers cannot accept clients with and without one at the same time."""
    runtime, stored = cluster.runtime, (await cluster.runtime.stored_secrets(cluster.name)).files
    begun = stored.get(PASSWORD_FILE, b"").decode()
    new = password or begun or token_urlsafe(PASSWORD_BYTES)
    async with cluster.clients() as clients:
        # After a kill, some servers ask for the stored password. Those that do not, accept any for a named user.
        await each(clients.names, lambda name: clients.run(name, ("AUTH", DEFAULT_USER, begun or new)))
        await _require_all(cluster, clients)
        total = plural(len(clients.names), "node")
        with reporter.phase("password", "Setting the password", f"Set the password on {total}"):
            await runtime.store_secrets(cluster.name, {PASSWORD_FILE: new.encode()})
            await _run_secretly(clients, [("CONFIG", "SET", "masterauth", new, "requirepass", new)])
            plan = await prepared(await plan_with(cluster, user=DEFAULT_USER), runtime)
            await runtime.amend(plan)
            cluster = await _with_stored_login(await cluster.refreshed())
            await write_configuration(plan, cluster, clients)
    reporter.warn("new connections need the password from now on")
    return cluster


async def _require_all(cluster: Managed, clients: Clients) -> None:
    """Raise `Conflict` if a node does not answer. With an ACL file, it would come back with the old passwords."""
    views = await clients.poll_patiently()
    if views.keys() != seen(views).keys():
        raise not_healthy(cluster, agree(views, cluster.announced), len(views))


async def _change_user(cluster: Managed, clients: Clients, *rules: str, saving: bool) -> None:
    """Change the cluster's own user on all nodes. With `saving`, also in their ACL files, and in that for new nodes."""
    change = ("ACL", "SETUSER", cluster.spec.user or DEFAULT_USER, *rules)
    await _run_secretly(clients, [change, ("ACL", "SAVE")] if saving else [change])
    if saving:
        users = await cluster.runtime.read(cluster.name, clients.names[0], ACL_FILE)
        await cluster.runtime.store_secrets(cluster.name, {ACL_FILE: users})


async def _run_secretly(clients: Clients, commands: Sequence[Command]) -> None:
    """Run commands on all nodes. Unlike that of `Clients.run_checked`, the error does not show their arguments."""
    replies = await clients.run_checked(dict.fromkeys(clients.names, commands), optional=commands)
    refused = {name: str(reply) for name, found in replies.items() for reply in found if isinstance(reply, ServerError)}
    if refused:
        hint = "the cluster's own user needs the permissions +acl and +config"
        raise NodeFailed(f"{listing(list(refused))} refused the password", code="refused", nodes=refused, hint=hint)


async def _with_stored_login(cluster: Managed) -> Managed:
    login: Credentials = replace(cluster.access.credentials, user=None, password=None)
    return await open_deployment(cluster.record, cluster.runtime, cluster.access.with_login(login))
