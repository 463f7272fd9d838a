"""Runs a command file on a cluster as if sequentially, and reports exactly how far it got."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.script import Script, ScriptLine, next_lines, sure_type
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import PhaseReporter
from valkey_bootstrap.operations.transfer.broadcast import Broadcaster
from valkey_bootstrap.operations.transfer.command_table import CommandTable, Keys
from valkey_bootstrap.operations.transfer.dispatch import Dispatcher, DispatchResult
from valkey_bootstrap.operations.transfer.resume_hint import ANY_REMEDY
from valkey_bootstrap.operations.transfer.script_groups import careful_groups, large_groups, lines_text
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.nodes import Reply

_MOST_REASONS = 50
_OTHER_REASONS = "for other reasons"


@dataclass(slots=True)
class ScriptRun:
    """Runs the lines of one script.

    Args:
        pipelined: do not wait for lines that can fail. After an error, later lines may have run.
        keep_going: continue after lines that a server rejects.
        failures: rejection reason -> the lines rejected for that reason.
    """

    script: Script
    table: CommandTable
    node_lines: Broadcaster
    many_at_once: bool
    keep_going: bool
    failures: defaultdict[str, list[range]] = field(default_factory=lambda: defaultdict(list))
    _confirmed: int = 0
    _under_way: Sequence[ScriptLine] = ()
    _dispatcher: Dispatcher = field(init=False)

    def __post_init__(self) -> None:
        self._dispatcher = Dispatcher(self.table.primaries)

    async def run(self, phase: PhaseReporter) -> None:
        """Run all lines. Raises `NodeFailed` at the first error, with a resume hint that repeats no line."""
        remaining = self.script.lines()
        done = 0
        await self.table.primaries.send_to_all([("SELECT", "0")])
        while lines := await in_thread(next_lines, remaining):
            keys, groups = await self._prepare(lines)
            for group in groups:
                await self._run_group(group, keys)
            done += len(lines)
            phase.progress(done)

    def advice_after_interruption(self) -> str:
        numbers = {line.number for line in self._under_way}
        return self._advice(self._under_way, DispatchResult(uncertain=numbers))

    async def _prepare(self, lines: Sequence[ScriptLine]) -> tuple[Mapping[int, Keys], Iterator[list[ScriptLine]]]:
        try:
            keys = await self.table.find_keys(lines)
            if self.many_at_once:
                return keys, large_groups(lines, keys)
            return keys, careful_groups(lines, keys, await self._ask_for_types(lines))
        except NodeFailed as error:
            raise self._error(error.message, error.code, self._advice((), DispatchResult())) from error

    async def _ask_for_types(self, lines: Sequence[ScriptLine]) -> dict[bytes, Reply]:
        """Return the current type of each key whose command has a `sure_type`."""
        primaries = self.table.primaries
        by_primary: defaultdict[str, list[bytes]] = defaultdict(list)
        for key in {line.words[1] for line in lines if sure_type(line.words) is not None}:
            by_primary[primaries.owner_of[key_slot(key)]].append(key)
        replies = await primaries.send({name: [("TYPE", key) for key in own] for name, own in by_primary.items()})
        return {key: kind for name, own in by_primary.items() for key, kind in zip(own, replies[name], strict=True)}

    async def _run_group(self, group: Sequence[ScriptLine], keys: Mapping[int, Keys]) -> None:
        self._under_way = group
        first = group[0]
        if keys[first.number]:
            outcome = await self._dispatcher.run(group, keys)
        else:
            outcome = await self._dispatcher.run_everywhere(first)
            if not (outcome.failed or outcome.lost):
                await self.node_lines.follow(first)
        # After a failed SELECT, later lines would change the wrong database.
        may_go_on = self.keep_going and first.words[0].upper() != b"SELECT"
        if outcome.lost or (outcome.failed and not may_go_on):
            raise self._stop(group, outcome)
        for line in _among(group, outcome.failed):
            reason = outcome.failed[line.number]
            is_listed = reason in self.failures or len(self.failures) < _MOST_REASONS
            self.failures[reason if is_listed else _OTHER_REASONS].append(_span(line))
        self._confirmed = group[-1].last
        self._under_way = ()

    def _stop(self, group: Sequence[ScriptLine], outcome: DispatchResult) -> NodeFailed:
        first = min((*outcome.failed, *outcome.uncertain))
        self._confirmed = max((line.last for line in group if line.number < first), default=self._confirmed)
        rest = [line for line in group if line.number >= first]
        have_run = len(rest) - len({*outcome.failed, *outcome.uncertain})
        reason = outcome.lost.message if outcome.lost else f"line {first} failed: {outcome.failed[first]}"
        if have_run == 1:
            reason += " (1 later command was under way, and has run)"
        elif have_run:
            reason += f" ({have_run} later commands were under way, and have run)"
        return self._error(reason, outcome.lost.code if outcome.lost else "refused", self._advice(rest, outcome))

    def _advice(self, rest: Sequence[ScriptLine], outcome: DispatchResult) -> str:
        """Return a resume hint with only lines that certainly did not run. `rest` was sent after the confirmed ones."""
        not_run = _among(rest, outcome.failed.keys() - outcome.uncertain)
        if len(not_run) < len(rest):
            advice = f"load only the lines after line {rest[-1].last}"
            if not_run:
                advice += f", and before them {spans_text(map(_span, not_run))}"
        elif self._confirmed:
            advice = f"load only the lines after line {self._confirmed}"
        else:
            advice = "load this file again"
        if self._dispatcher.database != b"0":
            advice += f", with `SELECT {self._dispatcher.database.decode()}` in front"
        if outcome.uncertain:
            advice += f"; look whether {spans_text(map(_span, _among(rest, outcome.uncertain)))} had an effect"
        return advice

    def _error(self, reason: str, code: str, advice: str) -> NodeFailed:
        message = f"`{self.script.name}`: {reason}; the last confirmed line is {self._confirmed}"
        return NodeFailed(message, code=code, hint=f"{ANY_REMEDY}; then {advice}")


def _among(lines: Sequence[ScriptLine], numbers: Collection[int]) -> list[ScriptLine]:
    return [line for line in lines if line.number in numbers] if numbers else []


def _span(line: ScriptLine) -> range:
    """Return the range of file lines that a command occupies. A RESP command spans several."""
    return range(line.number, line.last + 1)


def spans_text(spans: Iterable[range]) -> str:
    return lines_text([number for span in spans for number in span])
