"""Each health issue of a cluster, caused by one change to the views of a healthy one."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from tests.support.cluster_views import EMPTY, HIGH, LOW, ClusterViews, as_role, layout_of, node_id
from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.layout import Layout, Shard, make_layout
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import ALL_SLOTS
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.convergence import (
    HealthIssue,
    announced_address,
    check_converged,
    check_coverage,
    describe_replica_drift,
    find_loopback_announcers,
    has_same_counts,
    layout_mismatches,
    promoted_replicas,
    summarize,
)
from valkey_bootstrap.reconcile.rules.views import HIDDEN, NodeView, Peer, PollFailure, View

PLAN = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed(ClusterSpec(runtime="process")))
Views = dict[str, View]

healthy = partial(healthy_views, PLAN)


def node(views: Views, name: str) -> NodeView:
    view = views[name]
    assert isinstance(view, NodeView)
    return view


def change(views: Views, name: str, **fields: Any) -> None:
    views[name] = replace(node(views, name), **fields)


def change_peer(views: Views, name: str, about: str, **fields: Any) -> Peer:
    view = node(views, name)
    peer = replace(view.peers[node(views, about).id], **fields)
    change(views, name, peers={**view.peers, peer.id: peer})
    return peer


def drop_peer(views: Views, name: str, about: str) -> None:
    gone = node(views, about).id
    change(views, name, peers={each: peer for each, peer in node(views, name).peers.items() if each != gone})


def test_a_healthy_cluster_gives_the_planned_layout() -> None:
    report = check_converged(healthy())
    assert report.healthy
    assert report.layout == PLAN.layout
    assert report.by_node() == {}
    assert summarize(report, 4) == ""


def make_unresponsive(views: Views) -> None:
    views["valkey3"] = PollFailure("cannot be reached: connection refused")


def leave_cluster_mode(views: Views) -> None:
    views["valkey3"] = NodeView("", "valkey", (9, 1, 0))


def duplicate_node(views: Views) -> None:
    views["valkey3"] = views["valkey2"]


def forget(views: Views) -> None:
    drop_peer(views, "valkey0", "valkey3")


def meet_a_foreign_node(views: Views) -> None:
    view = node(views, "valkey0")
    foreign = replace(view.peers[node(views, "valkey1").id], id="e" * 40)
    change(views, "valkey0", peers={**view.peers, foreign.id: foreign})


def start_handshake(views: Views) -> None:
    change_peer(views, "valkey0", "valkey3", flags=frozenset({"handshake"}), connected=False)


def suspect(views: Views) -> None:
    change_peer(views, "valkey0", "valkey3", flags=frozenset({"slave", "fail?"}))


def disconnect(views: Views) -> None:
    change_peer(views, "valkey0", "valkey3", connected=False)


def report_as_primary(views: Views) -> None:
    change_peer(views, "valkey0", "valkey3", flags=frozenset({"master"}), primary=None)


def report_another_primary(views: Views) -> None:
    change_peer(views, "valkey0", "valkey3", primary=node(views, "valkey1").id)


def deny_cluster_info(views: Views) -> None:
    change(views, "valkey2", state=HIDDEN)


def report_fewer_slots(views: Views) -> None:
    change_peer(views, "valkey0", "valkey1", slots=((8192, 16382),))


def report_state_fail(views: Views) -> None:
    change(views, "valkey2", state="fail")


def open_a_slot(views: Views) -> None:
    change_peer(views, "valkey1", "valkey1", open_slots=("[93-<-abc]",))


def lose_the_link(views: Views) -> None:
    change(views, "valkey3", link="down")


def hide(views: Views) -> None:
    listed = {each: at for each, at in node(views, "valkey0").listed.items() if each != node(views, "valkey3").id}
    change(views, "valkey0", listed=listed)


def lose_slots(views: Views) -> None:
    for name in views:
        change_peer(views, name, "valkey1", slots=((8192, 16000),))


def claim_slots_twice(views: Views) -> None:
    for name in views:
        change_peer(views, name, "valkey1", slots=((8190, 16383),))


CASES: list[tuple[Callable[[Views], None], str, str, str, str]] = [
    (make_unresponsive, "valkey3", "silent", "cannot be reached: connection refused", "valkey3 not responding"),
    (leave_cluster_mode, "valkey3", "mode", "is not in cluster mode", "valkey3 not responding"),
    (duplicate_node, "valkey3", "identity", "has the same node ID as valkey2", "lists a node that is not part of"),
    (forget, "valkey0", "unknown", "does not know valkey3", "3/4 nodes know all 4"),
    (
        meet_a_foreign_node,
        "valkey0",
        "stranger",
        "lists a node that is not part of this cluster: eeeeeeee",
        "valkey0: lists",
    ),
    (start_handshake, "valkey0", "link", "has a pending handshake with 127.0.0.1:6382", "3/4 nodes know all 4"),
    (suspect, "valkey0", "flag", "reports valkey3 as failing (fail?)", "valkey0: reports valkey3 as failing"),
    (disconnect, "valkey0", "link", "has no link to valkey3", "3/4 nodes know all 4"),
    (
        report_as_primary,
        "valkey0",
        "belief",
        "shows valkey3 as an empty primary, but it is a replica of valkey0",
        "role of valkey3 not yet known to all nodes",
    ),
    (
        report_fewer_slots,
        "valkey0",
        "belief",
        "shows valkey1 as a primary of 8192-16382",
        "role of valkey1 not yet known",
    ),
    (
        report_another_primary,
        "valkey0",
        "belief",
        "shows valkey3 as a replica of valkey1, but it is a replica of valkey0",
        "role of valkey3 not yet known",
    ),
    (
        deny_cluster_info,
        "valkey2",
        "forbidden",
        "does not allow the user to run `CLUSTER INFO`",
        "valkey2: does not allow",
    ),
    (report_state_fail, "valkey2", "state", "cluster_state is fail", "3/4 nodes report ok"),
    (open_a_slot, "valkey1", "open", "has open slots [93-<-abc]", "has open slots"),
    (lose_the_link, "valkey3", "replication", "replication link is down", "valkey3 link down"),
    (hide, "valkey0", "hidden", "does not list replica valkey3 in CLUSTER SLOTS", "valkey3 not yet in CLUSTER SLOTS"),
    (lose_slots, "", "coverage", "no primary owns slots 16001-16383", "no primary owns slots 16001-16383"),
    (claim_slots_twice, "", "coverage", "valkey0 and valkey1 both claim slots 8190-8191", "slots 8190-8191"),
]


@pytest.mark.parametrize(("damage", "who", "kind", "text", "summary"), CASES)
def test_one_change_is_one_issue(damage: Callable[[Views], None], who: str, kind: str, text: str, summary: str) -> None:
    views = healthy()
    damage(views)
    report = check_converged(views)
    assert not report.healthy
    issues = [issue for issue in report.issues if issue.kind == kind]
    assert [issue.node for issue in issues] == [who]
    assert issues[0].text.startswith(text)
    assert text in report.by_node()[who or "cluster"]
    assert summary in summarize(report, 4)


@pytest.mark.parametrize(
    ("damage", "kinds"),
    [
        (case[0], {case[2]})
        for case in CASES
        if case[0] not in (make_unresponsive, leave_cluster_mode, duplicate_node, start_handshake)
    ]
    # The id of an unresponsive node is unknown. So its lines in the other views, and its slots, raise no issues.
    + [(make_unresponsive, {"silent"}), (leave_cluster_mode, {"mode"})]
    + [(duplicate_node, {"identity", "stranger"}), (start_handshake, {"unknown", "link"})],
)
def test_no_other_issues_come_with_it(damage: Callable[[Views], None], kinds: set[str]) -> None:
    views = healthy()
    damage(views)
    assert {issue.kind for issue in check_converged(views).issues} == kinds


ANNOUNCED = {planned_node.name: Address("me.lan", planned_node.addresses.host.port) for planned_node in PLAN.nodes}


def announcing(views: Views, address: Address | None = None, *, by: str = "", about: str = "") -> Views:
    """Make all nodes send clients to the announced addresses. Only `by` sends them to `address` for `about`."""
    names = {node(views, name).id: name for name in views}
    for name in list(views):
        listed = {each: ANNOUNCED[names[each]] for each in node(views, name).listed}
        if name == by and address is not None:
            listed[node(views, about).id] = address
        change(views, name, listed=listed)
    return views


def test_clients_are_sent_to_the_announced_addresses() -> None:
    assert check_converged(announcing(healthy()), ANNOUNCED).healthy
    assert check_converged(announcing(healthy())).healthy


@pytest.mark.parametrize(
    "address", [Address("172.28.0.5", 6382), Address("me.lan", 7000), Address("", 7000), Address("127.0.0.1", 6382)]
)
@pytest.mark.parametrize("by", ["valkey0", "valkey3"])
def test_clients_that_are_sent_elsewhere_are_an_issue(address: Address, by: str) -> None:
    views = announcing(healthy(), address, by=by, about="valkey3")
    report = check_converged(views, ANNOUNCED)
    text = f"sends clients for valkey3 to {address} instead of me.lan:6382"
    assert report.issues == (HealthIssue(by, "address", text, "valkey3"),)
    assert report.by_node() == {by: text}
    assert summarize(report, 4) == f"{by}: {text}"
    assert report.layout == PLAN.layout
    assert check_converged(views).healthy, "without announced addresses none is wrong"
    only_others = {name: where for name, where in ANNOUNCED.items() if name != "valkey3"}
    assert check_converged(views, only_others).healthy


def test_an_empty_host_is_not_a_wrong_address() -> None:
    """A node lists itself without a host until another node has told it its address."""
    views = announcing(healthy(), Address("", 6382), by="valkey3", about="valkey3")
    assert check_converged(views, ANNOUNCED).healthy


@pytest.mark.parametrize("announced", [ANNOUNCED, None])
def test_an_unknown_host_name_is_an_issue_whatever_is_planned(announced) -> None:
    views = announcing(healthy(), Address("?", 6382), by="valkey0", about="valkey3")
    assert [(issue.node, issue.kind, issue.about) for issue in check_converged(views, announced).issues] == [
        ("valkey0", "address", "valkey3")
    ]


def test_every_wrong_address_is_an_issue() -> None:
    views = healthy()
    report = check_converged(views, ANNOUNCED)
    assert {issue.kind for issue in report.issues} == {"address"}
    assert {(issue.node, issue.about) for issue in report.issues} == {(one, other) for one in views for other in views}


def test_there_is_no_layout_if_the_primary_of_a_replica_is_unknown() -> None:
    views = healthy()
    for name in views:
        change_peer(views, name, "valkey3", primary="e" * 40)
    assert check_converged(views).layout is None
    views = healthy()
    del views["valkey0"]
    assert check_converged(views).layout is None
    assert check_converged({}).layout is None


def test_an_issue_is_printed_with_its_node() -> None:
    assert str(HealthIssue("valkey0", "state", "cluster_state is fail")) == "valkey0: cluster_state is fail"
    assert str(HealthIssue("", "coverage", "no primary owns slot 1")) == "no primary owns slot 1"


def layout(*shards: tuple[str, tuple[int, int] | None, str]) -> Layout:
    return make_layout(Shard(p, (pair,) if pair else (), tuple(replicas.split())) for p, pair, replicas in shards)


TARGET = layout(("a", (0, 8191), "c"), ("b", (8192, 16383), "d"))


@pytest.mark.parametrize(
    ("found", "differences", "told", "same"),
    [
        (TARGET, (), "", True),
        (
            # A replica has replaced its primary.
            layout(("c", (0, 8191), "a"), ("b", (8192, 16383), "d")),
            (),
            "",
            True,
        ),
        (
            layout(("a", (0, 8191), "d"), ("b", (8192, 16383), "c")),
            (
                "a has slots 0-8191 and replica d, planned: slots 0-8191 and replica c",
                "b has slots 8192-16383 and replica c, planned: slots 8192-16383 and replica d",
            ),
            "",
            True,
        ),
        (
            # A replica moved to another primary.
            layout(("a", (0, 8191), "c d"), ("b", (8192, 16383), "")),
            (
                "a has slots 0-8191 and replicas c, d, planned: slots 0-8191 and replica c",
                "b has slots 8192-16383 and no replicas, planned: slots 8192-16383 and replica d",
            ),
            "b has no replica",
            True,
        ),
        (
            # A primary gave all its slots away, and replicates the new owner.
            layout(("a", (0, 16383), "b c d")),
            ("a has slots 0-16383 and replicas b, c, d, planned: slots 0-8191 and replica c",),
            "the cluster has 1 primary with 3 replicas instead of 2 primaries with 1 replica",
            False,
        ),
        (
            layout(("a", (0, 8191), "c"), ("b", (8192, 16000), "d")),
            ("b has slots 8192-16000 and replica d, planned: slots 8192-16383 and replica d",),
            "",
            False,
        ),
    ],
)
def test_comparing_a_layout_with_the_planned_one(
    found: Layout, differences: tuple[str, ...], told: str, same: bool
) -> None:
    assert layout_mismatches(found, TARGET) == differences
    assert describe_replica_drift(found, TARGET) == told
    assert has_same_counts(found, TARGET) == same


def test_promoted_replicas_are_found() -> None:
    assert promoted_replicas(TARGET, TARGET) == {}
    assert promoted_replicas(layout(("c", (0, 8191), "a"), ("b", (8192, 16383), "d")), TARGET) == {"a": "c"}
    assert promoted_replicas(layout(("b", (0, 16383), "d")), TARGET) == {}, "a removed primary has no successor"


def test_layouts_with_another_number_of_primaries_or_of_replicas_differ():
    assert not has_same_counts(layout_of(a=ALL_SLOTS, c="a", d="a"), TARGET)
    assert not has_same_counts(layout_of(a=LOW, b=HIGH, c="a"), TARGET)
    assert has_same_counts(layout_of(a=LOW, b=HIGH, c="a", d="b", e=EMPTY), TARGET), "e serves no clients"


def test_only_primaries_with_slots_that_should_have_a_replica_are_named():
    assert describe_replica_drift(layout_of(a=LOW, b=HIGH, c=EMPTY), TARGET) == "a, b have no replica"
    assert describe_replica_drift(layout_of(a=LOW, b=HIGH), layout_of(a=ALL_SLOTS)).startswith("the cluster has 2")


def issues_of(views):
    return [(issue.node, issue.kind, issue.about) for issue in check_converged(views).issues]


def test_an_empty_primary_that_is_shown_as_a_replica_of_no_node_has_not_converged():
    views = ClusterViews(a=ALL_SLOTS, b=EMPTY).show("b", by="a", flags=frozenset({"slave"}))
    assert check_converged(views).by_node() == {"a": "shows b as a replica of no node, but it is an empty primary"}


def test_cluster_slots_lists_no_replica_of_an_empty_primary():
    assert issues_of(ClusterViews(a=ALL_SLOTS, b=EMPTY, c="b").change("a", listed={})) == []


def test_a_replica_is_missing_in_cluster_slots_only_once_its_role_is_known():
    views = ClusterViews(a=ALL_SLOTS, b="a").change("a", listed={})
    assert issues_of(views) == [("a", "hidden", "b")]
    assert issues_of(views.show("b", by="a", **as_role(EMPTY))) == [("a", "belief", "b")]
    assert issues_of(views.forget("b", by="a")) == [("a", "unknown", "b")]


def test_a_handshake_does_not_hide_later_lines_and_each_issue_has_its_line():
    views = ClusterViews(a=LOW, b=HIGH, c="a").handshake("c", by="a")
    views.show("b", by="a", flags=frozenset({"master", "fail?"}), slots=EMPTY)
    handshake, failing, disputed = check_converged(views).issues_of("link", "flag", "belief")
    assert disputed.about == "b"
    assert handshake.peer.handshake
    assert failing.peer.id == node_id("b")


def test_flags_of_an_unresponsive_node_are_issues_that_are_not_displayed():
    views = ClusterViews(a=ALL_SLOTS, b="a").lose("b").change("a", listed={node_id("b"): Address("?", 6380)})
    report = check_converged(views)
    silent, flag = report.issues
    assert (str(flag), flag.peer.id) == ("a: reports 127.0.0.1:6380 as failing (fail)", node_id("b"))
    assert report.issues_to_show == (silent,)
    assert report.has_only("silent", "flag")
    assert not report.has_only("silent")


def test_an_issue_says_why_its_node_is_unresponsive():
    views = {"a": PollFailure("stopped", state="stopped", port_taken=True), "b": PollFailure.busy("LOADING")}
    reasons = [
        (issue.failure.state == "stopped", issue.failure.port_taken, issue.failure.loading)
        for issue in check_converged(views).issues
    ]
    assert reasons == [(True, True, False), (False, False, True)]


def test_nodes_with_the_same_id_have_no_layout():
    views = ClusterViews(a=ALL_SLOTS, b="a")
    views["c"] = views["b"]
    assert issues_of(views) == [("c", "identity", "b")]
    assert check_converged(views).layout is None
    assert summarize(check_converged(views), 3) == "2/3 nodes know all 3"


def test_only_slots_that_two_nodes_claim_in_both_polls_are_a_conflict():
    def overlapping(first):
        return ClusterViews(a=LOW, b=((first, 16383),))

    assert list(check_coverage(overlapping(8190), before=overlapping(8192))) == []
    (issue,) = check_coverage(overlapping(8190), before=overlapping(8191))
    assert issue.text == "a and b both claim slot 8191"


@pytest.mark.parametrize(
    ("host", "known", "misdirects"),
    [("10.0.0.1", True, True), ("127.0.0.1", True, False), ("", False, False), ("?", False, False)],
)
def test_a_loopback_address_misdirects_clients_only_if_other_nodes_know_a_better_one(host, known, misdirects):
    address = Address(host, 6379)
    views = ClusterViews(a=LOW, b=HIGH, c="a").change("b", listed={}).change("c", listed={node_id("a"): address})
    assert announced_address("a", views) == (address if known else None)
    assert find_loopback_announcers(views) == ({"a": address} if misdirects else {})
