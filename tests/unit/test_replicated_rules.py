"""Which server without cluster mode has to lead, and when a failover would work."""

from dataclasses import replace

import pytest

from valkey_bootstrap import Address
from valkey_bootstrap.reconcile.rules.lead import Candidates, choose_primary, sentinels_are_calm
from valkey_bootstrap.reconcile.rules.replicated_agreement import (
    agree_replicated,
    judge_replicated,
    replicated_gaps,
    why_unserved,
)
from valkey_bootstrap.reconcile.rules.replicated_views import SentinelView, ServerView, Watched, make_sentinel_view
from valkey_bootstrap.reconcile.rules.views import STOPPED

SOFTWARE = {"flavor": "valkey", "version": (9, 1, 0)}


def primary(name, **fields):
    return ServerView(id=name, run=f"run of {name}", port=ord(name), **SOFTWARE, **fields)


def replica(name, of="a", link="up", **fields):
    return primary(name, follows=of, link=link, **fields)


def watched(name, follows=None, **changes):
    usual = Watched(name, Address("127.0.0.1", 1), (), f"run of {name}", follows, linked=True, pinged=False)
    return replace(usual, **changes)


def sentinel(name, peer, **changes):
    knows = {"leader": watched("a"), "replicas": {"b": watched("b", "a")}, "others": {peer: watched(peer)}}
    return SentinelView(id=name, **SOFTWARE, **{"tilt": False, **knows, **changes})


READY = {"a": primary("a"), "b": replica("b"), "s": sentinel("s", "t"), "t": sentinel("t", "s")}
ALL_FILES = {"a": 1.0, "b": 3.0, "c": 2.0}
WITHOUT_A = {"b": 1.0, "c": 2.0}
ORPHANS = [replica("b", link="down", offset=9), replica("c", link="down", offset=5)]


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
        pytest.param("b", ORPHANS, {"saves_every_write": False}, id="its snapshot is old"),
        pytest.param("a", [replica("b", link="down", synced=False)], {"saves_every_write": False}, id="never in sync"),
        pytest.param("b", [], {"silent": ["b"], "saves_every_write": False}, id="a frozen replica has the keys"),
        pytest.param("b", [], {"silent": ["b"], "written": {"c": 2.0}}, id="a frozen replica has no files"),
        pytest.param("c", [], {"silent": ["b"], "written": WITHOUT_A}, id="a frozen replica is behind"),
    ],
)
def test_who_leads_if_a_is_noted(leader, answering, facts):
    usual = Candidates("a", {view.id: view for view in answering}, (), ALL_FILES, saves_every_write=True)
    assert choose_primary(replace(usual, **facts)) == leader


def test_ready():
    agreement = agree_replicated(READY)
    assert agreement.healthy
    assert agreement.layout.nodes == ("a", "b")
    assert sentinels_are_calm("a", READY, ["s", "t"])
    assert why_unserved(READY, {}, ["s", "t"]) == ""


@pytest.mark.parametrize(
    ("view", "text", "healthy"),
    [
        (primary("b"), "is a second primary beside a", False),
        (replica("b", of="other:6379"), "follows other:6379 instead of a", False),
        (replica("b", link="down"), "replication link is down", False),
        (replica("b", link="down", copying=True), "replication link is down", True),
        (replica("b", writes_files=True), "still writes its append-only files", True),
        (sentinel("s", "t", tilt=True), "TILT", False),
        (sentinel("s", "t", leader=None), "does not watch the primary", False),
        (sentinel("s", "t", leader=watched("b")), "names b as the primary instead of a", False),
        (sentinel("s", "t", leader=watched("a", run="")), "has had no report from a", False),
        (sentinel("s", "t", leader=watched("a", faults=("s_down",))), "reports a as s_down", False),
        (sentinel("s", "t", replicas={}), "does not know the replica b", False),
        (sentinel("s", "t", replicas={"b": watched("b", None)}), "does not know yet that b is in sync", False),
        (sentinel("s", "t", others={}), "does not know t", False),
        (sentinel("s", "t", others={"t": watched("t", pinged=True)}), "waits for a pong of t", True),
    ],
)
def test_what_is_not_ready_and_whether_users_call_that_healthy(view, text, healthy):
    views = {**READY, view.id: view}
    assert text in agree_replicated(views).by_node()[view.id]
    assert judge_replicated(views, {}).healthy == healthy


@pytest.mark.parametrize(
    "change",
    [{"a": STOPPED}, {"s": STOPPED}, {"s": sentinel("s", "t", leader=watched("a", faults=("failover_in_progress",)))}],
)
def test_sentinels_may_begin_a_failover(change):
    assert not sentinels_are_calm("a", {**READY, **change}, ["s", "t"])


def test_clients_need_a_primary_and_a_sentinel_that_names_it():
    assert why_unserved({**READY, "b": STOPPED, "s": STOPPED}, {}, ["s", "t"]) == ""
    assert why_unserved({**READY, "a": STOPPED}, {}, ["s", "t"]) == "no primary answers"
    assert "no Sentinel names" in why_unserved({**READY, "s": STOPPED, "t": STOPPED}, {}, ["s", "t"])


def test_replicas_that_may_not_be_promoted_are_a_gap():
    [gap] = replicated_gaps({**READY, "b": replica("b", priority=0)})
    assert "replica-priority is 0" in gap.text


def test_the_old_vote_of_a_peer_is_no_fault():
    leader = ["ip", "a", "port", "1", "flags", "master"]
    peer = ["ip", "t", "port", "2", "flags", "sentinel,master_down"]
    view = make_sentinel_view("s", {}, [leader, [], [peer]], lambda address: address.host)
    assert view.others["t"].faults == ()


def test_a_quorum_that_cannot_be_reached_is_a_gap():
    [gap] = replicated_gaps(READY | {"s": sentinel("s", "t", quorum=3), "t": sentinel("t", "s", quorum=2)})
    assert (gap.node, gap.text) == ("s", "begins no failover: its quorum is 3, of 2 Sentinels")
