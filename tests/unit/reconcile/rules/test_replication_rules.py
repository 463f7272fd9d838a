"""Which server must be the primary without cluster mode, and when a failover would work."""

from dataclasses import replace

import pytest

from valkey_bootstrap import Address, Conflict
from valkey_bootstrap.operations.drivers.replication.faults import require_successor
from valkey_bootstrap.operations.state.fault_kinds import FaultTargets
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.data_files import DataFiles
from valkey_bootstrap.reconcile.rules.replication_health import (
    check_replication_converged,
    current_primary,
    evaluate_replication_health,
    find_replication_gaps,
    is_primary_known,
    replication_unserved_reason,
)
from valkey_bootstrap.reconcile.rules.replication_views import (
    MonitoredInstance,
    SentinelView,
    ServerView,
    make_sentinel_view,
    make_server_view,
)
from valkey_bootstrap.reconcile.rules.sentinel_state import are_sentinels_stable, last_primary, unsynced_replicas
from valkey_bootstrap.reconcile.rules.views import STOPPED

SOFTWARE = {"flavor": "valkey", "version": (9, 1, 0)}


def primary(name, **fields):
    return ServerView(id=name, run_id=f"run of {name}", port=ord(name), **SOFTWARE, **fields)


def replica(name, of="a", link="up", **fields):
    return primary(name, follows=of, link=link, **fields)


def monitored_instance(name, follows=None, **changes):
    usual = MonitoredInstance(name, Address("127.0.0.1", 1), (), f"run of {name}", follows, linked=True)
    return replace(usual, **changes)


def sentinel(name, peer, **changes):
    knows = {
        "leader": monitored_instance("a"),
        "replicas": {"b": monitored_instance("b", "a")},
        "others": {peer: monitored_instance(peer)},
    }
    return SentinelView(id=name, **SOFTWARE, **{"tilt": False, **knows, **changes})


READY = {"a": primary("a"), "b": replica("b"), "s": sentinel("s", "t"), "t": sentinel("t", "s")}
ALL_FILES = {"a": 1.0, "b": 3.0, "c": 2.0}
WITHOUT_A = {"b": 1.0, "c": 2.0}
PROMOTED = [primary("b", was_replica=True, offset=5), primary("c", was_replica=True, offset=9)]
ORPHANS = [replica("b", link="down", offset=9), replica("c", link="down", offset=5)]


def shard(answering, *, silent=(), written=ALL_FILES, aof_enabled=True):
    views = {view.id: view for view in answering}
    files = {name: DataFiles(("file",), written_at=time) for name, time in written.items()}
    settings = {"appendonly": "yes" if aof_enabled else "no"}
    return ShardState(last_primary("a", views), settings, views, silent, files)


