"""Placements of small examples, and the sentences about them in the plan."""

from __future__ import annotations

import pytest

from valkey_bootstrap.planning.failure_domains import FailureDomain, describe_placement
from valkey_bootstrap.planning.placement import (
    Placement,
    choose_zone,
    explicit_placement,
    interleave,
    place_nodes,
    place_replicas,
)


def on(*hosts: str) -> list[FailureDomain]:
    """Return one failure domain for each name, "host" or "host@zone"."""
    return [FailureDomain(*name.split("@")) for name in hosts]


def shards(domains: list[FailureDomain], result: Placement, primaries: int) -> list[tuple[str, str]]:
    """Return, for each shard, its primary's host and its replicas' hosts joined."""
    hosts = [domains[index].host for index in result.order]
    pairs = list(zip(result.primary_of, hosts[primaries:], strict=True))
    return [(hosts[shard], "".join(host for at, host in pairs if at == shard)) for shard in range(primaries)]


@pytest.mark.parametrize(
    ("replicas", "primary_of"),
    [([1, 1, 1], (2, 0, 1)), ([1, 1], (1, 0)), ([2, 1], (0, 0, 1)), ([0, 0, 0], ()), ([2], (0, 0))],
)
def test_one_host_is_paired_as_valkey_cli_does(replicas: list[int], primary_of: tuple[int, ...]) -> None:
    nodes = len(replicas) + sum(replicas)
    result = place_nodes(on(*["h"] * nodes), replicas)
    assert result.order == tuple(range(nodes))
    assert result.primary_of == primary_of


def test_hosts_are_interleaved() -> None:
    domains = on("h1", "h1", "h2", "h2", "h3", "h3")
    result = place_nodes(domains, [1, 1, 1])
    assert result.order == (0, 2, 4, 1, 3, 5)
    assert result.primary_of == (2, 0, 1)
    assert shards(domains, result, 3) == [("h1", "h2"), ("h2", "h3"), ("h3", "h1")]


def test_zones_are_interleaved() -> None:
    assert interleave(on("a1@a", "a2@a", "b1@b", "b2@b", "c1@c", "a1@a")) == [0, 2, 4, 1, 3, 5]
    assert interleave(on("x", "y", "x", "z", "y")) == [0, 1, 3, 2, 4]
    assert interleave(on("x", "y", "a1@a", "a2@a")) == [0, 1, 2, 3], "hosts without a zone share none"


def test_a_zone_is_left_though_valkey_cli_would_stay_in_it() -> None:
    domains = on("a1@a", "a2@a", "b1@b", "b2@b")
    assert shards(domains, place_nodes(domains, [1, 1]), 2) == [("a1", "b2"), ("b1", "a2")]


def test_both_primaries_share_a_host_if_that_keeps_the_replicas_off_it() -> None:
    domains = on("X", "X", "Y", "Y", "Y", "Y")
    result = place_nodes(domains, [2, 2])
    assert shards(domains, result, 2) == [("X", "YY"), ("X", "YY")]
    assert result.order == (0, 1, 2, 3, 4, 5)


def test_the_primarys_host_matters_more_than_pairs() -> None:
    domains = on(*["X"] * 4, *["Y"] * 4)
    result = place_nodes(domains, [3, 3])
    assert shards(domains, result, 2) == [("X", "YYY"), ("Y", "XXX")]


@pytest.mark.parametrize(
    ("hosts", "replicas", "order", "primary_of"),
    [
        ("a a b c c c", [2, 2], (0, 2, 3, 1, 4, 5), (1, 1, 0, 0)),
        ("a b c d d d", [2, 2], (0, 1, 2, 3, 4, 5), (1, 0, 0, 1)),
        ("c c d d d d", [1, 2, 0], (0, 1, 2, 3, 4, 5), (0, 1, 1)),
        ("b@y b@y c@y c@y c@y d@y d@y f@z", [3, 3], (7, 5, 0, 2, 1, 3, 6, 4), (0, 0, 1, 1, 0, 1)),
        ("a@x b@z c@y c@y c@y d@y d@y d@y e@z", [2, 2, 1, 0], (0, 1, 5, 2, 8, 3, 6, 4, 7), (2, 0, 1, 1, 0)),
    ],
)
def test_ties_are_always_broken_the_same_way(hosts, replicas, order, primary_of) -> None:
    """`form` stores no plan, so it has to arrive at the same one when it is repeated."""
    assert place_nodes(on(*hosts.split()), replicas) == Placement(order, primary_of)


def test_the_first_node_of_an_explicit_shard_is_its_primary() -> None:
    assert explicit_placement([1, 1, 0, 1, 0]) == Placement(order=(2, 0, 1, 3, 4), primary_of=(1, 1, 0))


def test_a_new_replica_avoids_first_the_zone_of_its_primary_and_then_those_of_other_replicas() -> None:
    assert choose_zone("abcd", "h", on("h@a", "h@b")) == "c"
    assert choose_zone("ab", "h", on("h@a", *["h@b"] * 998)) == "b", "no number of replicas outweighs the primary"


def test_a_new_replica_gives_way_to_a_later_one_as_long_as_the_shards_stay_even() -> None:
    assert place_replicas([on("d@z"), on("a@z", "f@x")], on("e@z", "a@z")) == [1, 0]
    assert place_replicas([on("a"), on("a"), on("b", "a"), on("b")], on("b", "a", "a", "a")) == [0, 3, 1, 2]


def test_new_replicas_are_on_other_hosts_than_their_primaries() -> None:
    assert place_replicas([on("x"), on("y"), on("z")], on("x", "y", "z")) == [2, 0, 1]
    assert place_replicas([on("h@a"), on("h@b"), on("h@c")], on("h@a", "h@b", "h@c")) == [2, 0, 1]
    assert place_replicas([on("x"), on("y")], on("x")) == [1]


def test_shards_with_fewer_nodes_get_new_replicas_first() -> None:
    assert place_replicas([on("h", "h"), on("h"), on("h")], on("h", "h", "h", "h")) == [1, 2, 0, 1]
    assert place_replicas([on("x"), on("y", "z")], on("x")) == [0]
    assert place_replicas([on("x"), on("y")], []) == []


@pytest.mark.parametrize(("nodes", "replicas"), [(0, []), (3, [1]), (2, [1, 1]), (3, [2, -1]), (1, [])])
def test_failure_domains_and_replicas_must_match(nodes: int, replicas: list[int]) -> None:
    with pytest.raises(ValueError, match=f"{nodes} places"):
        place_nodes(on(*["h"] * nodes), replicas)


@pytest.mark.parametrize(
    ("shards", "lines"),
    [
        ([on("x", "y", "z")], ("0 of 2 replicas share a host with their primary",)),
        (
            [on("x@a", "x@a", "z@a"), on("y@b", "x@a")],
            ("1 of 3 replicas share a host with their primary", "2 of 3 replicas share a zone with their primary"),
        ),
        ([on("x", "x")], ("all nodes run on one host: if it fails, the whole cluster fails",)),
        ([on("x"), on("x")], ("all nodes run on one host: if it fails, the whole cluster fails",)),
        ([on("x", "y")], ("0 of 1 replica shares a host with its primary",)),
        ([on("x@a"), on("y@b")], ()),
        (
            [on("x@a"), on("y", "z")],
            ("0 of 1 replica shares a host with its primary", "0 of 1 replica shares a zone with its primary"),
        ),
    ],
)
def test_sentences(shards: list[list[FailureDomain]], lines: tuple[str, ...]) -> None:
    assert describe_placement(shards) == lines
