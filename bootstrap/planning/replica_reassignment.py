"""Decides which replicas of a running cluster should move to other primaries. Each move requires a full sync."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from valkey_bootstrap.planning.layout import Layout, Shard, make_layout

_Assignment = Mapping[str, str]
"""Maps each replica to its primary."""


class _AssignmentCost(NamedTuple):
    """The drawbacks of an assignment, the most severe first."""

    without_replica: int
    without_replica_elsewhere: int
    on_primary_host: int


def plan_reassignment(layout: Layout, hosts: Mapping[str, str], movable: Collection[str]) -> Layout:
    """Return the layout in which as many primaries as possible have a replica, and as few as possible share its host.

    Only `movable` nodes get other primaries or replicas. No shard becomes larger than the largest one is now.
    """
    primaries = [shard.primary for shard in layout.shards if shard.slots and shard.primary in movable]
    initial = {name: shard.primary for shard in layout.shards if shard.primary in primaries for name in shard.replicas}
    current: _Assignment = initial
    while True:
        candidates = (current, *_candidate_assignments(current, primaries, hosts, movable))
        best = min(candidates, key=lambda assignment: _assignment_cost(assignment, primaries, hosts))
        if best is current:
            break
        current = best
    unchanged = [shard for shard in layout.shards if shard.primary not in primaries]
    slots = {shard.primary: shard.slots for shard in layout.shards}
    return make_layout([*unchanged, *(Shard(name, slots[name], _replicas_of(name, current)) for name in primaries)])


def _replicas_of(primary: str, assignment: _Assignment) -> tuple[str, ...]:
    return tuple(name for name, assigned in assignment.items() if assigned == primary)


def _candidate_assignments(
    assignment: _Assignment, primaries: Collection[str], hosts: Mapping[str, str], movable: Collection[str]
) -> Iterator[_Assignment]:
    """Yield assignments that may be better: with a replica moved to a smaller shard, or with two replicas swapped."""
    sizes = {primary: len(_replicas_of(primary, assignment)) for primary in primaries}
    replicas = [name for name in assignment if name in movable]
    colocated = [name for name in replicas if hosts[name] == hosts[assignment[name]]]
    for name in replicas:
        for primary, size in sizes.items():
            if size < sizes[assignment[name]] and (size == 0 or name in colocated):
                yield {**assignment, name: primary}
    for name in colocated:
        for other in replicas:
            yield {**assignment, name: assignment[other], other: assignment[name]}


def _assignment_cost(assignment: _Assignment, primaries: Collection[str], hosts: Mapping[str, str]) -> _AssignmentCost:
    separated = [primary for name, primary in assignment.items() if hosts[name] != hosts[primary]]
    return _AssignmentCost(
        without_replica=len(primaries) - len(set(assignment.values())),
        without_replica_elsewhere=len(primaries) - len(set(separated)),
        on_primary_host=len(assignment) - len(separated),
    )
