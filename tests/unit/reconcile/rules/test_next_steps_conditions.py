"""Each condition of `next_steps`, on views in which nodes are dead, or have not heard the news yet."""

from dataclasses import replace
from itertools import combinations
from typing import get_args

import pytest

from tests.support.cluster_views import EMPTY, HIGH, LOW, NODES, ClusterViews, as_role, layout_of, node_id, planned
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.moves import SlotMove
from valkey_bootstrap.planning.slots import ALL_SLOTS, slot_ranges
from valkey_bootstrap.reconcile.rules.commands import (
    AddSlots,
    AdvanceOffset,
    BumpEpoch,
    Failover,
    Forget,
    Replicate,
    Reset,
    SetEpoch,
    SetSlotOwner,
    TakeOver,
)
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthIssueKind, HealthReport
from valkey_bootstrap.reconcile.rules.next_steps import (
    Goal,
    NextSteps,
    confirm_steps,
    early_replicate_steps,
    may_forget_leaving,
    may_move_slots,
    meet_command,
    meet_pairs,
    next_steps,
    required_takeovers,
    unresponsive_replicas,
)

FIRST, SECOND, THIRD = ((pair,) for pair in slot_ranges(3))
DONE = NextSteps()


def goal(*, leaving="", abandoned="", absent="", **roles):
    return Goal(planned(roles), layout_of(**roles), planned(leaving + abandoned), frozenset(abandoned), planned(absent))


def decide(views, **wanted):
    return next_steps(goal(**wanted), views)


def runs(*steps):
    return NextSteps(steps)


def waits(reason):
    return NextSteps(waiting_for=reason)


def replicate(name, primary):
    return Replicate(name, primary, node_id(primary))


def forget(name, *, by):
    return tuple(Forget(observer, node_id(name)) for observer in by)


def test_an_unresponsive_member_is_waited_for():
    decision = decide(ClusterViews(a=LOW, b=HIGH).lose("b"), a=LOW, b=HIGH)
    assert decision == waits("b does not respond")
    assert not decision.done


# Config epochs and MEET.


def test_a_node_that_knows_another_one_gets_no_epoch():
    assert decide(ClusterViews(a=LOW, b=HIGH).change("b", epoch=0), a=LOW, b=HIGH) == DONE


def test_new_nodes_whose_planned_epochs_are_taken_get_the_lowest_free_ones():
    views = ClusterViews(f=ALL_SLOTS)  # its epoch is 1
    for name in "ab":
        views |= ClusterViews(**{name: EMPTY}).change(name, epoch=0).show(name, epoch=0)
    members = [replace(node, epoch=1) for node in planned("abf")]
    assert next_steps(Goal(members), views) == runs(SetEpoch("a", 2), SetEpoch("b", 3))


def test_up_to_48_nodes_all_meet_each_other():
    assert list(meet_pairs(range(48))) == list(combinations(range(48), 2))
    assert {hub for hub, _ in meet_pairs(range(49))} == {0, 1, 2}


def test_a_meet_needs_confirmation_only_if_the_peer_knows_the_node():
    views = ClusterViews(a=LOW, b=HIGH).forget("b", by="a")
    assert decide(views, a=LOW, b=HIGH) == runs(meet_command(*planned("ab"), confirm=True))
    first = meet_command(*planned("ab"))
    assert decide(views.forget("a", by="b"), a=LOW, b=HIGH) == runs(first)
    assert confirm_steps([first], ()) == ((first,), frozenset())


def test_a_node_that_moved_to_another_host_with_the_same_port_is_met_again():
    views = ClusterViews(a=LOW, b=HIGH).show("b", by="a", address=Address("10.9.9.9", NODES["b"].port), connected=False)
    assert decide(views, a=LOW, b=HIGH) == runs(meet_command(*planned("ab"), confirm=True))


def test_a_handshake_delays_a_failover_but_not_a_new_replica():
    views = ClusterViews(a=ALL_SLOTS, b="a", c=EMPTY, d=EMPTY).handshake("d", by="a")
    del views["d"]
    assert decide(views, a="b", b=ALL_SLOTS, c=EMPTY) == waits("nodes are still connecting")
    assert decide(views, a=ALL_SLOTS, b="a", c="a") == runs(replicate("c", "a"))


