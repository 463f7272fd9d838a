"""Weighs new settings against what the servers hold. `planning/setting_costs.py` has the table."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import BootstrapError, Conflict, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.forming.formation import Deadline, Formation
from valkey_bootstrap.operations.forming.plans import plan_with, prepared
from valkey_bootstrap.operations.observe.status import require_answers
from valkey_bootstrap.operations.servers.long_waits import finish_anyway
from valkey_bootstrap.operations.servers.saving import APPEND_ONLY, SNAPSHOT, write_anew
from valkey_bootstrap.operations.steering import steering_of, stop_if_running
from valkey_bootstrap.planning.configuration import relies_on_snapshots, saves_every_write
from valkey_bootstrap.planning.setting_costs import Case, Cost, Stake, Wording, find_costs, judged_settings, tightened
from valkey_bootstrap.planning.settings import with_changes
from valkey_bootstrap.planning.slots import gaps
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.census import selected_databases, take_census
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Managed
from valkey_bootstrap.reconcile.loop import poll_seconds
from valkey_bootstrap.reconcile.rules.census import Census, leaders
from valkey_bootstrap.reconcile.rules.views import answering_nodes
from valkey_bootstrap.reconcile.tuning import read_settings

_FOLLOW_SECONDS = 4.0


@dataclass(frozen=True, slots=True)
class NewSettings:
    """The settings that a cluster is to get.

    Args:
        given: the new values.
        unset: the settings that get their default again.
        modules: the modules with which its servers start from now on.
        wording: how hints name other values.
    """

    given: Mapping[str, str]
    unset: Collection[str]
    modules: Collection[str]
    wording: Wording

    def applied_to(self, case: Case) -> Case:
        return replace(case, settings=with_changes(case.settings, self.given, self.unset))


async def weigh(cluster: Managed, new: NewSettings, reporter: Reporter, *, timeout: float) -> None:
    """Refuse settings that would delete everything or lock this tool out, and warn of what others cost.

    Only a server can tell what its files hold. So stopped servers run for a moment, if their keys are at stake.
    """
    async with cluster.clients() as clients:
        census = await take_census(clients.only(cluster.record.running))
        cases = await _cases(census, cluster, clients, new)
        at_stake = {key for case in cases for key in tightened(case, new.applied_to(case))}
        needed = _needed_servers(cluster, census, at_stake)
        async with _running_for_a_moment(needed, cluster, new, at_stake, reporter, timeout=timeout):
            running = clients.only({*cluster.record.running, *needed})
            removes_databases = _removes_databases(cluster, at_stake)
            if removes_databases:
                # A census omits servers that are unresponsive or still load their keys.
                await require_answers(cluster, running)
            if needed or removes_databases:
                cases = await _cases(await take_census(running), cluster, clients, new)
            _refuse_or_warn([new.applied_to(case) for case in cases], new, reporter)
            if removes_databases:
                await _rewrite_data_files(cluster, running, reporter)


async def weigh_running(cluster: Managed, new: NewSettings, reporter: Reporter) -> None:
    """Do what `weigh` does, for a dry run: no server is started, and no file is written."""
    async with cluster.clients() as clients:
        census = await take_census(clients.only(cluster.record.running))
        cases = await _cases(census, cluster, clients, new)
    _refuse_or_warn([new.applied_to(case) for case in cases], new, reporter)


def _recorded_case(cluster: Managed) -> Case:
    return replace(Case.of(cluster.spec), nodes=len(cluster.addresses))


def _removes_databases(cluster: Managed, at_stake: Collection[str]) -> bool:
    return _recorded_case(cluster).databases_setting in at_stake


async def _rewrite_data_files(cluster: Managed, running: Clients, reporter: Reporter) -> None:
    """Remove emptied databases from the files. A server without them would replay their commands in database 0."""
    settings = cluster.spec.settings
    if saves_every_write(settings):
        await write_anew(APPEND_ONLY, cluster, running, reporter)
    # A plain server that saves nothing keeps no snapshot of a full sync. It would load a new one at every later start.
    elif cluster.discovery.has_slots or relies_on_snapshots(settings):
        await write_anew(SNAPSHOT, cluster, running, reporter)


async def _cases(census: Census, cluster: Managed, clients: Clients, new: NewSettings) -> list[Case]:
    """Return each server with the settings that it has now, and with those of its next start."""
    present, _ = await run_per_node(census, partial(read_settings, clients=clients, keys=judged_settings()))
    recorded = _recorded_case(cluster)
    selected: Mapping[str, set[int]] = {}
    if recorded.databases_setting in (*new.given, *new.unset):
        selected = await selected_databases(clients.only(census))
    cases = []
    for name, stock in census.items():
        at_next_start = replace(recorded, node=name, usage=stock.usage, stopped=name not in cluster.record.running)
        now = replace(at_next_start, settings=present.get(name) or recorded.settings, selected=selected.get(name, ()))
        cases += [now, at_next_start]
    return cases or [recorded]


def _needed_servers(cluster: Managed, census: Census, at_stake: Collection[str]) -> list[str]:
    """Return the stopped servers that have to be asked for their keys."""
    record = cluster.record
    all_keys_known = not gaps(pair for stock in leaders(census).values() for pair in stock.slots)
    if not at_stake or (all_keys_known and not _removes_databases(cluster, at_stake)):
        return []
    return [name for name in cluster.addresses if name not in record.running | record.empty]


@asynccontextmanager
async def _running_for_a_moment(
    names: list[str], cluster: Managed, new: NewSettings, at_stake: set[str], reporter: Reporter, *, timeout: float
) -> AsyncIterator[None]:
    """Let stopped servers run during the block. They get the new settings, except those that are `at_stake`."""
    if not names:
        yield
        return
    # With the old values of the other settings, the servers may not start or not answer.
    harmless = {key: value for key, value in new.given.items() if key not in at_stake}
    settings = with_changes(cluster.spec.settings, harmless, set(new.unset) - at_stake)
    _refuse(find_costs([replace(_recorded_case(cluster), settings=settings)], harmless), new)
    plan = await prepared(await plan_with(cluster, settings=settings, modules=tuple(new.modules)), cluster.runtime)
    steering = steering_of(cluster)
    stop_again = partial(stop_if_running, cluster, names, reporter)
    servers = plural(len(names), "stopped server")
    try:
        with reporter.phase("look", f"Asking {servers} for their keys", f"Asked {servers}"):
            async with cluster.clients() as clients:
                formation = Formation.of(cluster, plan, clients, reporter.warnings_only(), Deadline.after(timeout))
                await steering.start(formation, cluster.runtime, only=names)
                if relies_on_snapshots(settings) or _removes_databases(cluster, at_stake):
                    running = clients.only({*names, *cluster.record.running})
                    async with steering.hurried(plan, running, reporter):
                        await _await_replicas(running)
        yield
    finally:
        await finish_anyway(stop_again, reporter, until=f"{listing(names, 3)} stopped again")


async def _await_replicas(clients: Clients) -> None:
    """Give replicas a moment to follow their primaries.

    Otherwise their snapshots could not be compared any more, and they would report keys that were deleted since.
    """
    with anyio.move_on_after(_FOLLOW_SECONDS):
        while True:
            nodes = answering_nodes(await clients.poll())
            if not any(view.link == "down" for view in nodes.values()):
                return
            await anyio.sleep(poll_seconds(len(nodes)))


def _refuse_or_warn(cases: list[Case], new: NewSettings, reporter: Reporter) -> None:
    costs = find_costs(cases, [*new.given, *new.unset])
    _refuse(costs, new)
    for _, cost in costs:
        reporter.warn(cost.with_advice(new.wording))


def _refuse(costs: Collection[tuple[Stake, Cost]], new: NewSettings) -> None:
    for stake, cost in costs:
        if cost.fatal:
            raise _refusal(stake, cost, new)


def _refusal(stake: Stake, cost: Cost, new: NewSettings) -> BootstrapError:
    hint = cost.hint(new.wording)
    if stake is Stake.ACCESS:
        return UsageError(cost.text, code="bad-setting", hint=hint)
    return Conflict(cost.text, code="data-loss", hint=hint)
