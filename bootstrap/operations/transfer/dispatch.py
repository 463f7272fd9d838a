"""Routes script lines to the primaries that own their keys, and follows slot migrations and failovers."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import anyio

from valkey_bootstrap.data.script import ScriptLine
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.operations.transfer.command_table import Keys
from valkey_bootstrap.operations.transfer.primaries import Primaries, Replies
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.nodes import RawCommand, Reply, ServerError

_NOT_RUN = re.compile(r"(?P<kind>MOVED|ASK) (?P<slot>\d+) |TRYAGAIN |CLUSTERDOWN ")
"""The errors that mean a command has not run, and can be retried."""
_RETRY_SECONDS = 0.05


@dataclass(slots=True)
class DispatchResult:
    """The result of dispatching some lines. Every line that is not listed here has run.

    Args:
        failed: line number -> why a server rejected the line.
        uncertain: the lines that may have run, or have run on only some primaries.
        error: the connection error that caused the uncertainty, if any.
    """

    failed: dict[int, str] = field(default_factory=dict)
    uncertain: set[int] = field(default_factory=set)
    lost: BootstrapError | None = None


class _Refused(NamedTuple):
    line: ScriptLine
    reason: str


@dataclass(slots=True)
class Dispatcher:
    """Runs script lines. It tracks the selected database, because a redirection uses a different connection."""

    primaries: Primaries
    database: bytes = b"0"

    async def run_everywhere(self, line: ScriptLine) -> DispatchResult:
        """Run a line without a key on all primaries."""
        replies, errors = await self._send_to_primaries(line)
        refusals = [reply.text for (reply,) in replies.values() if isinstance(reply, ServerError)]
        outcome = DispatchResult(lost=next(iter(errors.values()), None))
        if refusals:
            outcome.failed[line.number] = refusals[0]
        if errors or 0 < len(refusals) < len(replies):
            outcome.uncertain.add(line.number)
        if not refusals and line.words[0].upper() == b"SELECT":
            self.database = line.words[1]
        return outcome

    async def _send_to_primaries(self, line: ScriptLine) -> tuple[Replies, Mapping[str, BootstrapError]]:
        """Send a line to each primary. If one has been demoted, resend the line to the promoted node."""
        asked = self.primaries.clients.names
        replies, errors = await self.primaries.try_to_send(dict.fromkeys(asked, (line.words,)))
        demoted = {name for name, (reply,) in replies.items() if str(reply).startswith("READONLY")}
        if errors or not demoted:
            return replies, errors
        await self.primaries.look_again()
        new = [name for name in self.primaries.clients.names if name not in asked]
        if len(new) < len(demoted):
            return replies, errors
        more, errors = await self.primaries.try_to_send(dict.fromkeys(new, (("SELECT", self.database), line.words)))
        kept = {name: own for name, own in replies.items() if name not in demoted}
        return kept | {name: own[1:] for name, own in more.items()}, errors

    async def run(self, lines: Sequence[ScriptLine], keys: Mapping[int, Keys]) -> DispatchResult:
        """Run lines that have keys. Lines for the same key run in order."""
        owner_of = self.primaries.owner_of
        by_primary: defaultdict[str, list[ScriptLine]] = defaultdict(list)
        for line in lines:
            by_primary[owner_of[key_slot(keys[line.number][0])]].append(line)
        commands = {name: [line.words for line in own] for name, own in by_primary.items()}
        outcome = DispatchResult()
        refused = self._note(outcome, by_primary, *await self.primaries.try_to_send(commands))

        deadline = anyio.current_time() + self.primaries.timeout
        while (again := _repeatable(refused, lines, keys, outcome)) and anyio.current_time() < deadline:
            refused = await self._send_again(again, keys, outcome)
            if refused:
                await anyio.sleep(_RETRY_SECONDS)
        return outcome

    def _note(
        self,
        outcome: DispatchResult,
        sent: Mapping[str, Sequence[ScriptLine]],
        replies: Mapping[str, Sequence[Reply]],
        errors: Mapping[str, BootstrapError],
    ) -> list[_Refused]:
        """Add the replies to `result`, and return the rejected lines in order."""
        for name, error in errors.items():
            outcome.lost = error
            outcome.uncertain.update(line.number for line in sent[name])
        refused = [
            _Refused(line, reply.text)
            for name, own in replies.items()
            for line, reply in zip(sent[name], own, strict=True)
            if isinstance(reply, ServerError)
        ]
        outcome.failed.update((line.number, reason) for line, reason in refused)
        return sorted(refused, key=lambda each: each.line.number)

    async def _send_again(
        self, again: Sequence[_Refused], keys: Mapping[int, Keys], outcome: DispatchResult
    ) -> list[_Refused]:
        importer_of = await self.primaries.look_again()
        sent: defaultdict[str, list[ScriptLine]] = defaultdict(list)
        commands: defaultdict[str, list[RawCommand]] = defaultdict(list)
        for line, reason in again:
            redirection = _NOT_RUN.match(reason)
            assert redirection is not None, "`_repeatable` has chosen it"
            slot = int(redirection["slot"] or key_slot(keys[line.number][0]))
            asking = redirection["kind"] == "ASK" and slot in importer_of
            name = importer_of[slot] if asking else self.primaries.owner_of[slot]
            sent[name].append(line)
            commands[name] += [("ASKING",) if asking else ("PING",), line.words]
            del outcome.failed[line.number]
        replies, errors = await self.primaries.try_to_send(
            {name: [("SELECT", self.database), *own] for name, own in commands.items()}
        )
        # After the reply to SELECT, every second reply belongs to a script line.
        return self._note(outcome, sent, {name: own[2::2] for name, own in replies.items()}, errors)


def _repeatable(
    refused: Sequence[_Refused], lines: Sequence[ScriptLine], keys: Mapping[int, Keys], outcome: DispatchResult
) -> list[_Refused]:
    """Return the redirected lines that can be retried in order: no later line with one of their keys has run."""
    redirected = [each for each in refused if _NOT_RUN.match(each.reason)]
    if not redirected or outcome.lost:
        return []
    last_run = dict(_runs(lines, keys, outcome))
    return [
        each for each in redirected if all(last_run.get(key, 0) < each.line.number for key in keys[each.line.number])
    ]


def _runs(
    lines: Sequence[ScriptLine], keys: Mapping[int, Keys], outcome: DispatchResult
) -> Iterator[tuple[bytes, int]]:
    for line in lines:
        if line.number not in outcome.failed:
            yield from ((key, line.number) for key in keys[line.number])
