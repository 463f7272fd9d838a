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


class _Seat(NamedTuple):
    """The position of a node in an arrangement."""

    shard: int
    rank: int  # within the shard: 0 for the primary, 1 and up for replicas


_Shards = list[list["FailureDomain | None"]]
"""The failure domains of the nodes in each shard, None for an empty position."""


class _Snapshot(NamedTuple):
    """A copy of an arrangement in which every position is filled."""

    cost: int
    shards: _Shards


_EXACT = 8
"""For up to this number of nodes, every arrangement is tried."""

# The rules of docs/placement.md as a single cost. Each pair of nodes that share a zone or a host adds a penalty that
# depends on their roles. Each rule outweighs all later ones, because 1000 nodes form fewer than _MAX_PAIRS pairs.
_MANY = 2**20
_ZONE = 1
_HOST = _MANY**2
_EMPTY = _MANY**5
_TWO_PRIMARIES = 1
_TWO_REPLICAS = _MANY**3
_PRIMARY_AND_REPLICA = _MANY**3 + _MANY**4


@dataclass(frozen=True, slots=True)
class FailureDomain:
    """The declared host and zone of a node. The zone "" means unknown, and never counts as shared."""

    host: str
    zone: str = ""


_NOBODY = FailureDomain("")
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


def place(places: Sequence[FailureDomain], replicas: Sequence[int]) -> Placement:
    """Return the best placement found for primaries with these replica counts.

    The result is optimal for up to 8 nodes. The placement of `valkey-cli --cluster create` is preferred if it is
    equally good (valkey-cli.c, clusterManagerCommandCreate).
    """
    if not replicas or min(replicas) < 0 or len(replicas) + sum(replicas) != len(places):
        raise ValueError(f"{len(places)} places cannot hold primaries with {list(replicas)} replicas")
    order = interleave(places)
    count = len(replicas)
    # valkey-cli begins with the second replica, so that a primary's first choice is on the next host.
    turned = [*order[:count], *order[count + 1 :], *order[count : count + 1]]
    turned_places = [places[node] for node in turned]
    usual = _dealt(turned_places, replicas, strict=False)
    best = _dealt(turned_places, replicas, strict=True)
    if len(set(places)) > 1:
        best.improve()
    seats = best.assign(places, order) if best.cost < usual.cost else usual.assign(places, turned)
    primaries = {seat.shard: node for node, seat in seats.items() if seat.rank == 0}
    others = [node for node in order if seats[node].rank > 0]
    return Placement((*(primaries[at] for at in range(count)), *others), tuple(seats[node].shard for node in others))


def as_given(shard_of: Sequence[int]) -> Placement:
    """Return the placement for user-specified shards, numbered from 0. The first node of a shard is its primary."""
    primaries = [shard_of.index(shard) for shard in sorted(set(shard_of))]
    replicas = [node for node in range(len(shard_of)) if node not in primaries]
    return Placement((*primaries, *replicas), tuple(shard_of[node] for node in replicas))


def attach(shards: Sequence[Sequence[FailureDomain]], replicas: Sequence[FailureDomain]) -> list[int]:
    """Return the index of the shard that each new replica joins. No other node changes its shard.

    The smallest shards get the replicas. Ties are broken by the rules of `place_nodes`.
    """
    found = _Arrangement(shards)
    for replica in replicas:
        ends = [_Seat(at, len(shard)) for at, shard in enumerate(found.shards)]
        best = min(ends, key=lambda seat: (seat.rank, found.price(seat, replica)))
        found.add(best, replica)
    largest = max((seat.rank + 1 for seat in found.seats), default=0)
    for at, shard in enumerate(found.shards):
        if len(shard) < largest:
            found.add(_Seat(at, len(shard)), _NOBODY)
    found.improve()
    seats = found.assign(replicas, range(len(replicas)))
    return [seats[node].shard for node in range(len(replicas))]


def choose_zone(zones: Sequence[str], host: str, shard: Sequence[FailureDomain]) -> str:
    """Return the best zone for a new replica of a shard, by the rules of `place_nodes`. The first one wins a tie."""
    found = _Arrangement([shard])
    seat = _Seat(0, len(shard))
    return min(zones, key=lambda zone: found.price(seat, FailureDomain(host, zone)))


