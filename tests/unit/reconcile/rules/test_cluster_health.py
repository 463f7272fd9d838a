"""The reported health of a running cluster: whether it serves its clients, and where it has lost redundancy."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import expand, merge
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.cluster_health import (
    RedundancyGap,
    evaluate_cluster_health,
    find_cluster_gaps,
    missing_replicas,
)
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, check_converged, summarize
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View, Views

PLAN = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed(ClusterSpec(runtime="process")))

healthy = partial(healthy_views, PLAN)


def node(views: dict[str, View], name: str) -> NodeView:
    view = views[name]
    assert isinstance(view, NodeView)
    return view


def test_refused_writes_are_an_issue_of_their_own() -> None:
    report = evaluate_cluster_health(healthy(), refusals={"valkey1": "OOM command not allowed"})
    assert report.issues == (HealthIssue("valkey1", "refusal", "rejects writes: OOM command not allowed"),)
    assert summarize(report, 4) == "valkey1: rejects writes: OOM command not allowed"


def test_a_replica_that_was_just_attached_is_not_a_fault() -> None:
    views = healthy()
    replica, primary = node(views, "valkey3"), node(views, "valkey0")
    assert replica.myself.primary == primary.id
    listed = {each: where for each, where in primary.listed.items() if each != replica.id}
    views |= {"valkey0": replace(primary, listed=listed), "valkey3": replace(replica, link="down")}
    assert {issue.kind for issue in check_converged(views).issues} == {"hidden", "replication"}
    assert [issue.kind for issue in evaluate_cluster_health(views).issues] == ["replication"], (
        "nothing shows that it is connected"
    )
    views["valkey0"] = replace(node(views, "valkey0"), attached=(replica.myself.address.port,))
    report = evaluate_cluster_health(views)
    assert report.healthy
    assert find_cluster_gaps(views, report) == (RedundancyGap("valkey3", "is still syncing from valkey0"),)


def test_a_replica_that_never_connects_is_not_mistaken_for_another_one_with_the_same_port() -> None:
    views = healthy_views(build_plan(ClusterSpec(nodes=3, replicas=2), Site.assumed(ClusterSpec(runtime="process"))))
    for name in views:
        view = node(views, name)
        myself = replace(view.myself, address=Address(f"10.0.0.{name[-1]}", 6379))
        views[name] = replace(view, peers={**view.peers, view.id: myself}, attached=(6379,))
    views["valkey1"] = replace(node(views, "valkey1"), link="down")
    assert [issue.node for issue in evaluate_cluster_health(views).issues_of("replication")] == ["valkey1"]
    views["valkey0"] = replace(node(views, "valkey0"), attached=(6379, 6379))
    assert evaluate_cluster_health(views).healthy


def test_a_node_that_does_not_respond_may_be_the_missing_replica() -> None:
    views = healthy() | {"valkey3": PollFailure("does not respond")}
    assert find_cluster_gaps(views, evaluate_cluster_health(views)) == ()
    del views["valkey3"]
    (gap,) = find_cluster_gaps(views, evaluate_cluster_health(views))
    assert str(gap) == "valkey0 has no replica, unlike other primaries"


BARE = "has no replica, unlike other primaries"
IDLE = "is a primary without slots"


def layout(**counts: int) -> Layout:
    """Primaries, each with the number of its replicas. Those of A are A1, A2 ...; small letters have no slots."""
    return make_layout(
        Shard(name, ((at, at),) if name.isupper() else (), tuple(f"{name}{index + 1}" for index in range(count)))
        for at, (name, count) in enumerate(counts.items())
    )


@pytest.mark.parametrize(
    "counts", [{"A": 1, "B": 1}, {"A": 2, "B": 1}, {"A": 0, "B": 0}, {"A": 0}, {"a": 0, "b": 0}, {}]
)
def test_layouts_without_a_gap(counts: dict[str, int]) -> None:
    assert list(missing_replicas(layout(**counts))) == []


def test_a_primary_without_a_replica_gets_one_of_the_primary_that_has_most() -> None:
    assert list(missing_replicas(layout(A=2, B=0, C=1))) == [RedundancyGap("B", BARE, "B", "A2")]
    assert list(missing_replicas(layout(A=3, B=0, C=0))) == [
        RedundancyGap("B", BARE, "B", "A3"),
        RedundancyGap("C", BARE, "C", "A2"),
    ]


def test_the_last_replica_of_a_primary_is_not_taken_away() -> None:
    assert list(missing_replicas(layout(A=1, B=0))) == [RedundancyGap("B", BARE, "B")]


def test_a_primary_without_slots_becomes_the_replica_that_is_missing() -> None:
    missing = RedundancyGap("c", f"{IDLE}, and B has no replica", "B", "c")
    assert list(missing_replicas(layout(A=1, B=0, c=0))) == [missing]
    assert list(missing_replicas(layout(A=1, B=1, c=0))) == [RedundancyGap("c", IDLE, "A", "c")]
    assert list(missing_replicas(layout(A=2, B=0, c=0, D=0))) == [missing, RedundancyGap("D", BARE, "D", "A2")]


def test_slots_that_move_are_not_a_fault_unless_they_stay_between_two_primaries() -> None:
    views = healthy()
    source = node(views, "valkey0")
    looks = {
        number: views
        | {
            "valkey0": replace(
                source, peers={**source.peers, source.id: replace(source.myself, open_slots=(f"[{number}->-x]",))}
            )
        }
        for number in (7, 8)
    }
    assert [issue.kind for issue in evaluate_cluster_health(looks[8]).issues] == ["open"]
    assert evaluate_cluster_health(looks[8], before=looks[7]).healthy, "another slot is moving now"
    assert [issue.kind for issue in evaluate_cluster_health(looks[8], before=looks[8]).issues] == ["open"]


def test_a_slot_without_an_owner_is_reported_while_others_move() -> None:
    def giving_up(*slots: int) -> Views:
        views = healthy()
        source = node(views, "valkey0")
        kept = merge(expand(source.myself.slots) - set(slots))
        return views | {
            "valkey0": replace(source, peers={**source.peers, source.id: replace(source.myself, slots=kept)})
        }

    now, before = giving_up(7, 200), giving_up(7, 100)
    assert [str(issue) for issue in evaluate_cluster_health(now, before=before).issues_of("coverage")] == [
        "no primary owns slot 7"
    ]
    assert {issue.about for issue in evaluate_cluster_health(now, before=before).issues_of("belief")} == {"valkey0"}
    assert evaluate_cluster_health(giving_up(200), before=giving_up(100)).healthy
