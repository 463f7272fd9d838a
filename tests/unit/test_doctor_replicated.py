"""The doctor's rules for a primary with replicas and Sentinels, and the plans that follow from them."""

from dataclasses import replace

import pytest

from valkey_bootstrap import Address
from valkey_bootstrap.doctor.diagnose_replicated import diagnose_replicated
from valkey_bootstrap.doctor.evidence import Dial, NodeDetails
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence
from valkey_bootstrap.doctor.rules.deaths import cause_in_log
from valkey_bootstrap.operations.advice.replicated_plan import plan_replicated_repairs
from valkey_bootstrap.planning.addressing import local_addresses
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.replicated_agreement import judge_replicated
from valkey_bootstrap.reconcile.rules.replicated_views import SentinelView, ServerView, Watched, make_sentinel_view
from valkey_bootstrap.reconcile.rules.views import STOPPED, Silent
from valkey_bootstrap.runtimes.servers import Contact, Server

SOFTWARE = {"flavor": "valkey", "version": (9, 1, 0)}
PORTS = {"a": 7000, "b": 7001, "s": 27000, "t": 27001}
DOWN = ("s_down", "disconnected")
UNREACHABLE = Silent("cannot be reached")
REFUSES = Silent("refuses the login", "login")


def server(name, follows=None, **fields):
    usual = {"run": name, "link": "up" if follows else ""}
    return ServerView(id=name, port=PORTS[name], follows=follows, **SOFTWARE, **{**usual, **fields})


def watched(name, **changes):
    follows = "a" if name == "b" else None
    return replace(Watched(name, Address("127.0.0.1", PORTS[name]), (), name, follows, True, False), **changes)


def sentinel(name, **changes):
    peer = "t" if name == "s" else "s"
    knows = {"leader": watched("a"), "replicas": {"b": watched("b")}, "others": {peer: watched(peer)}}
    return SentinelView(id=name, **SOFTWARE, **{"tilt": False, "quorum": 2, **knows, **changes})


def both(**changes):
    return {name: sentinel(name, **changes) for name in "st"}


def evidence(views=(), *, cluster="q", **facts):
    """Return the evidence of a ready deployment in which some views are replaced."""
    usual = {
        "views": {"a": server("a"), "b": server("b", "a"), **both(), **dict(views)},
        "nodes": {name: local_addresses(port) for name, port in PORTS.items()},
        "logins": dict.fromkeys(PORTS, Credentials()),
        "locked": {"a": True, "b": True, "s": False, "t": False},
    }
    return ReplicatedEvidence(cluster=cluster, sentinels=("s", "t"), primary_name="m", **{**usual, **facts})


def causes(found):
    return [(finding.node, finding.cause) for finding in diagnose_replicated(found)]


def plan(found):
    return [step.text for step in plan_replicated_repairs(diagnose_replicated(found), found)]


FAULTS = [
    ({"b": server("b")}, [("b", "two-primaries")]),
    ({"b": server("b", "elsewhere", link="down")}, [("b", "wrong-primary")]),
    ({"a": server("a", "b", link="down")}, [("", "no-primary")]),
    ({"b": server("b", "a", link="down")}, [("b", "replication-down")]),
    ({"s": sentinel("s", tilt=True)}, [("s", "sentinel-tilt")]),
    ({"s": sentinel("s", leader=None)}, [("s", "sentinel-misled")]),
    ({"s": sentinel("s", leader=watched("b"))}, [("s", "sentinel-misled")]),
    ({"s": sentinel("s", leader=watched("a", refused=True, faults=("s_down",)))}, [("s", "sentinel-login")]),
    ({"s": sentinel("s", leader=watched("a", faults=DOWN))}, [("s", "sentinel-no-link")]),
    ({"s": sentinel("s", replicas={})}, [("s", "sentinel-not-ready")]),
    ({"s": sentinel("s", others={})}, [("s", "sentinel-not-ready")]),
    ({"s": sentinel("s", leader=watched("a", faults=("failover_in_progress",)))}, [("s", "sentinel-not-ready")]),
    ({"b": REFUSES}, [("b", "password-differs")]),
    (
        {"a": STOPPED, "b": server("b", "a", link="down"), **both(leader=watched("a", faults=DOWN))},
        [("a", "server-stopped")],
    ),
    (
        {"t": STOPPED, "s": sentinel("s", others={"t": watched("t", faults=DOWN)})},
        [("t", "server-stopped"), ("", "too-few-sentinels")],
    ),
]

ONLY_FAILOVERS = [
    ({"b": server("b", "a", link="down", copying=True)}, [("b", "no-copy")]),
    ({"b": server("b", "a", priority=0)}, [("a", "no-successor")]),
    (both(quorum=3), [("", "too-few-sentinels")]),
]


@pytest.mark.parametrize("cluster", ["q", ""])
@pytest.mark.parametrize(("views", "expected"), [({}, []), *FAULTS, *ONLY_FAILOVERS])
def test_each_fault_has_one_cause(views, expected, cluster):
    found = evidence(views, cluster=cluster)
    assert causes(found) == expected
    assert bool(plan(found)) == bool(expected)
    assert cluster or "valkey-bootstrap" not in "".join(plan(found))