def test_nodes_that_are_no_hubs_wait_for_gossip_to_introduce_them(monkeypatch):
    monkeypatch.setattr("valkey_bootstrap.reconcile.rules.next_steps.MAX_MESH_NODES", 4)
    roles = {"a": LOW, "b": HIGH, "c": "a", "d": "b", "e": "b"}
    assert decide(ClusterViews(**roles).forget("e", by="d"), **roles) == waits("nodes are still connecting")


def test_only_replicate_is_sent_before_the_handshakes_end():
    views = ClusterViews(a=LOW) | ClusterViews(b=EMPTY)
    assert early_replicate_steps(goal(a=ALL_SLOTS, b="a"), views) == (replicate("b", "a"),)


# Slots.


def test_without_keys_unowned_slots_need_no_new_epoch():
    assert decide(ClusterViews(a=LOW, b=EMPTY), a=LOW, b=HIGH) == runs(AddSlots("b", HIGH))


def test_replicas_are_reset_before_they_get_unowned_slots():
    assert decide(ClusterViews(a=FIRST, b="a", c="a"), a=FIRST, b=SECOND, c=THIRD) == runs(Reset("b"), Reset("c"))


@pytest.mark.parametrize("reason", ["leaving", "absent"])
def test_dropped_slots_are_not_reassigned_while_an_unresponsive_node_may_own_them(reason):
    views = ClusterViews(a=LOW, b=HIGH, c=EMPTY).show("a", by="a", slots=FIRST).lose("c")
    assert decide(views, a=LOW, b=HIGH, **{reason: "c"}) == waits("not every node has its new role yet")


def test_independent_moves_run_together():
    views = ClusterViews(a=LOW, b=HIGH, c=EMPTY)
    moves = (SlotMove("a", "c", ((5461, 8191),)), SlotMove("b", "c", ((8192, 10922),)))
    assert decide(views, a=FIRST, c=SECOND, b=THIRD) == NextSteps(moves=moves)


def test_no_slots_move_without_a_layout_in_the_goal():
    """The leaving node has not heard yet that it lost its slots."""
    views = ClusterViews(a=ALL_SLOTS, b=EMPTY).show("b", by="b", slots=HIGH)
    assert next_steps(Goal(planned("a"), leaving=planned("b")), views).moves == ()


def importing():
    """Node b imports slot 0, and has missed that a is its owner. Its other open slots need no step."""
    open_slots = tuple(f"[{slot}-{node_id('a')}]" for slot in ("1->", "16383-<", "5-<", "0-<"))
    views = ClusterViews(a=LOW, b=((8192, 16382),), c=EMPTY).show("b", by="b", open_slots=open_slots)
    return views.show("a", by="b", slots=((2, 8191),))


def owner_updates(views):
    return [step for step in next_steps(Goal(planned("abc")), views).steps if isinstance(step, SetSlotOwner)]


def test_an_importing_node_is_told_the_owner_that_it_missed():
    assert owner_updates(importing()) == [SetSlotOwner("b", 0, node_id("a"))]


def test_an_importing_node_is_not_told_an_owner_that_is_disputed_or_that_it_would_refuse():
    assert owner_updates(importing().show("c", by="c", slots=((0, 0),))) == []
    assert owner_updates(importing().forget("a", by="b")) == []
    assert owner_updates(importing().show("a", by="b", **as_role("c"))) == []


# Replicas.


def test_a_replica_changes_its_primary_only_after_the_slots_have_moved():
    views = ClusterViews(a=LOW, b=HIGH, c="a")
    assert decide(views, a=FIRST, b=((5461, 16383),), c="b") == NextSteps(moves=(SlotMove("a", "b", ((5461, 8191),)),))
    assert decide(views, a=LOW, b=HIGH, c="b") == runs(replicate("c", "b"))


@pytest.mark.parametrize("by", ["b", "c", "bc"])
def test_a_replica_is_not_attached_to_a_node_that_either_of_them_shows_as_a_replica(by):
    views = ClusterViews(a=ALL_SLOTS, b=EMPTY, c=EMPTY).show("b", by=by, **as_role("a"))
    assert replicate("c", "b") not in decide(views, a=ALL_SLOTS, b=EMPTY, c="b").steps