@pytest.mark.parametrize(
    ("leader", "answering", "facts"),
    [
        pytest.param("a", [], {}, id="nothing runs"),
        pytest.param("c", [], {"written": WITHOUT_A}, id="its files are deleted"),
        pytest.param("a", [], {"written": {}}, id="no server has files"),
        pytest.param("a", [primary("a"), primary("b", was_replica=True)], {}, id="an election was not noted"),
        pytest.param("b", [primary("b", was_replica=True), replica("c", link="down")], {}, id="in mid-election"),
        pytest.param("b", [primary("b", was_replica=True)], {"silent": ["a"]}, id="deposed while frozen"),
        pytest.param("b", [primary("b"), replica("a", of="b")], {}, id="a user has changed the roles"),
        pytest.param("a", [primary("b")], {}, id="an old primary was started by hand"),
        pytest.param("a", ORPHANS, {"silent": ["a"], "written": {}}, id="frozen"),
        pytest.param("a", [replica("a", of="b", link="down")], {"written": {}}, id="an interrupted hand-over"),
        pytest.param("a", ORPHANS, {}, id="its files have every write"),
        pytest.param("b", ORPHANS, {"written": WITHOUT_A}, id="only replicas have the keys"),
        pytest.param("b", ORPHANS, {"aof_enabled": False}, id="its snapshot is old"),
        pytest.param("a", [replica("b", link="down", synced=False)], {"aof_enabled": False}, id="never in sync"),
        pytest.param("b", [], {"silent": ["b"], "aof_enabled": False}, id="a frozen replica has the keys"),
        pytest.param("b", [], {"silent": ["b"], "written": {"c": 2.0}}, id="a frozen replica has no files"),
        pytest.param("c", [], {"silent": ["b"], "written": WITHOUT_A}, id="a frozen replica is behind"),
        pytest.param("b", ORPHANS[::-1], {"written": WITHOUT_A}, id="the last replica has the most writes"),
        pytest.param("a", [primary("b"), replica("c", of="b", link="down")], {}, id="an old primary has no link"),
        pytest.param("c", [primary("b")], {"written": WITHOUT_A}, id="an old primary has older files"),
        pytest.param("a", [replica("b"), replica("a", of="c")], {"written": WITHOUT_A}, id="demoted with its keys"),
        pytest.param("c", [replica("a", of="b", link="down", synced=False)], {"written": WITHOUT_A}, id="empty"),
        pytest.param("c", PROMOTED, {}, id="of two successors, one has more writes"),
        pytest.param("b", [*PROMOTED, replica("a", of="b")], {}, id="of two successors, one has a replica"),
    ],
)
def test_which_server_is_primary_if_a_is_recorded(leader, answering, facts):
    assert choose_primary(shard(answering, **facts)) == leader


@pytest.mark.parametrize(
    ("answering", "starting", "stale"),
    [
        pytest.param([], ["b"], ["b"], id="it starts alone"),
        pytest.param([], ["a", "b"], [], id="it starts with the primary"),
        pytest.param([primary("a")], ["b"], [], id="the primary runs"),
        pytest.param([replica("b", link="down")], ["b"], [], id="it was in sync"),
        pytest.param([replica("b", link="down", synced=False)], [], ["b"], id="it was never in sync"),
    ],
)
def test_replicas_that_may_lack_writes_of_the_primary(answering, starting, stale):
    assert unsynced_replicas("a", shard(answering), starting) == stale


def test_of_two_primaries_the_sentinels_decide_and_then_the_replicas():
    servers = {"b": primary("b"), "c": primary("c"), "a": primary("a"), "d": replica("d", of="c")}
    assert current_primary(servers) == "c"
    assert current_primary({**servers, "s": sentinel("s", "t")}) == "a"


@pytest.mark.parametrize("witness", [sentinel("s", "t"), replica("c", of="a")], ids=["Sentinel", "replica"])
def test_the_primary_is_not_known_while_a_node_names_a_server_that_has_yet_to_respond(witness):
    """b is a former primary that was just resumed, and has responded before its successor a."""
    views = {"b": primary("b"), witness.id: witness}
    assert not is_primary_known(views, pending={"a"})
    assert is_primary_known(views, pending={"d"})
    assert not is_primary_known({witness.id: witness}, pending=())


def test_replicas_without_a_primary_are_not_ready():
    report = check_replication_converged({**READY, "a": replica("a", of="b", link="down")})
    assert [issue.kind for issue in report.issues] == ["coverage", "replication"]
    assert report.layout is None


def test_ready():
    report = check_replication_converged(READY)
    assert report.healthy
    assert report.layout.nodes == ("a", "b")
    assert are_sentinels_stable("a", READY, ["s", "t"])
    assert replication_unserved_reason(READY, {}, ["s", "t"]) == ""


