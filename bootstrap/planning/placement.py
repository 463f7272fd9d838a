"""Assigns replicas to primaries, so that each shard loses as few nodes as possible when a host or zone fails.

`place_nodes` does this for a new cluster, and also chooses the primaries. `place_replicas` does it for new replicas of
an existing cluster. Both start from a simple arrangement, which `_Arrangement` improves. A shard is represented by the
failure domains of its nodes, the primary's first.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import zip_longest
from typing import NamedTuple, TypeVar

_T = TypeVar("_T")


class _Position(NamedTuple):
    """The position of a node in an arrangement."""

    shard: int
    rank: int  # within the shard: 0 for the primary, 1 and up for replicas


_Shards = list[list["FailureDomain | None"]]
"""The failure domains of the nodes in each shard, None for an empty position."""


class _Solution(NamedTuple):
    """A copy of an arrangement in which every position is filled."""

    cost: int
    shards: _Shards


_EXHAUSTIVE_LIMIT = 8
"""For up to this number of nodes, every arrangement is tried."""

# The rules of docs/internals/placement.md as a single cost. Each pair of nodes that share a zone or a host adds a
# penalty that depends on their roles. Each rule outweighs all later ones, because 1000 nodes form fewer than
# _MAX_PAIRS pairs.
_MAX_PAIRS = 2**20
_ZONE_COST = 1
_HOST_COST = _MAX_PAIRS**2
_VACANCY_COST = _MAX_PAIRS**5
_TWO_PRIMARIES = 1
_TWO_REPLICAS = _MAX_PAIRS**3
_PRIMARY_AND_REPLICA = _MAX_PAIRS**3 + _MAX_PAIRS**4


@dataclass(frozen=True, slots=True)
class FailureDomain:
    """The declared host and zone of a node. The zone "" means unknown, and never counts as shared."""

    host: str
    zone: str = ""


_PLACEHOLDER = FailureDomain("")
"""Fills a position that stays vacant. Two placeholders in one shard cost more than anything else."""


@dataclass(frozen=True, slots=True)
class Placement:
    """The failure domain of each node, and the primary of each replica. The first nodes are the primaries.

    Args:
        order: for each node, the index of its failure domain in the input.
        primary_of: for each replica, the index of its primary.
    """

    order: tuple[int, ...]
    primary_of: tuple[int, ...]


def place_nodes(domains: Sequence[FailureDomain], replicas: Sequence[int]) -> Placement:
    """Return the best placement found for primaries with these replica counts.

    The result is optimal for up to 8 nodes. The placement of `valkey-cli --cluster create` is preferred if it is
    equally good (valkey-cli.c, clusterManagerCommandCreate).
    """
    if not replicas or min(replicas) < 0 or len(replicas) + sum(replicas) != len(domains):
        raise ValueError(f"{len(domains)} places cannot hold primaries with {list(replicas)} replicas")
    order = interleave(domains)
    count = len(replicas)
    # valkey-cli begins with the second replica, so that a primary's first choice is on the next host.
    rotated = [*order[:count], *order[count + 1 :], *order[count : count + 1]]
    rotated_domains = [domains[node] for node in rotated]
    baseline = _greedy_arrangement(rotated_domains, replicas, strict=False)
    best = _greedy_arrangement(rotated_domains, replicas, strict=True)
    if len(set(domains)) > 1:
        best.improve()
    positions = best.assign(domains, order) if best.cost < baseline.cost else baseline.assign(domains, rotated)
    primaries = {position.shard: node for node, position in positions.items() if position.rank == 0}
    others = [node for node in order if positions[node].rank > 0]
    return Placement(
        (*(primaries[shard] for shard in range(count)), *others), tuple(positions[node].shard for node in others)
    )


def explicit_placement(shard_of: Sequence[int]) -> Placement:
    """Return the placement for user-specified shards, numbered from 0. The first node of a shard is its primary."""
    primaries = [shard_of.index(shard) for shard in sorted(set(shard_of))]
    replicas = [node for node in range(len(shard_of)) if node not in primaries]
    return Placement((*primaries, *replicas), tuple(shard_of[node] for node in replicas))


def place_replicas(shards: Sequence[Sequence[FailureDomain]], replicas: Sequence[FailureDomain]) -> list[int]:
    """Return the index of the shard that each new replica joins. No other node changes its shard.

    The smallest shards get the replicas. Ties are broken by the rules of `place_nodes`.
    """
    arrangement = _Arrangement(shards)
    for replica in replicas:
        candidates = [_Position(index, len(shard)) for index, shard in enumerate(arrangement.shards)]
        best = min(candidates, key=lambda position: (position.rank, arrangement.added_cost(position, replica)))
        arrangement.add(best, replica)
    largest = max((position.rank + 1 for position in arrangement.positions), default=0)
    for index, shard in enumerate(arrangement.shards):
        if len(shard) < largest:
            arrangement.add(_Position(index, len(shard)), _PLACEHOLDER)
    arrangement.improve()
    positions = arrangement.assign(replicas, range(len(replicas)))
    return [positions[node].shard for node in range(len(replicas))]


def choose_zone(zones: Sequence[str], host: str, shard: Sequence[FailureDomain]) -> str:
    """Return the best zone for a new replica of a shard, by the rules of `place_nodes`. The first one wins a tie."""
    arrangement = _Arrangement([shard])
    position = _Position(0, len(shard))
    return min(zones, key=lambda zone: arrangement.added_cost(position, FailureDomain(host, zone)))


def colocation_cost(first: FailureDomain, second: FailureDomain) -> int:
    """Return the penalty for two nodes sharing a host or a zone, 0 if they share neither. A host costs more."""
    if first.host == second.host == _PLACEHOLDER.host:
        return _VACANCY_COST
    cost = 0
    if first.host == second.host:
        cost += _HOST_COST
    if first.zone and first.zone == second.zone:
        cost += _ZONE_COST
    return cost


def interleave(domains: Sequence[FailureDomain]) -> list[int]:
    """Return the indexes of `domains` in round-robin order across hosts, with the hosts round-robin across zones.

    Hosts and zones keep the order in which they first appear. Without zones this is the order of valkey-cli.
    """
    by_host: dict[str, list[int]] = {}
    for index, domain in enumerate(domains):
        by_host.setdefault(domain.host, []).append(index)
    by_zone: dict[tuple[str, str], list[str]] = {}
    for host, indexes in by_host.items():
        zone = domains[indexes[0]].zone
        # A host whose zone is unknown counts as a zone of its own.
        key = ("zone", zone) if zone else ("host", host)
        by_zone.setdefault(key, []).append(host)
    return _round_robin(by_host[host] for host in _round_robin(by_zone.values()))


def describe_placement(shards: Sequence[Sequence[FailureDomain]]) -> tuple[str, ...]:
    """Return sentences that describe the impact of losing a host or a zone."""
    domains = [domain for shard in shards for domain in shard]
    pairs = [(shard[0], replica) for shard in shards for replica in shard[1:]]
    lines: list[str] = []
    if len({domain.host for domain in domains}) == 1:
        lines.append("all nodes run on one host: if it fails, the whole cluster fails")
    elif pairs:
        lines.append(_describe_sharing([primary.host == replica.host for primary, replica in pairs], "host"))
    if pairs and any(domain.zone for domain in domains):
        lines.append(_describe_sharing([primary.zone == replica.zone != "" for primary, replica in pairs], "zone"))
    return tuple(lines)


def _describe_sharing(pairs: Sequence[bool], domain: str) -> str:
    if len(pairs) == 1:
        return f"{sum(pairs)} of 1 replica shares a {domain} with its primary"
    return f"{sum(pairs)} of {len(pairs)} replicas share a {domain} with their primary"


def _round_robin(groups: Iterable[Sequence[_T]]) -> list[_T]:
    """Return the first of each group, then the second of each, and so on."""
    return [item for row in zip_longest(*groups) for item in row if item is not None]


def _greedy_arrangement(domains: Sequence[FailureDomain], replicas: Sequence[int], *, strict: bool) -> _Arrangement:
    """Return the arrangement that valkey-cli would choose. `domains` starts with those of the primaries.

    First, each primary gets the number of replicas that all have in common, always picking the first of the best
    remaining nodes. Extra replicas are then assigned round-robin. valkey-cli only avoids the primary's host. With
    `strict`, the full cost function applies.
    """
    arrangement = _Arrangement([()] * len(replicas))
    for shard, primary in enumerate(domains[: len(replicas)]):
        arrangement.add(_Position(shard, 0), primary)
    remaining = list(domains[len(replicas) :])
    per_round = min(replicas)
    while remaining:
        for shard, count in enumerate(replicas):
            for _ in range(min(per_round, count + 1 - len(arrangement.shards[shard]))):
                position = _Position(shard, len(arrangement.shards[shard]))
                candidates = dict.fromkeys(remaining)
                if strict:
                    costs = {domain: arrangement.added_cost(position, domain) for domain in candidates}
                else:
                    costs = {domain: int(domain.host == domains[shard].host) for domain in candidates}
                chosen = min(costs, key=costs.__getitem__)
                remaining.remove(chosen)
                arrangement.add(position, chosen)
        per_round = 1
    return arrangement


class _Arrangement:
    """The failure domains of nodes by shard, and their total cost. Nodes passed to the constructor never move."""

    def __init__(self, shards: Iterable[Sequence[FailureDomain]]) -> None:
        self.shards: _Shards = [list(shard) for shard in shards]
        self.positions: list[_Position] = []
        """The positions whose nodes can be swapped."""
        self.cost = 0
        self._hosts: Counter[str] = Counter()
        self._zones: Counter[str] = Counter()

    def add(self, position: _Position, domain: FailureDomain) -> None:
        """Append a position to a shard, and put a node in it."""
        self.shards[position.shard].append(None)
        self.positions.append(position)
        self._put(position, domain)

    def added_cost(self, position: _Position, domain: FailureDomain) -> int:
        """Return the cost added by putting a node of this failure domain in an empty or new position."""
        cost = 0
        for rank, other in enumerate(self.shards[position.shard]):
            if other is not None:
                weight = _TWO_REPLICAS if position.rank > 0 and rank > 0 else _PRIMARY_AND_REPLICA
                cost += colocation_cost(domain, other) * weight
        if position.rank == 0:
            cost += _TWO_PRIMARIES * _HOST_COST * self._hosts[domain.host]
            if domain.zone:
                cost += _TWO_PRIMARIES * _ZONE_COST * self._zones[domain.zone]
        return cost

    def improve(self) -> None:
        """Swap nodes while that lowers the cost. If there are few nodes, also search exhaustively."""
        domains = set(map(self._domain_at, self.positions))
        improved = True
        while improved:
            improved = False
            for position in self.positions:
                if self._try_swaps(position, domains):
                    improved = True
        if len(self.positions) <= _EXHAUSTIVE_LIMIT:
            current = self._snapshot()
            unplaced = [self._take(position) for position in self.positions]
            self.cost, self.shards = self._search_cheapest(unplaced, current)

    def assign(self, domains: Sequence[FailureDomain], nodes: Iterable[int]) -> dict[int, _Position]:
        """Map each index in `nodes`, in order, to the first remaining position that has its failure domain."""
        remaining: dict[FailureDomain, deque[_Position]] = {}
        for position in self.positions:
            remaining.setdefault(self._domain_at(position), deque()).append(position)
        return {node: remaining[domains[node]].popleft() for node in nodes}

    def _snapshot(self) -> _Solution:
        return _Solution(self.cost, [list(shard) for shard in self.shards])

    def _domain_at(self, position: _Position) -> FailureDomain:
        domain = self.shards[position.shard][position.rank]
        assert domain is not None
        return domain

    def _put(self, position: _Position, domain: FailureDomain) -> None:
        self.cost += self.added_cost(position, domain)
        self.shards[position.shard][position.rank] = domain
        self._count_primary(position, domain, 1)

    def _take(self, position: _Position) -> FailureDomain:
        domain = self._domain_at(position)
        self.shards[position.shard][position.rank] = None
        self._count_primary(position, domain, -1)
        self.cost -= self.added_cost(position, domain)
        return domain

    def _count_primary(self, position: _Position, domain: FailureDomain, delta: int) -> None:
        if position.rank == 0:
            self._hosts[domain.host] += delta
            self._zones[domain.zone] += delta

    def _try_swaps(self, position: _Position, candidates: Iterable[FailureDomain]) -> bool:
        """Swap the node in this position with another if that lowers the cost. Return whether it was swapped."""
        cost_before = self.cost
        domain = self._take(position)
        cost = self.added_cost(position, domain)
        better = {candidate for candidate in candidates if cost and self.added_cost(position, candidate) < cost}
        self._put(position, domain)
        for other in self.positions:
            if other == position or position.rank == other.rank == 0:
                continue  # Swapping two primaries is equivalent to swapping their replicas.
            # A swap between two shards helps only if one of the nodes fits better. If only the other one does, the swap
            # is found when that node's position is tried.
            if other.shard == position.shard or self._domain_at(other) in better:
                self._swap(position, other)
                if self.cost < cost_before:
                    return True
                self._swap(position, other)
        return False

    def _swap(self, position: _Position, other: _Position) -> None:
        first = self._take(position)
        second = self._take(other)
        self._put(position, second)
        self._put(other, first)

    def _search_cheapest(self, remaining: Sequence[FailureDomain], best: _Solution) -> _Solution:
        """Return the cheapest way to fill the empty positions with the remaining nodes, or `best` if none beats it."""
        if self.cost >= best.cost:
            return best
        if not remaining:
            return self._snapshot()
        # Equal shards are interchangeable, and so are the replica positions within a shard.
        empty = [position for position in self.positions if self.shards[position.shard][position.rank] is None]
        distinct = {(position.rank == 0, *self.shards[position.shard]): position for position in empty}
        for position in distinct.values():
            self._put(position, remaining[0])
            best = self._search_cheapest(remaining[1:], best)
            self._take(position)
        return best
