"""Assigns replicas to primaries, so that the failure of a host or zone does as little harm as possible.

`place_nodes` does this for a new cluster, and also chooses the primaries. `place_replicas` does it for new replicas of
an existing cluster. Both start from a simple arrangement, which `_Arrangement` improves. A shard is represented by the
failure domains of its nodes, the primary's first.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import zip_longest
from typing import NamedTuple, TypeVar

from valkey_bootstrap.planning.failure_domains import (
    DomainKind,
    FailureDomain,
    ShardDomains,
    can_survive,
    find_outages,
    max_lost_primaries,
    spanned_kinds,
)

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

_SECOND_SEARCH_LIMIT = 200
"""For up to this number of nodes, all swaps are tried again after those for survival. With more, that is too slow."""

_MAX_PAIRS = 2**20
"""More than the number of pairs among 1000 nodes."""


def _outweighing(cost: int) -> int:
    """Return a cost that is higher than this one for all pairs of nodes together."""
    return cost * _MAX_PAIRS


# The rules of docs/internals/placement.md, the least important first. A pair of nodes that breaks a rule adds its cost.
# The total is a single integer, so that the search can add and compare it quickly.
_PRIMARIES_SHARE_ZONE = 1
_PRIMARIES_SHARE_HOST = _outweighing(_PRIMARIES_SHARE_ZONE)
_SHARD_MEMBERS_SHARE_ZONE = _outweighing(_PRIMARIES_SHARE_HOST)
_REPLICA_SHARES_PRIMARY_ZONE = _outweighing(_SHARD_MEMBERS_SHARE_ZONE)
_SHARD_MEMBERS_SHARE_HOST = _outweighing(_REPLICA_SHARES_PRIMARY_ZONE)
_REPLICA_SHARES_PRIMARY_HOST = _outweighing(_SHARD_MEMBERS_SHARE_HOST)
_ZONE_OUTAGE = _outweighing(_REPLICA_SHARES_PRIMARY_HOST)
_HOST_OUTAGE = _outweighing(_ZONE_OUTAGE)
_TWO_VACANCIES_IN_SHARD = _outweighing(_HOST_OUTAGE)

_OUTAGE_COSTS: Mapping[DomainKind, int] = {"host": _HOST_OUTAGE, "zone": _ZONE_OUTAGE}

_VACANT = FailureDomain("")
"""Pads the smaller shards in `place_replicas`, so that a replica can be swapped into them."""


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
    """Return the best placement found for primaries with these replica counts. `domains` has each node's host and zone.

    It survives the loss of any host or zone if that is possible. Beyond that, as few nodes as possible share a host or
    zone: see the rules above, and `colocation_cost`. For up to 8 nodes, the result is optimal. The placement of
    `valkey-cli --cluster create` is preferred if it is equally good (valkey-cli.c, clusterManagerCommandCreate).
    """
    if not replicas or min(replicas) < 0 or len(replicas) + sum(replicas) != len(domains):
        raise ValueError(f"{len(domains)} places cannot hold primaries with {list(replicas)} replicas")
    shard_count = len(replicas)

    # 1. Order the nodes round-robin across hosts. valkey-cli then moves the first replica to the end, so that a
    #    primary's first choice is on the next host.
    order = interleave(domains)
    cli_order = [*order[:shard_count], *order[shard_count + 1 :], *order[shard_count : shard_count + 1]]
    cli_domains = [domains[node] for node in cli_order]

    # 2. Arrange them as valkey-cli does, and by all rules. Take the cheaper arrangement.
    cli_arrangement = _greedy_arrangement(cli_domains, replicas, all_rules=False)
    best = _greedy_arrangement(cli_domains, replicas, all_rules=True)
    if len(set(domains)) > 1:
        best.improve()
    if cli_arrangement.cost <= best.cost:
        best = cli_arrangement
    best = _ensure_survival(best)

    # 3. An arrangement has only failure domains. Put a node of that domain into each position. Rank 0 is a primary.
    positions = best.assign(domains, cli_order if best is cli_arrangement else order)
    primary_by_shard = {position.shard: node for node, position in positions.items() if position.rank == 0}
    primary_nodes = [primary_by_shard[shard] for shard in range(shard_count)]
    replica_nodes = [node for node in order if positions[node].rank > 0]
    return Placement((*primary_nodes, *replica_nodes), tuple(positions[node].shard for node in replica_nodes))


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
            arrangement.add(_Position(index, len(shard)), _VACANT)
    arrangement.improve()
    positions = arrangement.assign(replicas, range(len(replicas)))
    return [positions[node].shard for node in range(len(replicas))]


def choose_zone(zones: Sequence[str], host: str, shard: Sequence[FailureDomain]) -> str:
    """Return the best zone for a new replica of a shard, by the rules of `place_nodes`. The first one wins a tie."""
    arrangement = _Arrangement([shard])
    position = _Position(0, len(shard))
    return min(zones, key=lambda zone: arrangement.added_cost(position, FailureDomain(host, zone)))


def colocation_cost(first: FailureDomain, second: FailureDomain, *, with_primary: bool = False) -> int:
    """Return the cost of two nodes of one shard sharing a host or a zone, or 0 if they share neither.

    `with_primary` is whether one of them is the primary.
    """
    if first.host == second.host == _VACANT.host:
        return _TWO_VACANCIES_IN_SHARD  # only when replicas are added: the shards must stay even in size
    cost = 0
    if first.host == second.host:
        cost += _SHARD_MEMBERS_SHARE_HOST
        if with_primary:
            cost += _REPLICA_SHARES_PRIMARY_HOST
    if first.zone and first.zone == second.zone:
        cost += _SHARD_MEMBERS_SHARE_ZONE
        if with_primary:
            cost += _REPLICA_SHARES_PRIMARY_ZONE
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


def _ensure_survival(arrangement: _Arrangement) -> _Arrangement:
    """Return an arrangement that survives the loss of any host, and of any zone, where that is possible.

    The input is kept unless another survives more. Coming closer to survival is not worth breaking the other rules.
    """
    shards = arrangement.domains_by_shard()
    domains = [domain for shard in shards for domain in shard]
    replicas = [len(shard) - 1 for shard in shards]
    kinds = [kind for kind in spanned_kinds(shards) if can_survive(domains, replicas, kind)]

    def survived(candidate: _Arrangement) -> list[bool]:
        return [not find_outages(candidate.domains_by_shard(), kind) for kind in kinds]

    if all(survived(arrangement)):
        return arrangement
    improved = _SurvivingArrangement(shards, kinds)
    improved.remove_outages()
    if len(domains) <= _SECOND_SEARCH_LIMIT:
        improved.improve()
    return max(arrangement, improved, key=survived)


def _round_robin(groups: Iterable[Sequence[_T]]) -> list[_T]:
    """Return the first of each group, then the second of each, and so on."""
    return [item for row in zip_longest(*groups) for item in row if item is not None]


def _greedy_arrangement(domains: Sequence[FailureDomain], replicas: Sequence[int], *, all_rules: bool) -> _Arrangement:
    """Return the arrangement that valkey-cli would choose. `domains` starts with those of the primaries.

    First, each primary gets the number of replicas that all have in common, always picking the first of the best
    remaining nodes. Extra replicas are then assigned round-robin. valkey-cli only avoids the primary's host. With
    `all_rules`, the full cost function applies.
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
                if all_rules:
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

    def __init__(self, shards: Iterable[Sequence[FailureDomain | None]]) -> None:
        self.shards: _Shards = [list(shard) for shard in shards]
        self.positions: list[_Position] = []
        """The positions whose nodes can be swapped."""
        self.cost = 0
        self._primaries: dict[DomainKind, Counter[str]] = {"host": Counter(), "zone": Counter()}

    def add(self, position: _Position, domain: FailureDomain) -> None:
        """Append a position to a shard, and put a node in it."""
        self.shards[position.shard].append(None)
        self.positions.append(position)
        self._put(position, domain)

    def added_cost(self, position: _Position, domain: FailureDomain) -> int:
        """Return the cost that a node of this failure domain adds in a position. The node that is there is ignored."""
        cost = 0
        own_rank = position.rank
        for rank, other in enumerate(self.shards[position.shard]):
            if other is not None and rank != own_rank:
                cost += colocation_cost(domain, other, with_primary=own_rank == 0 or rank == 0)
        if own_rank == 0:
            cost += _PRIMARIES_SHARE_HOST * self._other_primaries(position.shard, "host", domain.host)
            if domain.zone:
                cost += _PRIMARIES_SHARE_ZONE * self._other_primaries(position.shard, "zone", domain.zone)
        return cost

    def _other_primaries(self, shard: int, kind: DomainKind, name: str) -> int:
        """Return how many primaries of other shards are on a host or in a zone."""
        count = self._primaries[kind].get(name, 0)
        own = self.shards[shard][0]
        if own is not None and own.name(kind) == name:
            return count - 1
        return count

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

    def domains_by_shard(self) -> ShardDomains:
        return [[domain for domain in shard if domain is not None] for shard in self.shards]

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
            self._primaries["host"][domain.host] += delta
            self._primaries["zone"][domain.zone] += delta

    def _try_swaps(self, position: _Position, candidates: Iterable[FailureDomain]) -> bool:
        """Swap the node in this position with another if that lowers the cost. Return whether it was swapped."""
        cost = self.added_cost(position, self._domain_at(position))
        better = {candidate for candidate in candidates if cost and self.added_cost(position, candidate) < cost}
        for other in self.positions:
            if position.rank == other.rank == 0:
                continue  # Swapping two primaries is equivalent to swapping their replicas.
            # A swap between two shards helps only if one of the nodes fits better. If only the other one does, the swap
            # is found when that node's position is tried.
            may_help = other.shard == position.shard or (better and self._domain_at(other) in better)
            if may_help and self._saving(position, other) > 0:
                self._swap(position, other)
                return True
        return False

    def _saving(self, position: _Position, other: _Position) -> int:
        """Return by how much a swap would lower the cost. It must not be between two primaries."""
        first = self._domain_at(position)
        second = self._domain_at(other)
        if first == second:
            return 0
        if position.shard != other.shard:
            # Neither node's cost depends on the other node, so the swap need not be made and undone.
            before = self.added_cost(position, first) + self.added_cost(other, second)
            return before - self.added_cost(position, second) - self.added_cost(other, first)
        self._swap(position, other)
        after = self.cost
        self._swap(position, other)
        return self.cost - after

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


