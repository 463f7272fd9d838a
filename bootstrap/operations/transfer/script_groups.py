"""Decides which lines of a script are sent together. All functions are pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.data.script import ANY_TYPE, ScriptLine, safe_key_type
from valkey_bootstrap.planning.slots import format_ranges, key_slot, merge
from valkey_bootstrap.reconcile.connections.base import Reply
from valkey_bootstrap.reconcile.rules.command_info import Keys, unchecked_keys

_MISSING = b"none"
"""The reply of `TYPE` for a key that does not exist."""


@dataclass(frozen=True, slots=True)
class LineGroup:
    """Lines that are sent together: consecutive lines with keys, or a single line without.

    Args:
        keys: line number -> the keys of that line.
        slots: the slot of each line. Empty for a line without keys.
    """

    lines: Sequence[ScriptLine]
    keys: Mapping[int, Keys]
    slots: Sequence[int]

    @classmethod
    def of(cls, lines: Sequence[ScriptLine], keys: Mapping[int, Keys]) -> LineGroup:
        return cls(lines, keys, [key_slot(keys[line.number][0]) for line in lines if keys[line.number]])


Batch = Sequence[LineGroup]
"""The groups of the lines that were read from a file at once."""


def reject_cross_slot(line: ScriptLine) -> ScriptLine:
    """Replace a line that a node may accept with keys in different slots by one that gets the `CROSSSLOT` error."""
    keys = unchecked_keys(line.args)
    return ScriptLine(line.number, [b"EXISTS", *keys], line.last) if len(set(map(key_slot, keys))) > 1 else line


def pipelined_groups(lines: Sequence[ScriptLine], keys: Mapping[int, Keys]) -> Iterator[list[ScriptLine]]:
    """Group consecutive lines that have keys. A keyless line gets its own group, so it waits for all earlier lines."""
    group: list[ScriptLine] = []
    for line in lines:
        if keys[line.number]:
            group.append(line)
            continue
        if group:
            yield group
            group = []
        yield [line]
    if group:
        yield group


def safe_groups(
    lines: Sequence[ScriptLine], keys: Mapping[int, Keys], types: dict[bytes, Reply]
) -> Iterator[list[ScriptLine]]:
    """Yield groups in which only the last line can fail. `types` is updated to track the commands' effects."""
    for pipeline in pipelined_groups(lines, keys):
        group = []
        for line in pipeline:
            group.append(line)
            if _can_fail(line, keys[line.number], types):
                yield group
                group = []
        if group:
            yield group


def _can_fail(line: ScriptLine, keys: Keys, types: dict[bytes, Reply]) -> bool:
    needed_type = safe_key_type(line.args)
    if needed_type is None:
        _forget_types(types, keys)
        return True
    if needed_type == ANY_TYPE:
        return False
    current_type = types.get(keys[0])
    types[keys[0]] = needed_type
    return current_type not in (needed_type, _MISSING)


def _forget_types(types: dict[bytes, Reply], keys: Keys) -> None:
    """Forget the types that a command with these keys may change. A keyless one, like `FLUSHALL`, may change all."""
    if not keys:
        types.clear()
    for key in keys:
        types.pop(key, None)


def format_lines(numbers: Collection[int]) -> str:
    """Return a string such as ``line 7`` or ``lines 3-5,9``."""
    noun = "line" if len(numbers) == 1 else "lines"
    return f"{noun} {format_ranges(merge(numbers))}"
