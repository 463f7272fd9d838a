"""An exhaustive search finds no placement of a small cluster with a better score."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import combinations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.placement import Placement, place_nodes, place_replicas

Shards = tuple[tuple[FailureDomain, ...], ...]
Score = tuple[int, ...]


def pairs(names: Iterable[str]) -> int:
    """Return how many pairs have the same name, apart from the empty one."""
    return sum(one == other != "" for one, other in combinations(names, 2))


def shard_score(shard: Sequence[FailureDomain]) -> Score:
    """Return the scores for the first four rules in docs/internals/placement.md."""
    primary, *replicas = shard
    on_host = sum(spot.host == primary.host for spot in replicas)
    in_zone = sum(spot.zone == primary.zone != "" for spot in replicas)
    return on_host, pairs(spot.host for spot in shard), in_zone, pairs(spot.zone for spot in shard)


def spread(primaries: Sequence[FailureDomain]) -> Score:
    """Return the scores for the other two rules."""
    return pairs(spot.host for spot in primaries), pairs(spot.zone for spot in primaries)


def sum_scores(scores: Iterable[Score]) -> Score:
    return tuple(map(sum, zip(*scores, strict=True)))


def score(shards: Sequence[Sequence[FailureDomain]]) -> Score:
    return sum_scores(map(shard_score, shards)) + spread([shard[0] for shard in shards])


def best_score(domains: Sequence[FailureDomain], replicas: Sequence[int]) -> Score:
    """Try every primary and every set of replicas, shard by shard.

    Of two partial placements with the same remaining failure domains and primaries, only the cheaper is extended.
    """
    ways: dict[tuple[tuple[FailureDomain, ...], tuple[FailureDomain, ...]], Score] = {
        (ordered(domains), ()): (0, 0, 0, 0)
    }
    for wanted in replicas:
        longer: dict[tuple[tuple[FailureDomain, ...], tuple[FailureDomain, ...]], Score] = {}
        for (left, primaries), so_far in ways.items():
            for members in set(combinations(left, wanted + 1)):
                rest = ordered((Counter(left) - Counter(members)).elements())
                for primary in set(members):
                    others = (Counter(members) - Counter([primary])).elements()
                    total = sum_scores([so_far, shard_score([primary, *others])])
                    way = rest, ordered([*primaries, primary])
                    longer[way] = min(total, longer.get(way, total))
        ways = longer
    return min(total + spread(primaries) for (_, primaries), total in ways.items())


def ordered(domains: Iterable[FailureDomain]) -> tuple[FailureDomain, ...]:
    return tuple(sorted(domains, key=lambda spot: (spot.host, spot.zone)))


def shards_of(
    domains: Sequence[FailureDomain], replicas: Sequence[int], result: Placement
) -> list[list[FailureDomain]]:
    """Return the shards of a placement. Check that every position is used once, and every primary has its replicas."""
    assert sorted(result.order) == list(range(len(domains)))
    spots = [domains[index] for index in result.order]
    shards = [[primary] for primary in spots[: len(replicas)]]
    for spot, primary in zip(spots[len(replicas) :], result.primary_of, strict=True):
        shards[primary].append(spot)
    assert [len(shard) - 1 for shard in shards] == list(replicas)
    return shards


@st.composite
def failure_domains(draw: st.DrawFn, nodes: int) -> list[FailureDomain]:
    """Draw failure domains on 1..5 hosts in 0..3 zones. Nodes of one host can have different zones."""
    zones = ["", *(f"z{number}" for number in range(draw(st.integers(0, 3))))]
    hosts = [f"h{number}" for number in range(draw(st.integers(1, 5)))]
    homes = {host: draw(st.sampled_from(zones)) for host in hosts}
    stray = draw(st.booleans())
    names = draw(st.lists(st.sampled_from(hosts), min_size=nodes, max_size=nodes))
    return [FailureDomain(name, draw(st.sampled_from(zones)) if stray else homes[name]) for name in names]


@st.composite
def sizes(draw: st.DrawFn, most: int) -> list[int]:
    """Draw any division of up to `most` nodes into shards."""
    shard_sizes: list[int] = []
    room = draw(st.integers(1, most))
    while room:
        shard_sizes.append(draw(st.integers(1, room)))
        room -= shard_sizes[-1]
    return shard_sizes


@examples(300)
@given(sizes(8), st.data())
def test_the_placement_is_optimal(nodes: list[int], data: st.DataObject) -> None:
    domains, replicas = data.draw(failure_domains(sum(nodes))), [number - 1 for number in nodes]
    with pytest.MonkeyPatch.context() as patch:
        # Survival outranks these rules; see test_survival.py.
        patch.setattr("valkey_bootstrap.planning.placement._ensure_survival", lambda arrangement: arrangement)
        assert score(shards_of(domains, replicas, place_nodes(domains, replicas))) == best_score(domains, replicas)


@pytest.mark.parametrize(("names", "replicas"), [("ay ay bx cy cy cy cy", [3, 2]), ("ax bx bx bx dz dz dz fz", [3, 3])])
def test_the_placement_is_optimal_where_swaps_alone_are_not(names: str, replicas: list[int]) -> None:
    domains = [FailureDomain(host, zone) for host, zone in names.split()]
    assert score(shards_of(domains, replicas, place_nodes(domains, replicas))) == best_score(domains, replicas)


@pytest.mark.parametrize(
    ("names", "replicas", "most"),
    [
        ("by by by by cz ez ez ez fy", [4, 3], (0, 3, 3, 6, 0, 0)),
    ],
)
def test_swaps_improve_a_placement_that_is_too_large_to_search(names: str, replicas: list[int], most: Score) -> None:
    domains = [FailureDomain(host, zone) for host, zone in names.split()]
    assert score(shards_of(domains, replicas, place_nodes(domains, replicas))) <= most


@examples(100)
@given(sizes(30), st.data())
def test_every_position_is_used_once_and_every_primary_has_its_replicas(nodes: list[int], data: st.DataObject) -> None:
    domains, replicas = data.draw(failure_domains(sum(nodes))), [number - 1 for number in nodes]
    result = place_nodes(domains, replicas)
    shards_of(domains, replicas, result)
    assert result == place_nodes(list(domains), list(replicas))


@examples(300)
@given(sizes(5), st.integers(0, 4), st.data())
def test_no_way_to_add_replicas_is_better(nodes: list[int], new: int, data: st.DataObject) -> None:
    domains = data.draw(failure_domains(sum(nodes) + new))
    left = iter(domains)
    shards = tuple(tuple(next(left) for _ in range(number)) for number in nodes)
    joining = tuple(left)
    ways = {shards}
    for replica in joining:
        ways = {(*way[:at], (*way[at], replica), *way[at + 1 :]) for way in ways for at in range(len(way))}
    grown = [list(shard) for shard in shards]
    for replica, at in zip(joining, place_replicas(shards, joining), strict=True):
        grown[at].append(replica)

    def cost(way: Sequence[Sequence[FailureDomain]]) -> tuple[int, Score]:
        return sum(len(shard) ** 2 for shard in way), score(way)

    assert cost(grown) == min(map(cost, ways))


@pytest.mark.sampled("1000-1-")
@pytest.mark.parametrize(
    ("nodes", "replicas", "most"),
    [
        (1000, 1, (0, 0, 0, 0, 2250, 41450)),
        (999, 2, (0, 0, 0, 14, 948, 18315)),
        (1000, 4, (0, 0, 0, 416, 300, 6572)),
    ],
)
def test_a_thousand_nodes_on_fifty_hosts_in_three_zones(nodes: int, replicas: int, most: Score) -> None:
    domains = [FailureDomain(f"h{number % 50}", f"z{number % 50 % 3}") for number in range(nodes)]
    counts = [replicas] * (nodes // (replicas + 1))
    assert score(shards_of(domains, counts, place_nodes(domains, counts))) <= most
