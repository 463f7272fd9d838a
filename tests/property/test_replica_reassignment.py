"""Replicas move to other primaries only if that helps, and as far as it can."""

from __future__ import annotations

from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from valkey_bootstrap.planning.layout import Shard, make_layout
from valkey_bootstrap.planning.replica_reassignment import plan_reassignment
from valkey_bootstrap.planning.slots import slot_ranges

HOSTS = st.sampled_from("abc")


def cluster(shards):
    """Return the layout and the hosts for shards that are given as the hosts of their nodes."""
    hosts = {f"{at}.{rank}": host for at, shard in enumerate(shards) for rank, host in enumerate(shard)}
    layout = make_layout(
        Shard(f"{at}.0", (slots,), tuple(f"{at}.{rank}" for rank in range(1, len(shards[at]))))
        for at, slots in enumerate(slot_ranges(len(shards)))
    )
    return layout, hosts


def clashes(layout, hosts):
    return sum(hosts[name] == hosts[shard.primary] for shard in layout.shards for name in shard.replicas)


@given(st.lists(st.tuples(HOSTS, HOSTS), min_size=1, max_size=5))
def test_with_one_replica_each_no_other_choice_is_better(shards):
    layout, hosts = cluster(shards)
    reassigned = plan_reassignment(layout, hosts, hosts)
    primaries, replicas = zip(*shards, strict=True)
    fewest = min(sum(map(str.__eq__, primaries, order)) for order in permutations(replicas))
    assert clashes(reassigned, hosts) == fewest
    assert {len(shard.replicas) for shard in reassigned.shards} == {1}
    assert (reassigned == layout) == (clashes(layout, hosts) == fewest)


@given(st.lists(st.lists(HOSTS, min_size=1, max_size=4), min_size=1, max_size=5))
def test_no_primary_is_without_a_replica_while_another_has_two(shards):
    layout, hosts = cluster(shards)
    reassigned = plan_reassignment(layout, hosts, hosts)
    sizes = [len(shard.replicas) for shard in reassigned.shards]
    assert min(sizes) > 0 or max(sizes) <= 1
    assert sorted(reassigned.nodes) == sorted(layout.nodes)
    assert plan_reassignment(reassigned, hosts, hosts) == reassigned
