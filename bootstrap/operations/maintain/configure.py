"""Changes server settings of a managed cluster for good: at once where servers can, otherwise by restarting them."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import partial
from typing import Any

from valkey_bootstrap.concurrency import to_the_end
from valkey_bootstrap.errors import BootstrapError, Conflict, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.forming.plans import plan_again, plan_with, prepared
from valkey_bootstrap.operations.maintain.restart import RollingRestart, lone_primaries, refuse_unhealthy
from valkey_bootstrap.operations.observe.status import not_healthy
from valkey_bootstrap.operations.security.protection import write_configuration
from valkey_bootstrap.operations.servers.unsaved_settings import (
    present_settings,
    set_by_hand,
    switch_on_appending,
    warn_of_lost_settings,
)
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.operations.state.fault_kinds import MEMORY_SETTINGS
from valkey_bootstrap.operations.state.frame import Change, changing
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.configuration import DEFAULT_SETTINGS, saves_every_write, saves_nothing
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.settings import FILE_SETTINGS, deviations, usual_name, with_changes
from valkey_bootstrap.planning.spec import RESERVED_SETTINGS, WARNED_SETTINGS
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, Managed, managed
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.agreement import agree
from valkey_bootstrap.reconcile.rules.commands import config_set
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes
from valkey_bootstrap.reconcile.tuning import read_settings
from valkey_bootstrap.runtimes.stored_state import UnfinishedSet


@dataclass(frozen=True, slots=True)
class Settings:
    """The server settings of a cluster that differ from the servers' defaults.

    Args:
        name: the cluster's name.
        configured: the settings that every server starts with.
        by_hand: node name -> the values that it has got from `CONFIG SET`. It loses them when it stops.
    """

    name: str
    configured: Mapping[str, str]
    by_hand: Mapping[str, Mapping[str, str]]

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        found = {"settings": self.configured, "by_hand": self.by_hand}
        return {"format_version": FORMAT_VERSION, "name": self.name, **found}


def _own(deployment: Deployment) -> Managed:
    hint = "change their configuration files; until they restart, `valkey-bootstrap call CONFIG SET` is enough"
    return managed(deployment, "keep their settings", hint=hint)


async def list_settings(deployment: Deployment) -> Settings:
    # This needs the claim, since the servers rewrite their configuration files to show their settings.
    async with changing(_own(deployment), Intent("set"), Reporter(deployment.name)) as change:
        return await _listed(change.cluster, change.state)


async def _listed(cluster: Managed, state: ClusterState) -> Settings:
    async with cluster.clients() as clients:
        by_hand = await set_by_hand(cluster, state, clients.only(cluster.record.running))
    return Settings(cluster.name, dict(sorted({**DEFAULT_SETTINGS, **cluster.spec.settings}.items())), by_hand)


async def configure(
    deployment: Deployment, given: Mapping[str, str], unset: Collection[str], reporter: Reporter, *, timeout: float
) -> Settings:
    """Give all nodes these settings, take back those of `unset`, and record that."""
    own = _own(deployment)
    _refuse_keys(own.name, given, unset)
    about_memory = not {*given, *unset}.isdisjoint(MEMORY_SETTINGS)
    intent = Intent("set maxmemory=VALUE" if about_memory else "set KEY=VALUE")
    async with changing(own, intent, reporter) as change, change.cluster.clients() as clients:
        cluster = change.cluster
        before = RollingRestart(change, cluster, await plan_again(cluster, reporter), clients, timeout)
        settings = with_changes(cluster.spec.settings, given, unset)
        after = replace(before, plan=await prepared(await plan_with(cluster, settings=settings), cluster.runtime))
        stopped = cluster.addresses.keys() - cluster.record.running
        if stopped and saves_every_write(settings) != saves_every_write(cluster.spec.settings):
            message = "appendonly only changes while all servers run: they have to write their keys to other files"
            raise Conflict(message, code="not-running", hint=f"start them first: {cluster.command('start')}")
        for key in given.keys() & WARNED_SETTINGS.keys():
            reporter.warn(f"{key} {given[key]} {WARNED_SETTINGS[key]}")
        if saves_nothing(settings) and not saves_nothing(cluster.spec.settings):
            reporter.warn("these servers save nothing from now on: they lose their keys when they stop")
        await warn_if_served(cluster, reporter)
        if cluster.record.running:
            # This tool's own defaults are known, and those of the servers are not.
            known = {key: DEFAULT_SETTINGS[key] for key in unset if key in DEFAULT_SETTINGS}
            request = UnfinishedSet(given, tuple(unset), runs={})
            await _change_running(before, after, {**known, **given}, set(unset) - known.keys(), request)
        else:
            await _change_stopped(after)
        await _record_unfinished(change, _other_unfinished(change, {*given, *unset}))
        return await _listed(await cluster.refreshed(), await change.final_state())


def _other_unfinished(change: Change[Managed], keys: Collection[str]) -> list[UnfinishedSet]:
    """Return what interrupted commands have left, without the settings that this command takes over."""
    taken = set(map(usual_name, keys))
    left = []
    for earlier in change.stored.unfinished_sets:
        given = {key: value for key, value in earlier.given.items() if usual_name(key) not in taken}
        unset = tuple(key for key in earlier.unset if usual_name(key) not in taken)
        if given or unset:
            left.append(UnfinishedSet(given, unset, earlier.runs))
    return left


async def _record_unfinished(change: Change[Managed], unfinished: Sequence[UnfinishedSet]) -> None:
    if tuple(unfinished) != change.stored.unfinished_sets:
        await change.record(replace(change.stored, unfinished_sets=tuple(unfinished)))


def _refuse_keys(cluster: str, given: Mapping[str, str], unset: Collection[str]) -> None:
    for key in (*given, *unset):
        if key in ("requirepass", "masterauth", "primaryauth"):
            hint = f"write it into a file, and run `valkey-bootstrap set {cluster} --password-file FILE`"
            raise UsageError("a password needs a flag of its own, which keeps it secret", code="bad-setting", hint=hint)
        reason = "servers would start without their keys" if key in FILE_SETTINGS else RESERVED_SETTINGS.get(key)
        if key in given and key in unset:
            reason = "it is set and taken back in one command"
        if reason:
            raise UsageError(f"{key} cannot be changed: {reason.partition(';')[0]}", code="bad-setting")


async def warn_if_served(cluster: Managed, reporter: Reporter) -> None:
    try:
        async with cluster.runtime.claim(f"{cluster.name}.serve"):
            pass
    except Conflict:
        reporter.warn(
            "`serve` runs this cluster, and applies its own flags and variables at each start: change these, too"
        )


async def _change_running(
    before: RollingRestart,
    after: RollingRestart,
    given: Mapping[str, str],
    unset: Collection[str],
    request: UnfinishedSet,
) -> None:
    cluster, running = after.cluster, after.clients.only(after.cluster.record.running)
    views = await running.poll_patiently()
    if views.keys() != answering_nodes(views).keys():
        raise not_healthy(cluster, agree(views, cluster.announced), len(views))
    _refuse_fewer_databases(given, unset, views)
    request = replace(request, runs={name: view.run for name, view in answering_nodes(views).items()})
    first = min(answering_nodes(views), key=lambda name: answering_nodes(views)[name].myself.role == "primary")
    fixed = await _fixed_keys(first, running, [*given, *unset])
    live = {key: value for key, value in given.items() if key not in fixed}
    if "appendonly" in given and (fixed or unset):
        raise UsageError(
            "appendonly needs a command of its own: servers must not restart meanwhile", code="bad-setting"
        )

    # 1. One node tries. No command tells the default of a setting, so a server is restarted without it, and then asked.
    restarting = await _outdated(after, fixed) + [name for name in cluster.addresses if fixed and name not in views]
    trying = restarting or ([first] if await _outdated(after, unset) else [])
    tried: list[str] = []
    if trying:
        views = await after.clients.poll_patiently()
        refuse_unhealthy(cluster, views, trying, patient=True)
        lone_primaries(after.plan, trying, views)
        await before.check(trying, views)
        await warn_of_lost_settings(after.change, running.only(trying), {*given, *unset})
        tried = await after.try_first(trying, before)
        live |= await read_settings(tried[0], after.clients, set(unset) - fixed) or {}
    elif live and isinstance(refusal := (await running.run(first, config_set(live)))[0], ServerError):
        key, reason = re.sub(r".*argument '(.*?)'\) - ", r"\1\n", refusal.text).rpartition("\n")[::2]
        what = f"{key}={live[key]}" if key in live else "the settings"
        raise UsageError(f"{first} refuses {what}: {reason}; nothing was changed", code="bad-setting")

    # 2. The record changes. From then on, a server starts from its append-only file if the record says so.
    if live.get("appendonly", "").lower() == "yes":
        await switch_on_appending(running)
    await _record_unfinished(
        after.change, [*_other_unfinished(after.change, {*request.given, *request.unset}), request]
    )
    await cluster.runtime.amend(after.plan)

    # 3. The other nodes follow.
    if live:
        keys, total = listing(list(live), 3), plural(len(running.names), "node")
        with after.reporter.phase("set", f"Setting {keys}", f"Set {keys} on {total}"):
            await running.run_checked({name: [config_set(live)] for name in running.names})
    await write_configuration(after.plan, cluster, running)
    if rest := [name for name in restarting if name not in tried]:
        await after.run(rest)
    elif fixed and not tried:
        # A killed command may have restarted the last server, and not have seen it join.
        await after.settle()


def _refuse_fewer_databases(given: Mapping[str, str], unset: Collection[str], views: Views) -> None:
    wanted = given.get("cluster-databases", "1" if "cluster-databases" in unset else "")
    for name, view in answering_nodes(views).items() if wanted.isdecimal() else ():
        if lost := [database for database in view.keys if int(database.removeprefix("db")) >= int(wanted)]:
            hint = "move them to another database, or delete them"
            raise Conflict(f"{name} has keys in {listing(lost)}, which would be gone", code="data-loss", hint=hint)


async def _fixed_keys(name: str, clients: Clients, keys: Collection[str]) -> set[str]:
    """Return the settings that a server only takes when it starts. It says so when it is given their present values."""
    present = await read_settings(name, clients, keys) or {}
    for key in (key for key in keys if key not in present):
        (everything,) = (await clients.run_checked({name: [("CONFIG", "GET", "*")]}))[name]
        hint = next((f"did you mean {meant}?" for meant in get_close_matches(key, everything[::2])), "")
        raise UsageError(f"{name} has no setting {key}", code="bad-setting", hint=hint)
    replies = await clients.run(name, *(("CONFIG", "SET", *pair) for pair in present.items()))
    return {key for key, reply in zip(present, replies, strict=True) if "can't set" in str(reply)}


async def _outdated(after: RollingRestart, keys: Collection[str]) -> list[str]:
    """Return the running nodes that would have another value for one of these settings after a restart."""
    if not keys:
        return []
    cluster, wanted = after.cluster, after.plan.spec.settings
    running = after.clients.only(cluster.record.running)
    present = await present_settings(cluster, running, also=wanted)
    differing = {name: set(map(usual_name, deviations(values, wanted))) for name, values in present.items()}
    asked = set(map(usual_name, keys))
    return [name for name in running.names if asked & differing.get(name, asked)]


async def _change_stopped(after: RollingRestart) -> None:
    """Let one server start with the new settings, stop it again, and record them."""
    cluster, plan = after.cluster, after.plan
    name = (plan.replicas or plan.primaries)[0].name
    with after.reporter.phase("trial", f"Trying {name}", f"Tried {name}"):
        try:
            await after.start([name])
        except BootstrapError as error:
            error.hint = "nothing was changed"
            raise
        finally:
            await to_the_end(partial(after.stop, [name]))
    await cluster.runtime.amend(plan)
