"""Runs a file of commands on a cluster as if one after the other, and stops at the first error.

Commands that cannot fail are sent together. After any other command, the next ones wait for its answer.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice

from valkey_bootstrap.concurrency import in_thread, run_per_node
from valkey_bootstrap.data.files import PIECE
from valkey_bootstrap.data.script import Line, Script, sure_type
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import PhaseReporter
from valkey_bootstrap.planning.slots import SLOTS, SlotRange, key_slot
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.nodes import RawCommand, Reply, ServerError

LINES_AT_ONCE = 2000


class Primaries:
    """The connections to the primaries of a cluster. `owner_of` has the name of each slot's primary."""

    def __init__(self, clients: Clients, slots: Mapping[str, Sequence[SlotRange]], timeout: float) -> None:
        self.clients, self.timeout = clients, timeout
        self.owner_of = [""] * SLOTS
        for name, ranges in slots.items():
            for first, last in ranges:
                self.owner_of[first : last + 1] = [name] * (last + 1 - first)

    async def send(self, commands: Mapping[str, Sequence[RawCommand]]) -> dict[str, Sequence[Reply]]:
        """Send commands to several primaries side by side, and return their replies, with bytes for text."""
        if len(commands) == 1:  # a task would take longer than the command
            return {name: await self.clients.run_raw(name, *own, within=self.timeout) for name, own in commands.items()}
        replies, errors = await run_per_node(
            commands, lambda name: self.clients.run_raw(name, *commands[name], within=self.timeout)
        )
        for error in errors.values():
            raise error
        return replies


async def run_script(script: Script, primaries: Primaries, phase: PhaseReporter, *, again: bool) -> None:
    """Run all lines. `again` says that they have run on the same data before, so that no key has a wrong type."""
    lines, done, confirmed = script.lines(), 0, 0
    try:
        await primaries.send({name: [("SELECT", "0")] for name in primaries.clients.names})
        while part := await in_thread(_next_lines, lines):
            keys, sure = await _keys_of(part, primaries)
            types = dict.fromkeys(sure, b"none") if again else await _types_of(sure, primaries)
            for group in _groups(part, keys, types):
                if failed := await _run_group(group, primaries):
                    (number, reason), *others = failed
                    confirmed = max((line[0] for line, _ in group if line[0] < number), default=confirmed)
                    later = sum(line[0] > number for line, _ in group) - len(others)
                    also = f" ({later} later commands were under way, and have run)" if later else ""
                    raise NodeFailed(f"line {number} failed: {reason}{also}", code="refused")  # noqa: TRY301
                confirmed = group[-1][0][0]
            phase.progress(done := done + len(part))
    except NodeFailed as error:
        message = f"`{script.name}`: {error.message}; the last confirmed line is {confirmed}"
        hint = f"correct the cause; if the cluster stays, load only the lines after line {confirmed}"
        raise NodeFailed(message, code=error.code, hint=hint) from error


def _next_lines(lines: Iterator[Line]) -> list[Line]:
    found, size = [], 0
    for line in islice(lines, LINES_AT_ONCE):
        found.append(line)
        if (size := size + sum(map(len, line[1]))) > PIECE:
            break
    return found


async def _keys_of(lines: Sequence[Line], primaries: Primaries) -> tuple[dict[int, Sequence[bytes]], set[bytes]]:
    """Return the keys of each line, and those of the commands that have a `sure_type`."""
    keys: dict[int, Sequence[bytes]] = {number: words[1:2] for number, words in lines if sure_type(words) is not None}
    sure = {own[0] for own in keys.values()}
    others, first = [line for line in lines if line[0] not in keys], primaries.clients.names[0]
    found = (await primaries.send({first: [("COMMAND", "GETKEYS", *words) for _, words in others]}))[first]
    # A command that the server does not understand has no keys. All primaries refuse it.
    return keys | {line[0]: own if isinstance(own, list) else () for line, own in zip(others, found, strict=True)}, sure


async def _types_of(keys: Iterable[bytes], primaries: Primaries) -> dict[bytes, Reply]:
    asked: defaultdict[str, list[bytes]] = defaultdict(list)
    for key in keys:
        asked[primaries.owner_of[key_slot(key)]].append(key)
    replies = await primaries.send({name: [("TYPE", key) for key in own] for name, own in asked.items()})
    return {key: kind for name, own in asked.items() for key, kind in zip(own, replies[name], strict=True)}


Group = list[tuple[Line, Sequence[bytes]]]
"""Lines that are sent together, each with its keys."""


def _groups(lines: Sequence[Line], keys: Mapping[int, Sequence[bytes]], types: dict[bytes, Reply]) -> Iterator[Group]:
    """Yield lines in groups of which only the last one can fail. `types` follows what the commands do."""
    group: Group = []
    for number, words in lines:
        own, needed = keys[number], sure_type(words)
        group.append(((number, words), own))
        sure = needed == b"" or (needed is not None and types.get(own[0]) in (needed, b"none"))
        if needed:
            types[own[0]] = needed
        elif needed is None:
            for key in own or list(types):
                types.pop(key, None)
        if not sure:
            yield group
            group = []
    if group:
        yield group


async def _run_group(group: Group, primaries: Primaries) -> list[tuple[int, str]]:
    """Run lines, and return the numbers of those that failed, with the reasons. Those without a key run on all."""
    routed: defaultdict[str, list[Line]] = defaultdict(list)
    for line, keys in group:
        for name in [primaries.owner_of[key_slot(keys[0])]] if keys else primaries.clients.names:
            routed[name].append(line)
    replies = await primaries.send({name: [words for _, words in lines] for name, lines in routed.items()})
    answered = ((line[0], reply) for name in routed for line, reply in zip(routed[name], replies[name], strict=True))
    return sorted({number: reply.text for number, reply in answered if isinstance(reply, ServerError)}.items())