def test_a_primary_with_slots_or_keys_does_not_become_a_replica():
    assert decide(ClusterViews(a=LOW, b=HIGH), a=ALL_SLOTS, b="a") == NextSteps(moves=(SlotMove("b", "a", HIGH),))
    views = ClusterViews(a=ALL_SLOTS, b=EMPTY).change("b", keys={"db0": 1})
    assert decide(views, a=ALL_SLOTS, b="a") == waits("not every node has its new role yet")


@pytest.mark.parametrize(("epoch", "step"), [(6, replicate("b", "a")), (7, BumpEpoch("a"))])
def test_a_primary_first_gets_an_epoch_that_is_not_below_that_of_its_new_replica(epoch, step):
    assert decide(ClusterViews(a=ALL_SLOTS, b=EMPTY).change("b", epoch=epoch), a=ALL_SLOTS, b="a") == runs(step)


def test_the_replica_of_a_dead_primary_is_emptied_only_if_that_has_no_slots():
    views = ClusterViews(a=LOW, b=HIGH, c="b").lose("b")
    assert decide(views, a=LOW, c="a", absent="b") == waits("not every node has its new role yet")
    assert decide(views, a=LOW, c=HIGH) == waits("the primary of c does not respond")
    views = ClusterViews(a=ALL_SLOTS, b=EMPTY, c="b").lose("b")
    assert decide(views, a=ALL_SLOTS, c="a", absent="b") == runs(replicate("c", "a"))
    assert decide(views, a=ALL_SLOTS, c=EMPTY) == runs(Reset("c"))


def test_only_a_primary_with_a_connected_replica_advances_its_offset():
    views = ClusterViews(a=ALL_SLOTS, b="a", c="b").change("a", offset=0).change("b", offset=0)
    assert decide(views, a=ALL_SLOTS, b="a", c="a") == runs(AdvanceOffset("a"))
    assert decide(views.change("b", link="down"), a=ALL_SLOTS, b="a", c="a") == runs(replicate("c", "a"))


# Failovers.


def test_a_failover_waits_for_the_replication_link():
    views = ClusterViews(a=ALL_SLOTS, b="a").change("b", link="down")
    assert decide(views, a="b", b=ALL_SLOTS) == waits("b is not in sync with a yet")


def test_the_replica_of_a_primary_without_slots_is_reset_instead_of_elected():
    assert decide(ClusterViews(a=ALL_SLOTS, b=EMPTY, c="b"), a=ALL_SLOTS, b="c", c=EMPTY) == runs(Reset("c"))


def three_shards():
    return ClusterViews(a=FIRST, b=SECOND, c=THIRD, d="a", e="b")


def promote(views):
    return decide(views, d=FIRST, b=SECOND, c=THIRD, e="b", absent="a")


def test_a_failover_is_forced_only_once_every_node_that_knows_the_primary_has_lost_it():
    assert promote(three_shards()) == runs(Failover("d"))
    unnoticed = waits("not every node has noticed that the primary of d is gone")
    assert promote(three_shards().lose("a", by="bcd")) == unnoticed
    assert promote(three_shards().lose("a")) == runs(Failover("d", forced=True))
    assert promote(three_shards().lose("a").forget("a", by="e")) == runs(Failover("d", forced=True))


def test_a_replica_takes_over_without_an_election_if_half_of_the_primaries_are_dead():
    views = ClusterViews(a=LOW, b=HIGH, c="a", d="b").lose("a")
    assert decide(views, c=LOW, b=HIGH, d="b", absent="a") == runs(TakeOver("c"))


def test_a_replica_is_not_promoted_if_another_node_has_replaced_its_primary():
    replaced = waits("another node took over from the primary of d, which has not noticed yet")
    assert promote(three_shards().lose("a").show("b", by="c", slots=((0, 10922),))) == replaced
    assert promote(three_shards().lose("a").show("a", by="d", slots=EMPTY)) == replaced


def test_only_its_own_replica_replaces_a_primary_that_lost_its_data():
    views = three_shards().change("e", offset=99).lose("a").lose("c")
    assert required_takeovers(planned("ac"), views) == {"a": TakeOver("d")}


