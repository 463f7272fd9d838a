"""New layouts for clusters that grow or shrink: every slot has one primary, and nothing changes without need."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from fractions import Fraction

from hypothesis import assume, given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.reshape.requests import RequestContext, Scale, decide_layout
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.moves import REBALANCE_THRESHOLD
from valkey_bootstrap.planning.scaling import (
    PlacedLayout,
    apply_moves,
    diff_layouts,
    moves_between,
    primary_after_failover,
    scale_layout,
    with_primaries,
    with_replicas,
    without_nodes,
)
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import SLOTS, count, expand, merge
from valkey_bootstrap.planning.spec import ClusterSpec, replica_counts

quick = examples(60)


@st.composite
def placed_layouts(draw: st.DrawFn, *, most: int = 12, newcomers: int = 4) -> PlacedLayout:
    """Draw any cluster: with scattered slots, primaries without slots, and any replicas, hosts and zones."""
    number = draw(st.integers(1, most))
    names = [f"n{index}" for index in range(number)]
    primaries = draw(st.lists(st.sampled_from(names), min_size=1, unique=True))
    bounds = sorted(draw(st.sets(st.integers(1, SLOTS - 1), max_size=12)))
    pieces = list(zip([0, *bounds], [*(bound - 1 for bound in bounds), SLOTS - 1], strict=True))
    owners = [draw(st.sampled_from(primaries)) for _ in pieces]
    following = {name: draw(st.sampled_from(primaries)) for name in names if name not in primaries}
    layout = make_layout(
        Shard(
            name,
            merge(expand(piece for piece, owner in zip(pieces, owners, strict=True) if owner == name)),
            tuple(replica for replica, primary in following.items() if primary == name),
        )
        for name in primaries
    )
    everyone = [f"n{index}" for index in range(number + draw(st.integers(0, newcomers)))]
    hosts = st.builds(FailureDomain, st.sampled_from(["h0", "h1", "h2"]), st.sampled_from(["", "z0", "z1"]))
    alone = draw(st.booleans())
    return PlacedLayout(layout, {name: FailureDomain(name) if alone else draw(hosts) for name in everyone})


@st.composite
def requests(draw: st.DrawFn, current: PlacedLayout) -> tuple[list[str], int]:
    """Draw members from the nodes with a failure domain, and a number of primaries."""
    members = draw(st.lists(st.sampled_from(list(current.domains)), min_size=1, unique=True))
    return sorted(members, key=current.rank), draw(st.integers(1, len(members)))


def newcomers_of(current: PlacedLayout) -> list[str]:
    return [name for name in current.domains if current.layout.shard_of(name) is None]


def new_cluster(nodes: int, replicas: int) -> PlacedLayout:
    """Return a newly created cluster, with failure domains for further nodes."""
    plan = build_plan(ClusterSpec(nodes=nodes, replicas=replicas, name="n"), Site.assumed())
    return PlacedLayout(plan.layout, {f"n{index}": FailureDomain(f"h{index}") for index in range(24)})


def slot_counts(layout: Layout) -> dict[str, int]:
    return {shard.primary: count(shard.slots) for shard in layout.shards}


def assert_sound(layout: Layout, members: Sequence[str]) -> None:
    """Check that every member has exactly one role, and every slot exactly one primary."""
    assert sorted(layout.nodes) == sorted(members)
    assert layout.slots == SLOTS
    assert len(frozenset().union(*(expand(shard.slots) for shard in layout.shards))) == SLOTS
    assert layout == make_layout(layout.shards)


def assert_balanced(layout: Layout) -> None:
    """Check that no primary is off its share by more than the threshold, apart from rounding."""
    for number in slot_counts(layout).values():
        share = Fraction(SLOTS, len(layout.shards))
        assert abs(number - share) <= share * REBALANCE_THRESHOLD / 100 + 1


@quick
@given(placed_layouts(), st.data())
def test_a_scaled_cluster_is_what_was_asked_for(current: PlacedLayout, data: st.DataObject) -> None:
    members, primaries = data.draw(requests(current))
    goal = scale_layout(current, members, primaries)
    assert_sound(goal, members)
    replicas = [len(shard.replicas) for shard in goal.shards]
    assert (len(replicas), max(replicas) - min(replicas) <= 1) == (primaries, True)
    assert_balanced(goal)
    assert all(shard.slots for shard in goal.shards)
    assert (
        scale_layout(PlacedLayout(make_layout(reversed(current.layout.shards)), current.domains), members, primaries)
        == goal
    )


@quick
@given(placed_layouts(), st.data())
def test_scaling_to_the_present_numbers_changes_nothing(current: PlacedLayout, data: st.DataObject) -> None:
    members, primaries = data.draw(requests(current))
    goal = scale_layout(current, members, primaries)
    again = scale_layout(PlacedLayout(goal, current.domains), members, primaries)
    assert again == goal
    assert diff_layouts(goal, again) == ()
    assert moves_between(goal, again) == ()


@quick
@given(placed_layouts(), st.data())
def test_no_more_slots_move_than_primaries_have_too_many(current: PlacedLayout, data: st.DataObject) -> None:
    members, primaries = data.draw(requests(current))
    goal = scale_layout(current, members, primaries)
    after = slot_counts(goal)
    # The node that continues a shard keeps as many of its slots as it may have. A shard that ends gives up all.
    had = {shard.primary: (count(shard.slots), primary_after_failover(shard, goal)) for shard in current.layout.shards}
    surplus = sum(max(0, number - after.get(new_owner, 0)) for number, new_owner in had.values())
    assert sum(move.count for move in moves_between(current.layout, goal)) == surplus
    serving = [shard for shard in current.layout.shards if shard.slots and set(shard.nodes) & set(members)]
    successors = {had[shard.primary][1] for shard in serving} & after.keys()
    assert len(successors) == min(len(serving), primaries)


@quick
@given(placed_layouts(), st.data())
def test_no_slot_moves_if_a_replica_succeeds_its_leaving_primary(current: PlacedLayout, data: st.DataObject) -> None:
    layout = current.layout
    goal = scale_layout(current, layout.nodes, len(layout.shards))
    assume(goal.shards)
    current = PlacedLayout(goal, current.domains)
    shard = data.draw(st.sampled_from(goal.shards))
    assume(shard.replicas)
    members = [name for name in current.domains if name in goal.nodes and name != shard.primary]
    after = scale_layout(current, members, len(goal.shards))
    assert moves_between(goal, after) == ()
    assert primary_after_failover(shard, after) in shard.replicas


@quick
@given(st.integers(1, 12), st.integers(0, 2), st.integers(0, 12), st.integers(0, 2))
def test_growing_and_shrinking_restores_the_roles(nodes: int, replicas: int, more: int, then: int) -> None:
    assume(nodes > replicas)
    assume(nodes + more > then)
    current = new_cluster(nodes, replicas)
    everyone = list(current.domains)[: nodes + more]
    asked = replica_counts(ClusterSpec(nodes=nodes, replicas=replicas))
    grown = scale_layout(current, everyone, (nodes + more) // (then + 1))
    back = scale_layout(PlacedLayout(grown, current.domains), everyone[:nodes], len(asked))
    assert Counter(len(shard.replicas) for shard in back.shards) == Counter(asked)
    # If all old primaries were still primaries after growing, they are the primaries again. Otherwise others may be.
    before = {shard.primary for shard in current.layout.shards}
    if before <= {shard.primary for shard in grown.shards}:
        assert {shard.primary for shard in back.shards} == before


@quick
@given(st.integers(1, 12), st.integers(0, 2), st.integers(1, 24))
def test_scaled_clusters_have_the_numbers_of_new_ones(nodes: int, replicas: int, then: int) -> None:
    assume(min(nodes, then) > replicas)
    current = new_cluster(nodes, replicas)
    places = dict(list(current.domains.items())[: max(nodes, then)])
    context = RequestContext(
        PlacedLayout(current.layout, places),
        newcomers=list(places)[nodes:],
        leaving=list(places)[then:],
        replicas=replicas,
        interrupted=False,
        resolve=str,
    )
    goal = decide_layout(Scale(then), context)
    wanted = replica_counts(ClusterSpec(nodes=then, replicas=replicas))
    assert Counter(len(shard.replicas) for shard in goal.shards) == Counter(wanted)


@quick
@given(st.integers(1, 5), st.integers(0, 2), st.integers(1, 3))
def test_adding_and_removing_whole_shards_restores_the_roles(shards: int, replicas: int, more: int) -> None:
    per = replicas + 1
    current = new_cluster(shards * per, replicas)
    everyone = list(current.domains)
    grown = scale_layout(current, everyone[: (shards + more) * per], shards + more)
    back = scale_layout(PlacedLayout(grown, current.domains), everyone[: shards * per], shards)
    roles = {shard.primary: shard.replicas for shard in current.layout.shards}
    assert {shard.primary: shard.replicas for shard in back.shards} == roles


@quick
@given(placed_layouts(), st.data())
def test_new_primaries_get_their_share_from_all_others(current: PlacedLayout, data: st.DataObject) -> None:
    names = newcomers_of(current) + [
        shard.primary for shard in current.layout.shards if not shard.slots and data.draw(st.booleans())
    ]
    assume(names)
    before = slot_counts(current.layout)
    grown = with_primaries(current, names)
    assert_sound(grown, sorted({*current.layout.nodes, *names}))
    after = slot_counts(grown)
    leading = sum(number > 0 for number in before.values())
    share = Fraction(SLOTS, leading + len(names))
    for name in names:
        assert abs(after[name] - share) < 1
    for name, number in before.items():
        if name not in names:
            assert abs(after[name] - Fraction(number * leading, leading + len(names))) < 1
            assert after[name] <= number
    replicas = {shard.primary: shard.replicas for shard in current.layout.shards}
    assert {s.primary: s.replicas for s in grown.shards} == dict.fromkeys(names, ()) | replicas


@quick
@given(placed_layouts())
def test_new_replicas_replicate_the_primaries_with_the_fewest_replicas(current: PlacedLayout) -> None:
    names = newcomers_of(current)
    grown = with_replicas(current, names)
    assert [(s.primary, s.slots) for s in grown.shards] == [(s.primary, s.slots) for s in current.layout.shards]
    added = {shard.primary: len(set(shard.replicas) & set(names)) for shard in grown.shards}
    assert sum(added.values()) == len(names)
    sizes = [len(shard.replicas) for shard in grown.shards if shard.slots]
    for before, after in zip(current.layout.shards, grown.shards, strict=True):
        assert set(before.replicas) <= set(after.replicas)
        assert not added[after.primary] or len(after.replicas) <= min(sizes) + 1


@quick
@given(placed_layouts(), st.data())
def test_an_empty_primary_can_become_a_replica(current: PlacedLayout, data: st.DataObject) -> None:
    """Such a primary was added manually, and never got slots."""
    empty = [shard.primary for shard in current.layout.shards if not shard.slots]
    assume(empty)
    name = data.draw(st.sampled_from(empty))
    grown = with_replicas(current, [name])
    assert_sound(grown, current.layout.nodes)
    following = {replica: shard for shard in grown.shards for replica in shard.replicas}
    before = current.layout.shard_of(name)
    assert before is not None
    assert all(following[node].slots for node in before.nodes)


@quick
@given(placed_layouts(newcomers=0), st.integers(0, 2), st.booleans(), st.data())
def test_without_some_nodes_no_slot_is_lost(
    current: PlacedLayout, replicas: int, fewer: bool, data: st.DataObject
) -> None:
    layout = current.layout
    leaving = data.draw(st.lists(st.sampled_from(layout.nodes), min_size=1, unique=True))
    staying = [name for name in layout.nodes if name not in leaving]
    goal, refused = None, None
    try:
        goal = without_nodes(current, leaving, replicas=replicas, allow_fewer=fewer)
    except Conflict as error:
        refused = error
    if all(shard.primary in leaving for shard in layout.shards if shard.slots):
        assert refused is not None
        assert refused.code == "last-primary"
        successors = any(shard.slots and set(shard.nodes) - set(leaving) for shard in layout.shards)
        assert ("failover" in refused.cli_hint) == successors
        return
    if refused is not None:
        assert refused.code == "too-few-replicas"
        assert "--fewer-replicas" in refused.cli_hint
        assert not fewer
        assert refused.nodes
        return
    assert goal is not None
    assert_sound(goal, staying)
    had = {shard.primary: len(shard.replicas) for shard in layout.shards}
    for shard in goal.shards:
        assert fewer or not shard.slots or len(shard.replicas) >= min(replicas, had[shard.primary])
    # Only leaving primaries give slots away.
    for move in moves_between(layout, goal):
        (source,) = (shard for shard in layout.shards if move.source in shard.nodes)
        assert source.primary in leaving


def test_an_empty_primary_needs_no_replicas() -> None:
    serving, empty = Shard("n0", ((0, SLOTS - 1),), ("n1", "n2")), Shard("n3", (), ("n4",))
    current = PlacedLayout(make_layout([serving, empty]), {f"n{index}": FailureDomain("h") for index in range(5)})
    assert without_nodes(current, ["n4"], replicas=1) == make_layout([serving, Shard("n3", ())])


@quick
@given(placed_layouts(), placed_layouts())
def test_moves_lead_from_any_layout_to_any_other(one: PlacedLayout, two: PlacedLayout) -> None:
    moves = moves_between(one.layout, two.layout)
    successors = {shard.primary: primary_after_failover(shard, two.layout) for shard in one.layout.shards}
    promoted = [Shard(successors[shard.primary], shard.slots) for shard in one.layout.shards]
    known = {shard.primary for shard in promoted}
    others = [Shard(shard.primary, ()) for shard in two.layout.shards if shard.primary not in known]
    result = apply_moves(make_layout([*promoted, *others]), moves)
    wanted = {shard.primary: shard.slots for shard in two.layout.shards if shard.slots}
    assert {shard.primary: shard.slots for shard in result.shards if shard.slots} == wanted
    assert all(move.source != move.target and move.count for move in moves)


@quick
@given(placed_layouts(), placed_layouts())
def test_changes_list_every_difference(one: PlacedLayout, two: PlacedLayout) -> None:
    differences = diff_layouts(one.layout, two.layout)
    reported = {change.node for change in differences}
    assert len(reported) == len(differences)
    roles = [
        {
            name: count(shard.slots) if name == shard.primary else shard.primary
            for shard in each.layout.shards
            for name in shard.nodes
        }
        for each in (one, two)
    ]
    assert reported == {name for name in {**roles[0], **roles[1]} if roles[0].get(name) != roles[1].get(name)}
    signs = {change.node: change.sign for change in differences}
    assert {name for name, sign in signs.items() if sign == "+"} == roles[1].keys() - roles[0].keys()
    assert {name for name, sign in signs.items() if sign == "-"} == roles[0].keys() - roles[1].keys()