@pytest.mark.parametrize(
    ("view", "text", "healthy"),
    [
        (primary("b"), "is a second primary alongside a", False),
        (replica("b", of="other:6379"), "replicates other:6379 instead of a", False),
        (replica("b", link="down"), "replication link is down", False),
        (replica("b", link="down", copying=True), "replication link is down", True),
        (sentinel("s", "t", tilt=True), "TILT", False),
        (sentinel("s", "t", leader=None), "is not monitoring the primary", False),
        (sentinel("s", "t", leader=monitored_instance("b")), "reports b as the primary instead of a", False),
        (sentinel("s", "t", leader=monitored_instance("a", run="")), "has not heard from a", False),
        (sentinel("s", "t", leader=monitored_instance("a", faults=("s_down",))), "reports a as s_down", False),
        (sentinel("s", "t", replicas={}), "has not discovered replica b", False),
        (
            sentinel("s", "t", replicas={"b": monitored_instance("b", None)}),
            "does not yet know that b is in sync",
            False,
        ),
        (
            sentinel("s", "t", replicas={"b": monitored_instance("b", "a", linked=False)}),
            "does not yet know that b",
            False,
        ),
        (sentinel("s", "t", others={"t": monitored_instance("t", faults=("s_down",))}), "reports t as s_down", False),
        (
            sentinel("s", "t", others={"t": monitored_instance("t", faults=("disconnected",), ping_age=0.02)}),
            "reports t",
            False,
        ),
        (sentinel("s", "t", others={}), "has not discovered t", False),
        (
            sentinel("s", "t", others={"t": monitored_instance("t", ping_age=0.02)}),
            "is waiting for a pong from t",
            True,
        ),
    ],
)
def test_what_is_not_ready_and_whether_users_call_that_healthy(view, text, healthy):
    views = {**READY, view.id: view}
    assert text in check_replication_converged(views).by_node()[view.id]
    assert evaluate_replication_health(views, {}).healthy == healthy


@pytest.mark.parametrize(
    "change",
    [
        {"a": STOPPED},
        {"s": STOPPED},
        {"s": sentinel("s", "t", leader=monitored_instance("a", faults=("failover_in_progress",)))},
        {"a": replica("a", of="b")},
        {"s": sentinel("s", "t", tilt=True)},
        {"s": sentinel("s", "t", leader=None)},
        {"s": sentinel("s", "t", leader=monitored_instance("b"))},
        {"s": sentinel("s", "t", leader=monitored_instance("a", run="before its restart"))},
    ],
)
def test_sentinels_may_begin_a_failover(change):
    assert not are_sentinels_stable("a", {**READY, **change}, ["s", "t"])


@pytest.mark.parametrize(("ping_age", "stable"), [(0.3, True), (4.9, False)])
def test_a_sentinel_that_has_long_waited_for_a_pong_may_begin_a_failover(ping_age, stable):
    leader = monitored_instance("a", ping_age=ping_age)
    waiting = sentinel("s", "t", leader=leader, options={"down-after-milliseconds": "5000"})
    assert are_sentinels_stable("a", {**READY, "s": waiting}, ["s", "t"]) == stable


def test_clients_need_a_primary_and_a_sentinel_that_names_it():
    assert replication_unserved_reason({**READY, "b": STOPPED, "s": STOPPED}, {}, ["s", "t"]) == ""
    assert replication_unserved_reason({**READY, "a": STOPPED}, {}, ["s", "t"]) == "no primary is responding"
    assert "no Sentinel reports" in replication_unserved_reason({**READY, "s": STOPPED, "t": STOPPED}, {}, ["s", "t"])


def test_replicas_that_may_not_be_promoted_are_a_gap():
    [gap] = find_replication_gaps({**READY, "b": replica("b", priority=0)})
    assert "replica-priority is 0" in gap.text


def test_the_old_vote_of_a_peer_is_not_a_fault():
    primary_reply = ["ip", "a", "port", "1", "flags", "master"]
    peer = ["ip", "t", "port", "2", "flags", "sentinel,master_down"]
    view = make_sentinel_view("s", {}, [primary_reply, [], [peer]], lambda address: address.host)
    assert view.others["t"].faults == ()


def test_a_quorum_that_cannot_be_reached_is_a_gap():
    [gap] = find_replication_gaps(READY | {"s": sentinel("s", "t", quorum=3), "t": sentinel("t", "s", quorum=2)})
    assert (gap.node, gap.text) == ("s", "cannot start a failover: its quorum is 3, with only 2 Sentinels")


def test_without_sentinels_clients_only_need_a_primary_that_accepts_writes():
    assert replication_unserved_reason({"a": primary("a")}, {}, []) == ""
    assert replication_unserved_reason({"a": primary("a")}, {"a": "OOM"}, []) == "a rejects writes: OOM"