def clash(one: FailureDomain, other: FailureDomain) -> int:
    """Return the penalty for two nodes sharing a host or a zone, 0 if they share neither. A host costs more."""
    if one.host == other.host == _NOBODY.host:
        return _EMPTY
    cost = 0
    if one.host == other.host:
        cost += _HOST
    if one.zone and one.zone == other.zone:
        cost += _ZONE
    return cost


def interleave(places: Sequence[FailureDomain]) -> list[int]:
    """Return the indexes of `domains` in round-robin order across hosts, with the hosts round-robin across zones.

    Hosts and zones keep the order in which they first appear. Without zones this is the order of valkey-cli.
    """
    by_host: dict[str, list[int]] = {}
    for index, spot in enumerate(places):
        by_host.setdefault(spot.host, []).append(index)
    by_zone: dict[tuple[str, str], list[str]] = {}
    for host, indexes in by_host.items():
        zone = places[indexes[0]].zone
        # A host whose zone is unknown counts as a zone of its own.
        domain = ("zone", zone) if zone else ("host", host)
        by_zone.setdefault(domain, []).append(host)
    return _in_turn(by_host[host] for host in _in_turn(by_zone.values()))


def describe(shards: Sequence[Sequence[FailureDomain]]) -> tuple[str, ...]:
    """Return sentences that describe the impact of losing a host or a zone."""
    places = [spot for shard in shards for spot in shard]
    pairs = [(shard[0], replica) for shard in shards for replica in shard[1:]]
    lines: list[str] = []
    if len({spot.host for spot in places}) == 1:
        lines.append("all nodes run on one host: if it fails, the whole cluster fails")
    elif pairs:
        lines.append(_sharing([primary.host == replica.host for primary, replica in pairs], "host"))
    if pairs and any(spot.zone for spot in places):
        lines.append(_sharing([primary.zone == replica.zone != "" for primary, replica in pairs], "zone"))
    return tuple(lines)


def _sharing(pairs: Sequence[bool], domain: str) -> str:
    if len(pairs) == 1:
        return f"{sum(pairs)} of 1 replica shares a {domain} with its primary"
    return f"{sum(pairs)} of {len(pairs)} replicas share a {domain} with their primary"


def _in_turn(groups: Iterable[Sequence[_T]]) -> list[_T]:
    """Return the first of each group, then the second of each, and so on."""
    return [item for row in zip_longest(*groups) for item in row if item is not None]


def _dealt(places: Sequence[FailureDomain], replicas: Sequence[int], *, strict: bool) -> _Arrangement:
    """Return the arrangement that valkey-cli would choose. `domains` starts with those of the primaries.

    First, each primary gets the number of replicas that all have in common, always picking the first of the best
    remaining nodes. Extra replicas are then assigned round-robin. valkey-cli only avoids the primary's host. With
    `strict`, the full cost function applies.
    """
    dealt = _Arrangement([()] * len(replicas))
    for at, primary in enumerate(places[: len(replicas)]):
        dealt.add(_Seat(at, 0), primary)
    left = list(places[len(replicas) :])
    share = min(replicas)
    while left:
        for at, wanted in enumerate(replicas):
            for _ in range(min(share, wanted + 1 - len(dealt.shards[at]))):
                seat = _Seat(at, len(dealt.shards[at]))
                kinds = dict.fromkeys(left)
                if strict:
                    costs = {kind: dealt.price(seat, kind) for kind in kinds}
                else:
                    costs = {kind: int(kind.host == places[at].host) for kind in kinds}
                chosen = min(costs, key=costs.__getitem__)
                left.remove(chosen)
                dealt.add(seat, chosen)
        share = 1
    return dealt