def test_the_doctor_and_status_agree_on_any_two_faults():
    changes = [{}, *(views for views, _ in (*FAULTS, *ONLY_FAILOVERS))]
    for found in (evidence({**one, **other}) for one in changes for other in changes):
        has_errors = any(finding.level == "error" for finding in diagnose_replicated(found))
        assert has_errors != judge_replicated(found.views, {}).healthy, found.views


@pytest.mark.parametrize("views", [views for views, _ in ONLY_FAILOVERS])
def test_for_external_sentinels_an_impossible_failover_is_an_error(views):
    assert [finding.level for finding in diagnose_replicated(evidence(views, cluster=""))] == ["error"]


def test_one_start_ends_the_plan():
    steps = plan(evidence({"b": server("b"), **both(tilt=True)}))
    assert [step.partition("`")[2] for step in steps] == [
        "valkey-bootstrap stop q --node s --node t`",
        "valkey-bootstrap start q`",
    ]


def test_a_sentinel_that_cannot_log_in_is_not_told_to_lower_its_quorum():
    alone = sentinel("s", leader=watched("a", refused=True, run=""), replicas={}, others={})
    found = evidence(cluster="")
    found = replace(found, views={"a": server("a"), "s": alone}, sentinels=("s",))
    assert causes(found) == [("s", "sentinel-login")]
    assert "`valkey-cli -h 127.0.0.1 -p 27000 SENTINEL SET m auth-pass " in plan(found)[0]


@pytest.mark.parametrize(
    ("outcome", "cause"), [("silent", "announced-container-address"), ("unresolvable", "announce-host-unresolvable")]
)
def test_a_primary_that_only_sentinels_reach(outcome, cause):
    inside = Address("172.18.0.2", 6379)
    found = evidence(
        {"a": UNREACHABLE, **both(leader=watched("a", address=inside))},
        cluster="",
        dials=(Dial("a", "data", inside, "this machine", Contact(outcome)),),
        servers={"a": Server("running", container="db", addresses=(inside.host,))},
    )
    assert causes(found) == [("a", cause)]


@pytest.mark.parametrize(("uptime", "cause"), [("100", "leads-elsewhere"), ("3", "sentinel-not-ready")])
def test_another_server_at_the_address_is_told_from_one_that_has_restarted(uptime, cause):
    details = {"a": NodeDetails(info={"uptime_in_seconds": uptime})}
    found = evidence(both(leader=watched("a", run="other", report_age=5)), cluster="", details=details)
    assert {cause for _, cause in causes(found)} == {cause}


def test_a_replica_that_stalls_is_not_blamed_for_the_name_of_its_primary():
    gone = {name: watched(name, address=Address(f"db-{name}", 6379), faults=DOWN) for name in "ab"}
    stalled = both(tilt=True, leader=gone["a"], replicas={"b": gone["b"]})
    found = causes(evidence({"a": UNREACHABLE, "b": UNREACHABLE, **stalled}, cluster=""))
    assert [node for node, cause in found if cause == "name-vanished"] == ["a"]


@pytest.mark.parametrize(("sentinels_locked", "level"), [(False, "error"), (True, "warning")])
def test_servers_may_have_another_password_than_the_sentinels(sentinels_locked, level):
    locked = {"a": True, "b": True, "s": sentinels_locked, "t": sentinels_locked}
    found = evidence({"a": REFUSES, "b": REFUSES}, cluster="", locked=locked, credentials=Credentials("secret"))
    assert [(each.cause, each.level) for each in diagnose_replicated(found)] == [("login-refused", level)]
    assert ("none for the Sentinels" in found.password_note) != sentinels_locked


def test_a_wrong_masterauth_of_the_primary_is_a_warning():
    [finding] = diagnose_replicated(evidence(wrong_logins={"a": "refused"}))
    assert (finding.node, finding.cause, finding.level) == ("a", "replica-login", "warning")


@pytest.mark.parametrize(("gone", "saves"), [("a", False), ("ab", True)])
def test_keys_are_saved_first_if_no_server_with_a_folder_has_them(gone, saves):
    steps = plan(evidence(servers=dict.fromkeys(gone, Server("missing"))))
    assert ("valkey-bootstrap save q" in steps[0]) == saves
    assert ("valkey-bootstrap load q" in steps[-1]) == saves


def test_a_replica_takes_over_from_a_primary_with_damaged_files():
    views = {"a": UNREACHABLE, "b": server("b", "a", link="down")}
    dead = Server("stopped", log="# Bad file format reading the append only file")
    steps = plan(evidence(views, servers={"a": dead}, lost_files={"a": "damaged"}, noted="a"))
    assert [step.partition("`")[2] for step in steps] == [
        "valkey-bootstrap failover -c q b`",
        "valkey-bootstrap start q`",
    ]


@pytest.mark.parametrize(("last_pong", "refused"), [("301", False), ("2300", True)])
def test_an_error_reply_shows_in_the_ages_of_the_replies(last_pong, refused):
    fields = ["ip", "127.0.0.1", "port", "1", "last-ping-reply", "300", "last-ok-ping-reply", last_pong]
    view = make_sentinel_view("s", {"redis_version": "7.0.0"}, [fields, [], []], str)
    assert view.leader.refused == refused


def test_what_every_sentinel_logs_is_no_cause_of_death():
    line = "1:X # <lua> Unable to determine 'lua-enable-insecure-api' configuration value: ERR unknown command 'CONFIG'"
    assert cause_in_log(line).name == "died"