@pytest.mark.parametrize(
    ("views", "nodes"),
    [
        pytest.param({**READY, "c": replica("c", priority=0)}, [], id="one replica may be promoted"),
        pytest.param({"a": primary("a"), "b": replica("b", priority=0)}, [], id="no Sentinel reads the priority"),
        pytest.param({"a": primary("a"), "s": sentinel("s", "t")}, [], id="no replica"),
        pytest.param({"a": primary("a", attached=(ord("b"),)), "b": replica("b")}, [], id="in sync"),
        pytest.param({"a": primary("a", attached=(ord("b"),)), "b": replica("b", link="down")}, ["b"], id="full sync"),
    ],
)
def test_which_nodes_have_a_gap(views, nodes):
    assert [gap.node for gap in find_replication_gaps(views)] == nodes


@pytest.mark.parametrize(
    ("victims", "change", "reason"),
    [
        (["a", "b"], {}, "has no replica"),
        (["a"], {"b": replica("b", link="down")}, "has no replica"),
        (["a"], {"b": replica("b", priority=0)}, "has no replica"),
        (["a", "t"], {}, "votes from 2 Sentinels"),
        (["a"], {name: replace(READY[name], quorum=3) for name in "st"}, "votes from 3 Sentinels"),
    ],
)
def test_a_fault_is_refused_if_no_failover_can_follow(victims, change, reason):
    with pytest.raises(Conflict, match=reason):
        require_successor(FaultTargets(victims, None, READY | change), planned_sentinels=3)


def test_a_fault_is_allowed_if_a_failover_can_follow():
    require_successor(FaultTargets(["a"], None, READY), planned_sentinels=3)
    standalone = {"a": primary("a"), "b": replica("b", priority=0)}
    require_successor(FaultTargets(["a"], None, standalone), planned_sentinels=0)


@pytest.mark.parametrize(
    ("info", "field", "usual", "changed"),
    [
        ({"role": "master"}, "role", "replica", "primary"),
        ({"aof_rewrite_in_progress": "1"}, "rewrites_aof", False, True),
        ({"aof_rewrite_scheduled": "1"}, "rewrites_aof", False, True),
        ({"second_repl_offset": "15"}, "was_replica", False, True),
        ({"master_link_down_since_seconds": "-1"}, "synced", True, False),
        ({"master_link_down_since_seconds": "3"}, "synced", True, True),
        ({"master_sync_in_progress": "1"}, "copying", False, True),
        ({"slave_repl_offset": "7"}, "offset", 0, 7),
    ],
)
def test_what_the_info_of_a_server_means(info, field, usual, changed):
    of_replica = {"role": "slave", "master_host": "a", "master_port": "1", "second_repl_offset": "-1"}
    assert getattr(make_server_view("b", of_replica, [], str), field) == usual
    assert getattr(make_server_view("b", of_replica | info, [], str), field) == changed


@pytest.mark.parametrize(
    ("reply", "field", "value"),
    [
        ("flags s_down,slave,disconnected", "faults", ("s_down", "disconnected")),
        ("master-host a master-port 1", "follows", "a:1"),
        ("master-host ? master-port 0", "follows", None),
        ("master-link-status ok", "linked", True),
        ("master-link-status err", "linked", False),
        ("last-ping-sent 0", "ping_age", 0),
        ("last-ping-sent 20", "ping_age", 0.02),
    ],
)
def test_what_the_report_of_a_sentinel_means(reply, field, value):
    report = ["ip", "b", "port", "2", *reply.split()]
    view = make_sentinel_view("s", {}, [["ip", "a", "port", "1"], [report], []], str)
    assert getattr(view.replicas["b:2"], field) == value


@pytest.mark.parametrize(("flag", "tilt"), [("0", False), ("1", True)])
def test_a_sentinel_that_does_not_know_the_primary_still_reports_tilt(flag, tilt):
    view = make_sentinel_view("s", {"sentinel_tilt": flag}, ["ERR No such master with that name"] * 3, str)
    assert (view.leader, view.tilt) == (None, tilt)
