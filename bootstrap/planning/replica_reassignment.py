"""Decides which replicas of a running cluster should move to other primaries. Each move requires a full sync."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from valkey_bootstrap.planning.layout import Layout, Shard, make_layout

_Choice = Mapping[str, str]
"""Maps each replica to its primary."""


class _Cost(NamedTuple):
    """The drawbacks of an assignment, the most severe first."""

    without_replica: int
    without_replica_elsewhere: int
    on_primary_host: int


def regroup(layout: Layout, hosts: Mapping[str, str], movable: Collection[str]) -> Layout:
    """Return the layout in which as many primaries as possible have a replica, and as few as possible share its host.

    Only `movable` nodes get other primaries or replicas. No shard becomes larger than the largest one is now.
    """
    primaries = [shard.primary for shard in layout.shards if shard.slots and shard.primary in movable]
    present = {name: shard.primary for shard in layout.shards if shard.primary in primaries for name in shard.replicas}
    chosen: _Choice = present
    while True:
        options = (chosen, *_changes(chosen, primaries, hosts, movable))
        best = min(options, key=lambda choice: _cost(choice, primaries, hosts))
        if best is chosen:
            break
        chosen = best
    kept = [shard for shard in layout.shards if shard.primary not in primaries]
    slots = {shard.primary: shard.slots for shard in layout.shards}
    return make_layout([*kept, *(Shard(name, slots[name], _replicas_of(name, chosen)) for name in primaries)])


def _replicas_of(primary: str, choice: _Choice) -> tuple[str, ...]:
    return tuple(name for name, followed in choice.items() if followed == primary)


def _changes(
    choice: _Choice, primaries: Collection[str], hosts: Mapping[str, str], movable: Collection[str]
) -> Iterator[_Choice]:
    """Yield assignments that may be better: with a replica moved to a smaller shard, or with two replicas swapped."""
    sizes = {primary: len(_replicas_of(primary, choice)) for primary in primaries}
    replicas = [name for name in choice if name in movable]
    clashing = [name for name in replicas if hosts[name] == hosts[choice[name]]]
    for name in replicas:
        for primary, size in sizes.items():
            if size < sizes[choice[name]] and (size == 0 or name in clashing):
                yield {**choice, name: primary}
    for name in clashing:
        for other in replicas:
            yield {**choice, name: choice[other], other: choice[name]}


def _cost(choice: _Choice, primaries: Collection[str], hosts: Mapping[str, str]) -> _Cost:
    apart = [primary for name, primary in choice.items() if hosts[name] != hosts[primary]]
    return _Cost(
        without_replica=len(primaries) - len(set(choice.values())),
        without_replica_elsewhere=len(primaries) - len(set(apart)),
        on_primary_host=len(choice) - len(apart),
    )
