"""Checks new settings against the servers' data. The rules are in `planning/config_risks.py`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import BootstrapError, Conflict, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.temporary_start import temporarily_started
from valkey_bootstrap.operations.nodes.persistence import APPEND_ONLY, SNAPSHOT, write_anew
from valkey_bootstrap.operations.observe.status import require_answers
from valkey_bootstrap.planning.config_risks import (
    ConfigChange,
    Risk,
    RiskKind,
    Wording,
    find_costs,
    judged_settings,
    tightened,
)
from valkey_bootstrap.planning.configuration import relies_on_snapshots, saves_every_write
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.settings import with_changes
from valkey_bootstrap.planning.slots import gaps
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.keyspace_stats import selected_databases, take_census
from valkey_bootstrap.reconcile.rules.keyspace_stats import KeyspaceStats, leaders
from valkey_bootstrap.reconcile.tuning import read_settings


@dataclass(frozen=True, slots=True)
class NewSettings:
    """The settings to apply to a cluster.

    Args:
        values: the new values.
        unset: the settings to reset to their defaults.
        modules: the modules that the servers load from now on.
        wording: formats the alternative values that hints suggest.
    """

    given: Mapping[str, str]
    unset: Collection[str]
    modules: Collection[str]
    wording: Wording

    def applied_to(self, case: ConfigChange) -> ConfigChange:
        return replace(case, settings=with_changes(case.settings, self.given, self.unset))


async def weigh(ctx: ManagedContext, new: NewSettings) -> None:
    """Reject settings that would delete all data or lock this tool out, and warn about other risks.

    Only a server can report what its data files contain. Stopped servers are therefore started briefly if their keys
    are at risk, except in a dry run.
    """
    cluster = ctx.deployment
    clients = ctx.clients
    census = await take_census(clients.only(ctx.running))
    cases = await _cases(census, cluster, clients, new)
    at_stake = {key for case in cases for key in tightened(case, new.applied_to(case))}
    removes_databases = _removes_databases(cluster, at_stake)
    needed = [] if ctx.dry_run else _needed_servers(cluster, census, at_stake)
    async with AsyncExitStack() as stack:
        if needed:
            trial = ctx.with_plan(await _plan_without(at_stake, ctx, new))
            servers = plural(len(needed), "stopped server")
            with ctx.reporter.phase("look", f"Asking {servers} for their keys", f"Asked {servers}"):
                await stack.enter_async_context(temporarily_started(trial, needed, in_sync=removes_databases))
        running = clients.only({*ctx.running, *needed})
        if removes_databases:
            # The keyspace stats omit servers that are unresponsive or still loading.
            await require_answers(cluster, running)
        if needed or removes_databases:
            cases = await _cases(await take_census(running), cluster, clients, new)
        _refuse_or_warn([new.applied_to(case) for case in cases], new, ctx.reporter)
        if removes_databases and not ctx.dry_run:
            await _rewrite_data_files(cluster, running, ctx.reporter)


def _recorded_case(cluster: ManagedDeployment) -> ConfigChange:
    return replace(ConfigChange.of(cluster.spec), nodes=len(cluster.addresses))


def _removes_databases(cluster: ManagedDeployment, at_stake: Collection[str]) -> bool:
    return _recorded_case(cluster).databases_setting in at_stake


async def _rewrite_data_files(cluster: ManagedDeployment, running: Clients, reporter: Reporter) -> None:
    """Remove emptied databases from the files. A server without them would replay their commands in database 0."""
    settings = cluster.spec.settings
    if saves_every_write(settings):
        await write_anew(APPEND_ONLY, cluster, running, reporter)
    # A non-cluster server without persistence keeps no RDB file after a full sync. If one were written here, the server
    # would load it at every later start.
    elif cluster.discovery.has_slots or relies_on_snapshots(settings):
        await write_anew(SNAPSHOT, cluster, running, reporter)


async def _cases(
    census: KeyspaceStats, cluster: ManagedDeployment, clients: Clients, new: NewSettings
) -> list[ConfigChange]:
    """Return two cases per server: one with its current settings, and one with the settings of its next start."""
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


def _needed_servers(cluster: ManagedDeployment, census: KeyspaceStats, at_stake: Collection[str]) -> list[str]:
    """Return the stopped servers that must be started to inspect their keys."""
    record = cluster.record
    all_keys_known = not gaps(pair for stock in leaders(census).values() for pair in stock.slots)
    if not at_stake or (all_keys_known and not _removes_databases(cluster, at_stake)):
        return []
    return [name for name in cluster.addresses if name not in record.running | record.empty]


async def _plan_without(at_stake: set[str], ctx: ManagedContext, new: NewSettings) -> Plan:
    """Return the plan with the new settings, except for the `risky` ones."""
    cluster = ctx.deployment
    # With the old values of the other settings, the servers may fail to start or respond.
    harmless = {key: value for key, value in new.given.items() if key not in at_stake}
    settings = with_changes(cluster.spec.settings, harmless, set(new.unset) - at_stake)
    _refuse(find_costs([replace(_recorded_case(cluster), settings=settings)], harmless), new)
    return await ctx.plan_with(settings=settings, modules=tuple(new.modules))


def _refuse_or_warn(cases: list[ConfigChange], new: NewSettings, reporter: Reporter) -> None:
    costs = find_costs(cases, [*new.given, *new.unset])
    _refuse(costs, new)
    for _, cost in costs:
        reporter.warn(cost.with_advice(new.wording))


def _refuse(costs: Collection[tuple[RiskKind, Risk]], new: NewSettings) -> None:
    for stake, cost in costs:
        if cost.fatal:
            raise _refusal(stake, cost, new)


def _refusal(stake: RiskKind, cost: Risk, new: NewSettings) -> BootstrapError:
    hint = cost.hint(new.wording)
    if stake is RiskKind.ACCESS:
        return UsageError(cost.text, code="bad-setting", hint=hint)
    return Conflict(cost.text, code="data-loss", hint=hint)
