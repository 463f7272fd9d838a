"""Moves a managed cluster to another server version, one node after the other, while clients keep working."""

from __future__ import annotations

import shlex
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import Any

from valkey_bootstrap.errors import BootstrapError, Conflict, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.forming.plans import plan_with, prepared
from valkey_bootstrap.operations.maintain.restart import RollingRestart, lone_primaries, refuse_unhealthy, restart_order
from valkey_bootstrap.operations.observe.status import Status, make_status
from valkey_bootstrap.operations.reshape.failover import best_replica
from valkey_bootstrap.operations.security.protection import write_configuration
from valkey_bootstrap.operations.servers.unsaved_settings import warn_of_lost_settings
from valkey_bootstrap.operations.state.frame import changing
from valkey_bootstrap.operations.state.table import Condition, Intent
from valkey_bootstrap.planning.configuration import ANNOUNCE_HOSTNAME, ENDPOINT_TYPE
from valkey_bootstrap.planning.plan import FORMAT_VERSION, Plan, PlannedNode, UnfinishedChange
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.spec import Pull
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, managed
from valkey_bootstrap.reconcile.rules.migrations import reads_keys_of
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes


@dataclass(frozen=True, slots=True)
class Upgrade:
    """The result of an upgrade, or of its dry run.

    Args:
        name: the cluster's name.
        server: the new server, such as ``valkey 9.1.0``.
        steps: the nodes that restart, in their order, each with what happens to it in words.
        status: the state of the cluster at the end; None after a dry run.
    """

    name: str
    server: str
    steps: tuple[tuple[str, str], ...]
    status: Status | None = None

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form: that of `status`, if there is one, with ``server`` and ``steps[]``."""
        document = self.status.as_dict() if self.status else {"format_version": FORMAT_VERSION, "name": self.name}
        return document | {"server": self.server, "steps": [{"node": node, "text": text} for node, text in self.steps]}


@dataclass(frozen=True, slots=True)
class UpgradeTarget:
    """The new server: an image for containers, or a binary for local processes."""

    image: str | None = None
    server: str | None = None
    pull: Pull = "missing"


async def upgrade(
    deployment: Deployment, target: UpgradeTarget, reporter: Reporter, *, timeout: float, dry_run: bool = False
) -> Upgrade:
    """Restart all nodes that run another server. The record names the old one until all have the new one."""
    own = managed(deployment, "upgrade them")
    async with changing(own, Intent("upgrade"), reporter) as change, change.cluster.clients() as clients:
        cluster, record = change.cluster, change.cluster.record
        resumed = change.state.has(Condition.UPGRADING)
        new = replace(cluster, runtime=cluster.runtime.with_server(_path(cluster, target), pull=target.pull))
        if not dry_run:
            await new.runtime.fetch(record, reporter)
        plan, views = await plan_with(new), await clients.poll_patiently()
        path, flag = plan.server.path, "image" if target.image else "server"
        plan = replace(plan, spec=replace(plan.spec, image=target.image, server=target.server and path))
        running = {name: ServerInfo(view.flavor, view.version, "") for name, view in answering_nodes(views).items()}
        # Another build of the same version cannot be told from the old one, so that all nodes restart again.
        rebuilt = str(plan.server) == record.server and path != record.server_path
        names = [name for name in views if rebuilt or str(running.get(name)) != str(plan.server)]
        refuse_unhealthy(cluster, views, names if resumed else (), patient=True)
        _refuse_unreadable(plan.server, running.values(), record.server_modules)
        steps = _steps(plan, names, views)
        if stuck := {str(old) for old in running.values() if not reads_keys_of(plan.server, old)}:
            reporter.warn(f"this cannot be undone: {listing(sorted(stuck))} cannot read what {plan.server} writes")
        if dry_run:
            return Upgrade(cluster.name, str(plan.server), steps)

        after = RollingRestart(
            change, new, await prepared(plan, new.runtime), clients, timeout, tuple(running.values())
        )
        await after.check(names, views)
        await warn_of_lost_settings(change, clients.only(running.keys() & names))
        old = replace(cluster, runtime=cluster.runtime.with_server((await plan_with(cluster)).server.path))
        before = replace(after, cluster=old, plan=await prepared(await plan_with(old), old.runtime))
        mixed = replace(after, plan=_beside_older(after.plan, before.plan))
        command = shlex.join(["upgrade", f"--{flag}", path])
        await cluster.runtime.amend(replace(before.plan, underway=UnfinishedChange(command, ())))
        if running and running.keys() <= set(names) and before.plan.server != plan.server:
            tried = await mixed.try_first(names, before)
            names = [name for name in names if name not in tried]
        try:
            views = await (mixed.run(names) if names else mixed.settle())
            if mixed.plan != after.plan:
                await clients.run_checked({name: [("CONFIG", "SET", ENDPOINT_TYPE, "ip")] for name in clients.names})
                await write_configuration(after.plan, new, clients)
                views = await after.settle()
        except BootstrapError as error:
            error.hint = "; ".join(filter(None, (error.hint, "then run the same command again")))
            raise
        await cluster.runtime.amend(after.plan)
        return Upgrade(cluster.name, str(plan.server), steps, make_status(cluster, await change.final_state(), views))


async def finish_upgrade(cluster: Managed, reporter: Reporter, *, timeout: float) -> None:
    """Finish an interrupted upgrade, with the server that its recorded command names."""
    assert cluster.record.underway is not None
    _, flag, path = shlex.split(cluster.record.underway.command)
    target = UpgradeTarget(image=path) if flag == "--image" else UpgradeTarget(server=path)
    await upgrade(cluster, target, reporter, timeout=timeout)


def _path(cluster: Managed, target: UpgradeTarget) -> str:
    in_containers = cluster.record.network is not None
    wanted, other = (target.image, target.server) if in_containers else (target.server, target.image)
    if not wanted or other:
        runs, flag = ("in containers", "--image IMAGE") if in_containers else ("as local processes", "--server PATH")
        hint = f"name its new server: `valkey-bootstrap upgrade {cluster.name} {flag}`"
        raise UsageError(f'"{cluster.name}" runs {runs}, with {cluster.record.server_path}', hint=hint)
    if cluster.spec.ephemeral:
        message = f'the data of "{cluster.name}" would be deleted with its containers, since it has no volumes'
        raise Conflict(message, code="data-loss", hint="create another cluster with this image")
    return wanted


def _beside_older(new: Plan, old: Plan) -> Plan:
    """Return the plan for the time in which servers of both plans run.

    Before Valkey 8.1, a server can announce an address for clients only as its host name. As long as one of these runs,
    all others have to announce and prefer host names, too.
    """

    def both(node: PlannedNode, was: PlannedNode) -> PlannedNode:
        kept = {key: was.setting(key) for key in (ANNOUNCE_HOSTNAME, ENDPOINT_TYPE)}
        by_name = was.setting(ENDPOINT_TYPE) == "hostname"
        return replace(node, settings=tuple((dict(node.settings) | kept).items())) if by_name else node

    return replace(new, nodes=tuple(map(both, new.nodes, old.nodes)))


def _refuse_unreadable(new: ServerInfo, running: Collection[ServerInfo], modules: Collection[str]) -> None:
    for old in running:
        if not reads_keys_of(old, new):
            hint = "choose a newer version" if old.flavor == new.flavor else f"stay with {old.flavor}"
            raise Conflict(f"{new} cannot read the data of {old}", code="older-server", hint=hint)
    if missing := {PurePath(path).name for path in modules} - {PurePath(path).name for path in new.modules}:
        message = f"{new.path} lacks modules that the data may need: {listing(sorted(missing))}"
        raise Conflict(message, code="older-server", hint="choose an image that has them")


def _steps(plan: Plan, names: Collection[str], views: Views) -> tuple[tuple[str, str], ...]:
    """Return the nodes in the order in which they restart, each with what happens to it."""
    (at_once, following), alone = restart_order(names, views), lone_primaries(plan, names, views)

    def step(name: str) -> str:
        if name in alone:
            return "restarts in place: it has no replica, so its slots are away for 2 s and the time to load its data"
        if name in at_once or not answering_nodes(views)[name].myself.slots:
            return "restarts"
        return f"hands over to {best_replica(name, views) or 'its replica'}, and restarts"

    return tuple((name, step(name)) for name in (*at_once, *following))