class _SurvivingArrangement(_Arrangement):
    """An arrangement whose cost ranks survival first, for the kinds of failure domain that it `can_survive`.

    Swaps always reach survival, at any size. For hosts, and likewise for zones:

    1. A shard is entirely on host A. Then another shard has two nodes elsewhere, and can trade a replica for one on A.
    2. A has too many primaries. Then a host B with room for a primary has a replica, which can swap places with a
       primary on A. If that would put a whole shard on one host, the same swap is possible within that shard.
    """

    def __init__(self, shards: ShardDomains, kinds: Sequence[DomainKind]) -> None:
        super().__init__([None] * len(shard) for shard in shards)
        self._kinds = kinds
        self._max_primaries = max_lost_primaries(len(shards))
        for index, shard in enumerate(shards):
            for rank, domain in enumerate(shard):
                self.positions.append(_Position(index, rank))
                self._put(_Position(index, rank), domain)

    def added_cost(self, position: _Position, domain: FailureDomain) -> int:
        cost = super().added_cost(position, domain)
        for kind in self._kinds:
            name = domain.name(kind)
            if not name:
                continue
            if position.rank == 0 and self._other_primaries(position.shard, kind, name) >= self._max_primaries:
                cost += _OUTAGE_COSTS[kind]
            if self._has_rest_of_shard(position, kind, name):
                cost += _OUTAGE_COSTS[kind]
        return cost

    def remove_outages(self) -> None:
        """Give each node that contributes to an outage its best swap, until none of them has one that helps."""
        cost_before = None
        while self.cost != cost_before:
            cost_before = self.cost
            for position in self.positions:
                if self.added_cost(position, self._domain_at(position)) >= min(_OUTAGE_COSTS.values()):
                    self._make_best_swap(position)

    def _make_best_swap(self, position: _Position) -> None:
        others = [other for other in self.positions if position.rank > 0 or other.rank > 0]
        best = max(others, key=partial(self._saving, position))
        if self._saving(position, best) > 0:
            self._swap(position, best)

    def _has_rest_of_shard(self, position: _Position, kind: DomainKind, name: str) -> bool:
        """Return whether a host or zone has all other nodes of this position's shard."""
        for rank, other in enumerate(self.shards[position.shard]):
            if rank != position.rank and (other is None or other.name(kind) != name):
                return False
        return True