class _Arrangement:
    """The failure domains of nodes by shard, and their total cost. Nodes passed to the constructor never move."""

    def __init__(self, shards: Iterable[Sequence[FailureDomain]]) -> None:
        self.shards: _Shards = [list(shard) for shard in shards]
        self.seats: list[_Seat] = []
        """The positions whose nodes can be swapped."""
        self.cost = 0
        self._hosts: Counter[str] = Counter()
        self._zones: Counter[str] = Counter()

    def add(self, seat: _Seat, place: FailureDomain) -> None:
        """Append a position to a shard, and put a node in it."""
        self.shards[seat.shard].append(None)
        self.seats.append(seat)
        self._put(seat, place)

    def price(self, seat: _Seat, place: FailureDomain) -> int:
        """Return the cost added by putting a node of this failure domain in an empty or new position."""
        cost = 0
        for rank, other in enumerate(self.shards[seat.shard]):
            if other is not None:
                weight = _TWO_REPLICAS if seat.rank > 0 and rank > 0 else _PRIMARY_AND_REPLICA
                cost += clash(place, other) * weight
        if seat.rank == 0:
            cost += _TWO_PRIMARIES * _HOST * self._hosts[place.host]
            if place.zone:
                cost += _TWO_PRIMARIES * _ZONE * self._zones[place.zone]
        return cost

    def improve(self) -> None:
        """Swap nodes while that lowers the cost. If there are few nodes, also search exhaustively."""
        kinds = set(map(self._place, self.seats))
        improved = True
        while improved:
            improved = False
            for seat in self.seats:
                if self._improve(seat, kinds):
                    improved = True
        if len(self.seats) <= _EXACT:
            present = self._snapshot()
            unseated = [self._take(seat) for seat in self.seats]
            self.cost, self.shards = self._cheapest(unseated, present)

    def assign(self, places: Sequence[FailureDomain], nodes: Iterable[int]) -> dict[int, _Seat]:
        """Map each index in `nodes`, in order, to the first remaining position that has its failure domain."""
        left: dict[FailureDomain, deque[_Seat]] = {}
        for seat in self.seats:
            left.setdefault(self._place(seat), deque()).append(seat)
        return {node: left[places[node]].popleft() for node in nodes}

    def _snapshot(self) -> _Snapshot:
        return _Snapshot(self.cost, [list(shard) for shard in self.shards])

    def _place(self, seat: _Seat) -> FailureDomain:
        place = self.shards[seat.shard][seat.rank]
        assert place is not None
        return place

    def _put(self, seat: _Seat, place: FailureDomain) -> None:
        self.cost += self.price(seat, place)
        self.shards[seat.shard][seat.rank] = place
        self._count(seat, place, 1)

    def _take(self, seat: _Seat) -> FailureDomain:
        place = self._place(seat)
        self.shards[seat.shard][seat.rank] = None
        self._count(seat, place, -1)
        self.cost -= self.price(seat, place)
        return place

    def _count(self, seat: _Seat, place: FailureDomain, change: int) -> None:
        if seat.rank == 0:
            self._hosts[place.host] += change
            self._zones[place.zone] += change

    def _improve(self, seat: _Seat, kinds: Iterable[FailureDomain]) -> bool:
        """Swap the node in this position with another if that lowers the cost. Return whether it was swapped."""
        before = self.cost
        place = self._take(seat)
        price = self.price(seat, place)
        better = {kind for kind in kinds if price and self.price(seat, kind) < price}
        self._put(seat, place)
        for other in self.seats:
            if other == seat or seat.rank == other.rank == 0:
                continue  # Swapping two primaries is equivalent to swapping their replicas.
            # A swap between two shards helps only if one of the nodes fits better. If only the other one does, the swap
            # is found when that node's position is tried.
            if other.shard == seat.shard or self._place(other) in better:
                self._exchange(seat, other)
                if self.cost < before:
                    return True
                self._exchange(seat, other)
        return False

    def _exchange(self, one: _Seat, other: _Seat) -> None:
        first = self._take(one)
        second = self._take(other)
        self._put(one, second)
        self._put(other, first)

    def _cheapest(self, left: Sequence[FailureDomain], best: _Snapshot) -> _Snapshot:
        """Return the cheapest way to fill the empty positions with the remaining nodes, or `best` if none beats it."""
        if self.cost >= best.cost:
            return best
        if not left:
            return self._snapshot()
        # Equal shards are interchangeable, and so are the replica positions within a shard.
        empty = [seat for seat in self.seats if self.shards[seat.shard][seat.rank] is None]
        seats = {(seat.rank == 0, *self.shards[seat.shard]): seat for seat in empty}
        for seat in seats.values():
            self._put(seat, left[0])
            best = self._cheapest(left[1:], best)
            self._take(seat)
        return best