def test_which_unresponsive_nodes_may_have_the_last_copy_of_a_lost_primary():
    def find(views):
        return unresponsive_replicas(planned("a"), planned("bcdef"), views)

    assert find(three_shards().lose("a")) == ()
    assert find(three_shards().lose("a").lose("d").lose("e")) == ("d",)
    assert find(three_shards().lose("a").lose("b").lose("c").lose("d")) == ("d",), "only a replica knows"
    assert find({}) == tuple("bcdef")


# Forgetting nodes.


def with_former_id(*, flag="fail", **roles):
    """Node f is a dead id at the address of b."""
    views = ClusterViews(**{**roles, "f": EMPTY}).lose("f", flag=flag).show("f", address=NODES["b"].addresses.meet)
    del views["f"]
    return views


@pytest.mark.parametrize(("flag", "forgotten_by"), [("fail", "ab"), ("noaddr", "ab"), ("fail?", "")])
def test_the_former_id_of_a_member_is_forgotten_once_it_is_dead(flag, forgotten_by):
    assert decide(with_former_id(flag=flag, a=LOW, b=HIGH), a=LOW, b=HIGH) == runs(*forget("f", by=forgotten_by))


def test_a_former_id_is_not_forgotten_by_its_replica_or_by_a_node_outside_the_cluster():
    assert decide(with_former_id(c=EMPTY, a=ALL_SLOTS, b="f"), a=ALL_SLOTS, b="a") == runs(*forget("f", by="a"))


def test_a_failing_handshake_is_left_to_expire():
    views = with_former_id(a=LOW, b=HIGH).show("f", flags=frozenset({"handshake", "noaddr"}))
    assert decide(views, a=LOW, b=HIGH) == waits("nodes are still connecting")


def test_a_member_that_responds_is_not_forgotten_although_it_is_flagged():
    views = ClusterViews(a=ALL_SLOTS, b="a").show("b", by="a", flags=frozenset({"slave", "fail"}))
    assert decide(views, a=ALL_SLOTS, b="a") == DONE


def test_a_member_that_has_forgotten_a_leaving_node_neither_meets_nor_forgets_it_again():
    views = ClusterViews(a=LOW, b=HIGH, c="a").forget("c", by="b")
    assert decide(views, a=LOW, b=HIGH, leaving="c") == NextSteps(forgets=forget("c", by="a"))


def test_a_dead_owner_is_forgotten_only_if_its_data_is_abandoned_and_all_nodes_have_lost_it():
    views = ClusterViews(a=LOW, b=HIGH, c="a").lose("b", by="a")
    assert decide(views, a=ALL_SLOTS, c="a", leaving="b") == waits("b does not respond, and no other node has its keys")
    assert decide(views, a=ALL_SLOTS, c="a", abandoned="b") == waits("not every node has noticed that b is gone")
    assert decide(views.forget("b", by="c"), a=ALL_SLOTS, c="a", abandoned="b") == runs(*forget("b", by="a"))


def test_the_replica_of_an_abandoned_primary_is_reassigned_first_unless_it_leaves_too():
    views = three_shards().lose("a")
    wanted = {"b": LOW, "c": HIGH, "e": "c", "abandoned": "a"}
    assert decide(views, d="b", **wanted) == runs(replicate("d", "b"))
    assert decide(views, d=EMPTY, **wanted) == waits("d still replicates a node that is gone")
    assert decide(views, leaving="d", **wanted) == runs(*forget("a", by="bce"))


@pytest.mark.parametrize("kind", get_args(HealthIssueKind))
def test_which_issues_delay_moving_slots_and_forgetting_nodes(kind):
    def report(node, about=""):
        return HealthReport(None, (HealthIssue(node, kind, "text", about),))

    shrunk = goal(a=ALL_SLOTS, leaving="b")
    views = ClusterViews(a=ALL_SLOTS, b="a")
    assert may_move_slots(report("a")) == (kind == "hidden")
    assert may_forget_leaving(shrunk, report("a"), views) == (kind == "hidden")
    assert may_forget_leaving(shrunk, report("b"), views)
    assert may_forget_leaving(shrunk, report("a", about="b"), views)
    members_are_connected = kind not in ("silent", "mode", "identity", "unknown")
    assert may_forget_leaving(shrunk, report("a"), views.lose("b")) == members_are_connected
