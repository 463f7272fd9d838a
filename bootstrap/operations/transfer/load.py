"""Loads data into a running cluster: each key and each command goes to the primary of its slot.

This module contains the steps. `sources` opens the files, `source_summary` reads them, and `target_checks` and
`check_script` decide whether the cluster can accept them. `restore` sends the keys of snapshots, `run_script` runs
command files, and `verify_keys` checks that the data has arrived.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AsyncExitStack
from dataclasses import asdict, dataclass, field
from typing import Any, NamedTuple

import anyio

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import D, OperationContext, begin_operation
from valkey_bootstrap.operations.state.cluster_state import loading_subject
from valkey_bootstrap.operations.state.preview import Preview, PreviewStep
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.operations.transfer.broadcast import Broadcaster
from valkey_bootstrap.operations.transfer.check_script import check_permissions, check_script
from valkey_bootstrap.operations.transfer.command_table import CommandTable
from valkey_bootstrap.operations.transfer.large_values import has_large_values, without_failovers
from valkey_bootstrap.operations.transfer.permissions import (
    TO_LOAD_FUNCTIONS,
    TO_LOOK_AT_A_CLUSTER,
    TO_RESTORE,
    missing_permissions,
    not_permitted,
)
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.operations.transfer.restore import load_functions, restore_keys
from valkey_bootstrap.operations.transfer.resume_hint import ANY_REMEDY, ResumeHint
from valkey_bootstrap.operations.transfer.run_script import ScriptRun, spans_text
from valkey_bootstrap.operations.transfer.save import slot_owners
from valkey_bootstrap.operations.transfer.source_summary import CommandFile, SnapshotGroup, SourceData
from valkey_bootstrap.operations.transfer.sources import Sources
from valkey_bootstrap.operations.transfer.target_checks import LIMITS, Target, refuse_unfit
from valkey_bootstrap.operations.transfer.verify_keys import Evictions, describe_evictions
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.slots import SlotRange, gaps
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.capabilities import with_formats
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, Views, responding_servers
from valkey_bootstrap.reconcile.tuning import read_settings


@dataclass(slots=True)
class Loaded:
    """The result of loading data.

    Args:
        keys: how many keys from snapshots were written.
        existing: how many were skipped because the cluster already had a key of that name.
        expired: how many were skipped because they had expired.
        functions: how many function libraries the snapshots contain.
        commands: how many commands from text files were run.
        evicted: how many keys the servers evicted during the load, with `allow_eviction`. This includes older keys.
    """

    keys: int = 0
    existing: int = 0
    expired: int = 0
    functions: int = 0
    commands: int = 0
    evicted: int = 0

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {"format_version": FORMAT_VERSION, **asdict(self)}


@dataclass(frozen=True, slots=True)
class LoadOptions:
    """The options for loading data.

    Args:
        timeout: seconds that a server may take to respond.
        replace: overwrite existing keys and function libraries.
        keep_going: run all lines of scripts, even after one has failed.
        allow_eviction: evicted keys cause a warning instead of an error.
        disposable: the cluster is removed or emptied on failure, so it does not matter which lines have run.
        initial_load: this is the seed data of a new cluster, which is only ready once all of it loads in a single run.
        emptied: the layout of a cluster that was just emptied and has accepted this data before. Checks are skipped.
    """

    timeout: float
    replace: bool = False
    keep_going: bool = False
    allow_eviction: bool = False
    disposable: bool = False
    first_data: bool = False
    emptied: Layout | None = None

    @property
    def is_seed_data(self) -> bool:
        """Whether `create` or `reset` loads the data, and not `load`."""
        return self.disposable or self.first_data


async def load(
    deployment: Deployment,
    sources: Sources,
    reporter: Reporter,
    options: LoadOptions,
    *,
    preview: Preview | None = None,
) -> Loaded:
    """Check all sources against every primary, and then load them."""
    async with begin_operation(deployment, await _intent(sources), reporter, dry_run=preview is not None) as ctx:
        data = await _read_fitting(ctx.deployment, sources, reporter, options.timeout)
        if preview is not None:
            await check_commands(ctx, await ctx.clients.poll_patiently(), data, options)
            preview.steps += loading_steps(data)
            return Loaded()
        try:
            result = await fill(ctx.deployment, data, reporter, options)
        except NodeFailed as error:
            if error.code == "keys-missing":
                ctx.skip_key_proof()  # it would report the same loss again
            raise
        if result.evicted:
            # `load_data` has reported the evictions. They may have emptied a shard, which the user has allowed.
            ctx.skip_key_proof()
        await ctx.note_data_loaded()
    return result


def loading_steps(data: SourceData) -> Iterator[PreviewStep]:
    for part in data.parts:
        if isinstance(part, CommandFile):
            yield PreviewStep(part.name, f"run {plural(part.outline.total, 'command')}")
            continue
        for snapshot, contents in part.files.items():
            text = f"load {plural(contents.keys.total(), 'key')}"
            if snapshot.functions:
                text += f" and {plural(len(snapshot.functions), 'function library', 'function libraries')}"
            yield PreviewStep(snapshot.name, text)


async def _intent(sources: Sources) -> Intent:
    return Intent("load", loading_subject(await sources.full_names()))


async def _read_fitting(cluster: Deployment, sources: Sources, reporter: Reporter, timeout: float) -> SourceData:
    """Read the sources. Raises `UsageError` unless every primary can accept their data."""
    async with cluster.clients() as clients:
        await _refuse_blind_user(clients)
        owners = await with_formats(await slot_owners(cluster, clients), clients)
        targets = [await _read_target(name, view, clients) for name, view in owners.items()]
    data = await sources.read(reporter, timeout)
    for target in targets:
        refuse_unfit(data, target)
    return data


async def _refuse_blind_user(clients: Clients) -> None:
    """Raise an error if the user may not even inspect the cluster, and list other permissions it may need too."""
    for name, view in (await clients.poll()).items():
        if isinstance(view, PollFailure) and view.code == "forbidden":
            raise not_permitted(name, await missing_permissions(name, clients, (*TO_LOOK_AT_A_CLUSTER, *TO_RESTORE)))


async def _read_target(name: str, view: NodeView, clients: Clients) -> Target:
    (modules,) = await clients.run(name, ("INFO", "modules"))
    # Valkey 9.1 lists its own Lua as a module.
    has_modules = re.search("^module:name=(?!lua,)", str(modules), re.MULTILINE) is not None
    settings = await read_settings(name, clients, LIMITS) or {}
    server = ServerInfo(view.flavor, view.version, "", snapshot_format=view.snapshot_format)
    return Target(server, settings, has_modules, view.cluster_mode)


async def fill(cluster: Deployment, data: SourceData, reporter: Reporter, options: LoadOptions) -> Loaded:
    """Load the parts of the data in order, verify them, and wait for the replicas to catch up."""
    async with cluster.clients() as clients, AsyncExitStack() as stack:
        shards = await _find_shards(cluster, clients, options.emptied)
        primaries = Primaries(clients, {name: shard.slots for name, shard in shards.items()}, options.timeout)
        filling = _Filling(cluster, primaries, await _command_table(primaries, data), reporter, options)
        if options.emptied is None:
            await filling.check(data)
        if has_large_values(data) and cluster.discovery.has_slots:
            await stack.enter_async_context(without_failovers(cluster, clients, reporter))
        await filling.load(data)
        if filling.result.evicted:
            reporter.warn(describe_evictions(filling.result.evicted))
        for name in await _wait_for_replicas(primaries, shards):
            reporter.warn(f"the replicas of {name} are still copying the data: {cluster.command('wait')}")
    if filling.failed_lines:
        message = f"{plural(filling.failed_lines, 'line')} failed, and all others have run"
        hint = f"correct and load only these: {'; '.join(filling.failures)}"
        raise NodeFailed(message, code="refused", hint=hint)
    return filling.result


async def check_commands(ctx: OperationContext[D], views: Views, data: SourceData, options: LoadOptions) -> bool:
    """Run only the first step of `load_data`: raise an error for anything that the servers would reject.

    Any server will do, because no keys are queried. Return False if `views` has no responding server.
    """
    nodes = responding_servers(views)
    if not nodes:
        return False
    primaries = Primaries(ctx.clients, {min(nodes): gaps(())}, options.timeout)
    await _Filling(ctx.deployment, primaries, await _command_table(primaries, data), ctx.reporter, options).check(data)
    return True


async def _command_table(primaries: Primaries, data: SourceData) -> CommandTable:
    return await CommandTable.read(primaries, {name for each in data.scripts for name in each.outline.commands})


class _Shard(NamedTuple):
    slots: Sequence[SlotRange]
    replica_count: int


async def _find_shards(cluster: Deployment, clients: Clients, layout: Layout | None) -> dict[str, _Shard]:
    """Return the shards by primary name. The servers are only queried if the layout is unknown."""
    if layout is not None:
        return {shard.primary: _Shard(shard.slots, len(shard.replicas)) for shard in layout.shards}
    owners = await slot_owners(cluster, clients)
    return {name: _Shard(view.slots, len(view.attached)) for name, view in owners.items()}


@dataclass(slots=True)
class _Filling:
    """The state of one `load_data` call."""

    cluster: Deployment
    primaries: Primaries
    table: CommandTable
    reporter: Reporter
    options: LoadOptions
    result: Loaded = field(default_factory=Loaded)
    failed_lines: int = 0
    failures: list[str] = field(default_factory=list)

    @property
    def _first_time(self) -> bool:
        return self.options.emptied is None

    async def check(self, data: SourceData) -> None:
        """Raise `NodeFailed` for anything that the servers would reject, as far as they can tell in advance."""
        node = self.primaries.clients.names[0]
        if data.snapshots:
            has_functions = any(snapshot.functions for snapshot in data.snapshots)
            needed = (*TO_RESTORE, *TO_LOAD_FUNCTIONS) if has_functions else TO_RESTORE
            rules = await missing_permissions(node, self.primaries.clients, needed)
            if rules:
                raise not_permitted(node, rules)
        if self.options.keep_going or not data.scripts:
            return
        used = {name for commands in data.scripts for name in commands.outline.commands}
        for commands in data.scripts:
            await check_script(
                commands, self.table, more_commands=b"MODULE" in used, has_slots=self.cluster.discovery.has_slots
            )
        # ACL commands in a script may change the permissions.
        if b"ACL" not in used:
            await check_permissions(
                self.cluster, node, [line for each in data.scripts for line in each.outline.examples]
            )

    async def load(self, data: SourceData) -> None:
        for place, part in enumerate(data.parts):
            sequel = ResumeHint(data.parts[:place], part, data.parts[place + 1 :])
            try:
                await self._load_part(part, sequel)
            except NodeFailed as error:
                error.hint = self._advice(error, sequel)
                raise

    def _advice(self, error: NodeFailed, sequel: ResumeHint) -> str:
        cause = _remedy(error, allow_eviction=self.options.allow_eviction)
        if self.options.disposable:
            return f"{cause}, and begin again"
        if self.options.first_data and sequel.has_run_commands:
            return f"{cause}; then delete its keys, and load the data anew: {self.cluster.command('reset')}"
        return sequel.advice(error, cause)

    async def _load_part(self, part: SnapshotGroup | CommandFile, sequel: ResumeHint) -> None:
        evictions = await Evictions.count(self.primaries) if self._first_time else None
        try:
            if isinstance(part, SnapshotGroup):
                await self._load_snapshots(part, evictions, sequel)
            else:
                await self._run_script(part, sequel)
                if evictions is not None:
                    await self._check_evictions(evictions)
        except NodeFailed as error:
            if evictions is not None and error.code == "refused":
                await evictions.warn_of_new_ones(self.reporter)
            raise
        except anyio.get_cancelled_exc_class():
            if isinstance(part, SnapshotGroup) and sequel.has_run_commands:
                self._say_how_to_go_on("loading", sequel.load_again)
            raise

    async def _check_evictions(self, evictions: Evictions) -> None:
        if self.options.allow_eviction:
            self.result.evicted += await evictions.count_new_ones()
        else:
            await evictions.refuse_new_ones()

    def _say_how_to_go_on(self, interrupted: str, advice: str) -> None:
        """Report how to resume, except for a new cluster: it is removed, or `status` shows how to complete it."""
        if not self.options.is_seed_data:
            self.reporter.mention("warning.raised", message=f"{interrupted} was interrupted; to go on, {advice}")

    async def _load_snapshots(self, part: SnapshotGroup, evictions: Evictions | None, sequel: ResumeHint) -> None:
        """Send the keys and the function libraries. With `evictions`, then verify that the keys have arrived."""
        replace = self.options.replace
        total = sum(contents.keys.total() for contents in part.files.values())
        with self.reporter.phase("fill", f"Loading {plural(total, 'key')}", "", total=total) as phase:
            sent = await restore_keys(self.primaries, part.files, phase, replace=replace)
            self.result.functions += await load_functions(self.primaries, part.files, replace=replace)
            if evictions is not None:
                await sent.proof.check(evictions)
                await self._check_evictions(evictions)
            phase.done_title = f"Loaded {plural(sent.written, 'key')}"
            if sent.expired:
                phase.done_title += f"; {sent.expired} had expired"
        # `load` has this number in its result. `create` and `reset` do not.
        if sent.existing and self.options.is_seed_data and self._first_time:
            self.reporter.warn(sequel.about_skipped_keys(sent.existing))
        self.result.keys += sent.written
        self.result.existing += sent.existing
        self.result.expired += sent.expired

    async def _run_script(self, part: CommandFile, sequel: ResumeHint) -> None:
        options = self.options
        node_lines = Broadcaster(self.cluster, self.primaries)
        many_at_once = options.disposable or options.keep_going or part.script.many_at_once
        run = ScriptRun(part.script, self.table, node_lines, many_at_once, options.keep_going)
        total = part.outline.total
        title = f"Ran {plural(total, 'command')}"
        try:
            with self.reporter.phase("run", f"Running {part.name}", title, total=total) as phase:
                await run.run(phase)
        except anyio.get_cancelled_exc_class():
            self._say_how_to_go_on(f"`{part.name}`", f"{run.advice_after_interruption()}{sequel.about_others}")
            raise
        finally:
            self._note_failures(part, run)
        self.result.commands += total
        if self._first_time or node_lines.missed:
            for warning in node_lines.warnings(part.name):
                self.reporter.warn(warning)

    def _note_failures(self, part: CommandFile, run: ScriptRun) -> None:
        for reason, spans in run.failures.items():
            self.reporter.mention("warning.raised", message=f"`{part.name}`, {spans_text(spans)} failed: {reason}")
        failed = [span for spans in run.failures.values() for span in spans]
        if failed:
            self.failed_lines += len(failed)
            self.failures.append(f"`{part.name}`, {spans_text(failed)}")


def _remedy(error: NodeFailed, *, allow_eviction: bool) -> str:
    """Return a hint on how to fix the cause of a failed load."""
    if error.code == "keys-missing":
        return error.hint
    if "OOM command not allowed" not in error.message:
        return ANY_REMEDY
    if allow_eviction:
        return "use a `maxmemory-policy` such as allkeys-lru, with a `maxmemory` well above `repl-backlog-size`"
    return "raise `maxmemory`"


async def _wait_for_replicas(primaries: Primaries, shards: Mapping[str, _Shard]) -> list[str]:
    """Wait until the replicas have all data, and return the primaries whose replicas took too long."""
    # WAIT gets half of the timeout, so that its reply arrives in time.
    milliseconds = f"{primaries.timeout * 1000 / 2:.0f}"
    # A newly promoted primary may not have a replica yet.
    names = [name for name in primaries.clients.names if name in shards]
    waits = {name: [("WAIT", str(shards[name].replica_count), milliseconds)] for name in names}
    late = []
    for name, (up_to_date,) in (await primaries.send(waits)).items():
        # A server that does not allow WAIT replies with an error instead of a number.
        if isinstance(up_to_date, int) and up_to_date < shards[name].replica_count:
            late.append(name)
    return late
