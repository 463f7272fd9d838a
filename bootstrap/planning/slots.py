"""Slot arithmetic: key to slot, the split of the slots over primaries, and slot ranges as values.

`operations/drivers/cluster/bootstrap.py` assigns these ranges to the servers.
"""

from __future__ import annotations

from binascii import crc_hqx
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import count as count_up

SLOTS = 16384

SlotRange = tuple[int, int]
"""First and last slot, both inclusive."""

_OPENING_BRACE = ord("{")
"""Searching bytes for an integer with `in` is much faster than `bytes.find`."""

_MAX_RANGES_SHOWN = 10

ALL_SLOTS: tuple[SlotRange, ...] = ((0, SLOTS - 1),)
"""What a primary without cluster mode serves: the keys of every slot."""


def key_slot(key: bytes | str) -> int:
    """Return the slot (0..16383) that a key hashes to. Strings are encoded as UTF-8.

    The hash is CRC16/XMODEM of the key, or of its hash tag if there is one. The hash tag is the substring between the
    first '{' and the first '}' after it, unless that is empty (Valkey's cluster.c, keyHashSlot).
    """
    data = key.encode() if isinstance(key, str) else key
    if _OPENING_BRACE in data:
        opening = data.find(b"{")
        closing = data.find(b"}", opening + 1)
        if closing > opening + 1:
            data = data[opening + 1 : closing]
    return crc_hqx(data, 0) % SLOTS


def key_slots(keys: Iterable[bytes]) -> list[int]:
    """Return the slots of many keys, twice as fast as calling `key_slot` for each."""
    return [key_slot(key) if _OPENING_BRACE in key else crc_hqx(key, 0) % SLOTS for key in keys]


@lru_cache(maxsize=64)
def slot_ranges(primaries: int) -> tuple[SlotRange, ...]:
    """Return the slots of each primary, in order. The sizes of the ranges differ by one at most.

    Up to 77 primaries get what `valkey-cli --cluster create` gives them (valkey-cli.c, clusterManagerCommandCreate).
    With more, its rounding errors may move a bound by one slot.
    """
    if not 1 <= primaries <= SLOTS:
        raise ValueError(f"primaries must be 1..{SLOTS}, not {primaries}")
    # Range number `index` ends at index * SLOTS / primaries - 1, rounded half up.
    ends = [(2 * SLOTS * index - primaries) // (2 * primaries) for index in range(1, primaries + 1)]
    starts = [0, *(end + 1 for end in ends[:-1])]
    return tuple(zip(starts, ends, strict=True))


def covering_key(first: int, last: int, prefix: str) -> str:
    """Return a key of the form "{N}prefix" in a slot from `first` to `last`. N is the smallest number that fits.

    The search takes about 16384 / (last - first + 1) hashes.
    """
    if not 0 <= first <= last < SLOTS:
        raise ValueError(f"not a slot range: {first}-{last}")
    return f"{{{_covering_tag(first, last)}}}{prefix}"


def merge(slots: Iterable[int]) -> tuple[SlotRange, ...]:
    """Return the slots as ranges: as few as possible, in ascending order."""
    present = set(slots)
    starts = sorted(slot for slot in present if slot - 1 not in present)
    ends = sorted(slot for slot in present if slot + 1 not in present)
    return tuple(zip(starts, ends, strict=True))


def expand(ranges: Iterable[SlotRange]) -> frozenset[int]:
    return frozenset(slot for first, last in ranges for slot in range(first, last + 1))


def gaps(ranges: Iterable[SlotRange]) -> tuple[SlotRange, ...]:
    """Return the slots that are in none of the ranges. The ranges may overlap, and be in any order."""
    uncovered: list[SlotRange] = []
    next_slot = 0
    for first, last in sorted(ranges):
        if first > next_slot:
            uncovered.append((next_slot, first - 1))
        next_slot = max(next_slot, last + 1)
    if next_slot < SLOTS:
        uncovered.append((next_slot, SLOTS - 1))
    return tuple(uncovered)


def union(ranges: Iterable[SlotRange]) -> tuple[SlotRange, ...]:
    """Merge ranges into as few ascending ranges as possible. The input may overlap, and be in any order."""
    return gaps(gaps(ranges))


def common(some: Iterable[SlotRange], others: Sequence[SlotRange]) -> tuple[SlotRange, ...]:
    """Return the slots that are in `some` as well as in `others`."""
    return gaps((*gaps(some), *gaps(others)))


def count(ranges: Iterable[SlotRange]) -> int:
    """Return how many slots the ranges hold; the ranges must not overlap."""
    return sum(last - first + 1 for first, last in ranges)


def divide(ranges: Iterable[SlotRange], parts: int) -> list[tuple[SlotRange, ...]]:
    """Split the slots into `parts` ordered groups, whose sizes differ by at most one."""
    slots = sorted(expand(ranges))
    return [merge(slots[len(slots) * part // parts : len(slots) * (part + 1) // parts]) for part in range(parts)]


def format_ranges(ranges: Iterable[SlotRange]) -> str:
    """Return the ranges in the given order as CLUSTER NODES writes them, joined by commas: "0-5460,5500"."""
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)


def slots_text(slots: Iterable[int]) -> str:
    """Format slots for a message, such as ``slot 7`` or ``slots 0-5460,5500``."""
    ranges = merge(slots)
    noun = "slot" if count(ranges) == 1 else "slots"
    if len(ranges) > _MAX_RANGES_SHOWN:
        shown = ranges[:_MAX_RANGES_SHOWN]
        return f"{noun} {format_ranges(shown)} and {count(ranges) - count(shown)} more"
    return f"{noun} {format_ranges(ranges)}"


def is_partition(ranges: Sequence[SlotRange]) -> bool:
    """Return whether the ranges hold every slot exactly once."""
    return count(ranges) == SLOTS and not gaps(ranges)


@lru_cache(maxsize=SLOTS)
def _covering_tag(first: int, last: int) -> int:
    return next(tag for tag in count_up() if first <= key_slot(b"%d" % tag) <= last)
