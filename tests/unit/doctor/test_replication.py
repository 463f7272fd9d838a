"""The doctor's rules for a primary with replicas and Sentinels, and the plans that follow from them."""

import re
from dataclasses import replace

import pytest

from valkey_bootstrap import Address
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import NodeDetails, PortProbe, SyncObservation, SyncSample
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, SentinelAccess
from valkey_bootstrap.doctor.rules.exit_causes import find_exit_cause
from valkey_bootstrap.doctor.rules.permanent_failures import find_permanent_failures
from valkey_bootstrap.operations.advice.doctor import plan_repairs
from valkey_bootstrap.operations.advice.preflight import PreflightCheck
from valkey_bootstrap.planning.addressing import local_addresses
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Access, Deployment
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState
from valkey_bootstrap.reconcile.rules.data_files import DataFiles
from valkey_bootstrap.reconcile.rules.replication_health import evaluate_replication_health
from valkey_bootstrap.reconcile.rules.replication_views import (
    MonitoredInstance,
    SentinelView,
    ServerView,
    make_sentinel_view,
)
from valkey_bootstrap.reconcile.rules.users import UNRESTRICTED_RULES
from valkey_bootstrap.reconcile.rules.views import STOPPED, PollFailure
from valkey_bootstrap.runtimes.server_state import ProbeResult, Server

SOFTWARE = {"flavor": "valkey", "version": (9, 1, 0)}
PORTS = {"a": 7000, "b": 7001, "s": 27000, "t": 27001}
DOWN = ("s_down", "disconnected")
UNREACHABLE = PollFailure("cannot be reached")
REFUSES = PollFailure("rejects the credentials", "login")


def server(name, follows=None, **fields):
    usual = {"run_id": name, "link": "up" if follows else ""}
    return ServerView(id=name, port=PORTS[name], follows=follows, **SOFTWARE, **{**usual, **fields})


def monitored_instance(name, **changes):
    follows = "a" if name == "b" else None
    return replace(MonitoredInstance(name, Address("127.0.0.1", PORTS[name]), (), name, follows, True), **changes)


def sentinel(name, **changes):
    peer = "t" if name == "s" else "s"
    knows = {
        "leader": monitored_instance("a"),
        "replicas": {"b": monitored_instance("b")},
        "others": {peer: monitored_instance(peer)},
    }
    return SentinelView(id=name, **SOFTWARE, **{"tilt": False, "quorum": 2, **knows, **changes})


def both(**changes):
    return {name: sentinel(name, **changes) for name in "st"}


def evidence(views=(), *, cluster="q", **facts):
    """Return the evidence of a ready deployment in which some views are replaced."""
    usual = {
        "views": {"a": server("a"), "b": server("b", "a"), **both(), **dict(views)},
        "nodes": {name: local_addresses(port) for name, port in PORTS.items()},
        "node_credentials": dict.fromkeys(PORTS, Credentials()),
        "requires_auth": {"a": True, "b": True, "s": False, "t": False},
    }
    return ReplicationEvidence(cluster=cluster, sentinels=("s", "t"), primary_name="m", **{**usual, **facts})


def on_files(primary):
    """The state of a shard whose last primary has an AOF with keys, and no visible damage."""
    return ShardState(primary, {}, files={primary: DataFiles(("aof",), has_data=True)})


def causes(observed):
    return [(finding.node, finding.cause) for finding in diagnose(observed)]


def plan(observed):
    preflight = PreflightCheck(Deployment("q", None, Access(None), ()), ())
    return [step.text for step in plan_repairs(diagnose(observed), observed, preflight)]


def commands(observed):
    """Return the commands of the plan, without their common prefix."""
    return re.findall(r"`(?:valkey-bootstrap|valkey-cli -h 127.0.0.1) (.*?)`", " ".join(plan(observed)))


def settings(**by_node):
    return {name: NodeDetails(settings=values) for name, values in by_node.items()}


FAULTS = [
    ({"b": server("b")}, [("b", "two-primaries")]),
    ({"b": server("b", "elsewhere", link="down")}, [("b", "wrong-primary")]),
    ({"a": server("a", "b", link="down")}, [("", "no-primary")]),
    ({"b": server("b", "a", link="down")}, [("b", "replication-down")]),
    ({"s": sentinel("s", tilt=True)}, [("s", "sentinel-tilt")]),
    ({"s": sentinel("s", leader=None)}, [("s", "sentinel-misled")]),
    ({"s": sentinel("s", leader=monitored_instance("b"))}, [("s", "sentinel-misled")]),
    ({"s": sentinel("s", leader=monitored_instance("a", refused=True, faults=("s_down",)))}, [("s", "sentinel-login")]),
    ({"s": sentinel("s", leader=monitored_instance("a", faults=DOWN))}, [("s", "sentinel-no-link")]),
    ({"s": sentinel("s", replicas={})}, [("s", "sentinel-not-ready")]),
    ({"s": sentinel("s", others={})}, [("s", "sentinel-not-ready")]),
    (
        {"s": sentinel("s", leader=monitored_instance("a", faults=("failover_in_progress",)))},
        [("s", "sentinel-not-ready")],
    ),
    ({"s": sentinel("s", others={"t": monitored_instance("t", faults=DOWN)})}, [("s", "sentinel-no-link")]),
    ({"b": REFUSES}, [("b", "password-differs")]),
    (
        {"a": STOPPED, "b": server("b", "a", link="down"), **both(leader=monitored_instance("a", faults=DOWN))},
        [("a", "server-stopped")],
    ),
    (
        {"t": STOPPED, "s": sentinel("s", others={"t": monitored_instance("t", faults=DOWN)})},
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
    observed = evidence(views, cluster=cluster)
    assert causes(observed) == expected
    assert bool(plan(observed)) == bool(expected)
    assert cluster or "valkey-bootstrap" not in "".join(plan(observed))


def test_the_doctor_and_status_agree_on_any_two_faults():
    changes = [{}, *(views for views, _ in (*FAULTS, *ONLY_FAILOVERS))]
    for observed in (evidence({**one, **other}) for one in changes for other in changes):
        has_errors = any(finding.level == "error" for finding in diagnose(observed))
        assert has_errors != evaluate_replication_health(observed.views, {}).healthy, observed.views


@pytest.mark.parametrize("views", [views for views, _ in ONLY_FAILOVERS])
def test_for_external_sentinels_an_impossible_failover_is_an_error(views):
    assert [finding.level for finding in diagnose(evidence(views, cluster=""))] == ["error"]


def test_one_start_ends_the_plan():
    steps = plan(evidence({"b": server("b"), **both(tilt=True)}))
    assert [step.partition("`")[2] for step in steps] == [
        "valkey-bootstrap stop q --node s --node t`",
        "valkey-bootstrap start q`",
    ]


def test_a_sentinel_that_cannot_authenticate_is_not_told_to_lower_its_quorum():
    alone = sentinel("s", leader=monitored_instance("a", refused=True, run=""), replicas={}, others={})
    observed = evidence(cluster="")
    observed = replace(observed, views={"a": server("a"), "s": alone}, sentinels=("s",))
    assert causes(observed) == [("s", "sentinel-login")]
    assert "`valkey-cli -h 127.0.0.1 -p 27000 SENTINEL SET m auth-pass " in plan(observed)[0]


@pytest.mark.parametrize(
    ("outcome", "cause"), [("silent", "announced-container-address"), ("unresolvable", "announce-host-unresolvable")]
)
def test_a_primary_that_only_sentinels_reach(outcome, cause):
    inside = Address("172.18.0.2", 6379)
    observed = evidence(
        {"a": UNREACHABLE, **both(leader=monitored_instance("a", address=inside))},
        cluster="",
        probes=(PortProbe("a", "data", inside, "this machine", ProbeResult(outcome)),),
        servers={"a": Server("running", container="db", addresses=(inside.host,))},
    )
    assert causes(observed) == [("a", cause)]


@pytest.mark.parametrize(("uptime", "cause"), [("100", "leads-elsewhere"), ("3", "sentinel-not-ready")])
def test_another_server_at_the_address_is_distinguished_from_one_that_has_restarted(uptime, cause):
    details = {"a": NodeDetails(info={"uptime_in_seconds": uptime})}
    observed = evidence(both(leader=monitored_instance("a", run="other", report_age=5)), cluster="", details=details)
    assert {cause for _, cause in causes(observed)} == {cause}


def test_a_replica_that_stalls_is_not_blamed_for_the_name_of_its_primary():
    gone = {name: monitored_instance(name, address=Address(f"db-{name}", 6379), faults=DOWN) for name in "ab"}
    stalled = both(tilt=True, leader=gone["a"], replicas={"b": gone["b"]})
    detected = causes(evidence({"a": UNREACHABLE, "b": UNREACHABLE, **stalled}, cluster=""))
    assert [node for node, cause in detected if cause == "name-vanished"] == ["a"]


@pytest.mark.parametrize(("sentinels_locked", "level"), [(False, "error"), (True, "warning")])
def test_servers_may_have_another_password_than_the_sentinels(sentinels_locked, level):
    locked = {"a": True, "b": True, "s": sentinels_locked, "t": sentinels_locked}
    observed = evidence(
        {"a": REFUSES, "b": REFUSES}, cluster="", requires_auth=locked, credentials=Credentials("secret")
    )
    assert [(finding.cause, finding.level) for finding in diagnose(observed)] == [("login-refused", level)]
    assert ("not for the Sentinels" in observed.notes[0]) != sentinels_locked


def test_a_wrong_masterauth_of_the_primary_is_a_warning():
    [finding] = diagnose(evidence(auth_failures={"a": "refused"}))
    assert (finding.node, finding.cause, finding.level) == ("a", "replica-login", "warning")


@pytest.mark.parametrize(("gone", "saves"), [("a", False), ("ab", True)])
def test_keys_are_saved_first_if_no_server_with_a_directory_has_them(gone, saves):
    steps = plan(evidence(servers=dict.fromkeys(gone, Server("missing"))))
    assert ("valkey-bootstrap save q" in steps[0]) == saves
    assert ("valkey-bootstrap load q" in steps[-1]) == saves


def test_a_replica_replaces_a_primary_with_corrupt_files():
    views = {"a": UNREACHABLE, "b": server("b", "a", link="down")}
    dead = Server("stopped", log="# Bad file format reading the append only file")
    steps = plan(evidence(views, servers={"a": dead}, lost_files={"a": "damaged"}, shard=on_files("a")))
    assert [step.partition("`")[2] for step in steps] == [
        "valkey-bootstrap failover -c q b`",
        "valkey-bootstrap start q`",
    ]


@pytest.mark.parametrize(("last_pong", "refused"), [("301", False), ("2300", True)])
def test_an_error_reply_shows_in_the_ages_of_the_replies(last_pong, refused):
    fields = ["ip", "127.0.0.1", "port", "1", "last-ping-reply", "300", "last-ok-ping-reply", last_pong]
    view = make_sentinel_view("s", {"redis_version": "7.0.0"}, [fields, [], []], str)
    assert view.leader.refused == refused


def test_what_every_sentinel_logs_is_not_an_exit_cause():
    line = "1:X # <lua> Unable to determine 'lua-enable-insecure-api' configuration value: ERR unknown command 'CONFIG'"
    assert find_exit_cause(line).name == "died"


# Advice that decides which keys survive.

DAMAGED = Server("stopped", log="# Bad file format reading the append only file")
ORPHAN = server("b", "a", link="down")
PRIMARY_DOWN = {"a": STOPPED, "b": ORPHAN, **both(leader=monitored_instance("a", faults=DOWN))}
NO_SENTINELS = {"s": STOPPED, "t": STOPPED}


def test_the_second_primary_is_demoted_and_not_the_one_that_sentinels_name():
    assert commands(evidence({"b": server("b")}, cluster="")) == ["-p 7001 REPLICAOF 127.0.0.1 7000"]


@pytest.mark.parametrize(("sentinels", "port"), [(both(), 7000), (NO_SENTINELS, 7001)])
def test_without_a_primary_the_sentinels_decide_and_then_the_offset(sentinels, port):
    replicas = {"a": server("a", "b", link="down", offset=5), "b": replace(ORPHAN, offset=9)}
    assert commands(evidence(replicas | sentinels, cluster="")) == [f"-p {port} REPLICAOF NO ONE"]


def test_the_latest_election_counts_even_if_only_sentinels_reach_its_winner():
    observed = evidence({"b": UNREACHABLE, "t": sentinel("t", epoch=1, leader=monitored_instance("b"))}, cluster="")
    assert {("a", "two-primaries"), ("s", "sentinel-misled")} <= set(causes(observed))


@pytest.mark.parametrize(
    ("views", "facts", "expected"),
    [
        pytest.param({}, {"servers": {"a": Server("stopped")}}, ["failover -c q b", "start q"], id="not logged yet"),
        pytest.param({"c": replace(ORPHAN, id="c", offset=9)}, {}, ["failover -c q c", "start q"], id="best replica"),
        pytest.param({"b": server("b"), **NO_SENTINELS}, {"shard": None}, ["start q"], id="already replaced"),
        pytest.param({}, {"shard": on_files("b")}, ["start q"], id="it was a replica"),
        pytest.param(
            {"b": STOPPED, **NO_SENTINELS}, {}, ["start q --node b", "failover -c q b", "start q"], id="all stopped"
        ),
        pytest.param(
            {"b": STOPPED},
            {},
            ["stop q --node s --node t", "start q --node b", "failover -c q b", "start q"],
            id="only Sentinels run",
        ),
    ],
)
def test_the_plan_for_corrupt_files_keeps_the_best_copy(views, facts, expected):
    usual = {"servers": {"a": DAMAGED}, "lost_files": {"a": "damaged"}, "shard": on_files("a")}
    credentials = dict.fromkeys([*PORTS, *views], Credentials())
    assert (
        commands(evidence({"a": UNREACHABLE, "b": ORPHAN, **views}, node_credentials=credentials, **usual | facts))
        == expected
    )


@pytest.mark.parametrize(("repairs", "resets"), [({"a": "`valkey-check-aof --fix`"}, False), ({}, True)])
def test_reset_is_advised_only_if_the_last_copy_cannot_be_repaired(repairs, resets):
    facts = {"servers": {"a": DAMAGED}, "lost_files": {"a": "damaged", "b": "all"}, "shard": on_files("a")}
    observed = evidence({"a": UNREACHABLE, "b": STOPPED}, aof_repairs=repairs, **facts)
    assert ("reset q" in commands(observed)) == resets


@pytest.mark.parametrize(
    ("lost", "words"), [("", "start it again:"), ("a", "resync it from a server"), ("ab", "discard them")]
)
def test_the_plan_says_whether_a_start_loses_data(lost, words):
    stopped = dict.fromkeys("ab", Server("stopped"))
    observed = evidence(
        {"a": STOPPED, "b": STOPPED}, servers=stopped, lost_files=dict.fromkeys(lost, "data"), shard=on_files("a")
    )
    assert commands(observed) == ["start q"]
    assert words in plan(observed)[0]


def test_a_replica_without_a_link_is_not_a_copy_of_a_primary_without_a_directory():
    steps = commands(evidence({"b": ORPHAN}, servers={"a": Server("missing")}))
    assert steps.index("save q q-rescued") < steps.index("call -c q --node a SHUTDOWN NOSAVE")
    assert steps[-1] == "load q q-rescued"


@pytest.mark.parametrize(
    ("views", "expected"),
    [({}, ["call -c q --node b SHUTDOWN NOSAVE", "start q"]), (PRIMARY_DOWN, ["call -c q --node b REPLICAOF NO ONE"])],
)
def test_a_replica_without_a_directory_is_shut_down_only_if_the_primary_responds(views, expected):
    assert commands(evidence(views, servers={"b": Server("missing")})) == expected


def test_the_last_copy_is_not_shut_down_with_a_sentinel_that_has_no_directory_either():
    observed = evidence(PRIMARY_DOWN, servers=dict.fromkeys("bs", Server("missing")))
    assert [each for each in commands(observed) if "SHUTDOWN" in each] == ["call -c q --node s SHUTDOWN NOSAVE"]


def test_a_running_server_rewrites_its_deleted_files():
    assert commands(evidence(lost_files={"a": "data"})) == ["call -c q --node a BGREWRITEAOF"]


def test_a_lost_server_returns_as_a_replica_and_sentinels_are_reset_only_with_a_primary():
    views = {"b": UNREACHABLE, **both(replicas={"b": monitored_instance("b", faults=DOWN)})}
    [advice] = plan(evidence(views, cluster=""))
    assert "`replicaof 127.0.0.1 7000`" in advice
    assert "SENTINEL RESET" in advice
    views = {"a": UNREACHABLE, "b": ORPHAN, **both(leader=monitored_instance("a", faults=DOWN))}
    assert plan(evidence(views, cluster="")) == ["check its address, or start it again"]


def test_no_role_is_changed_if_an_address_belongs_to_another_server():
    details = dict.fromkeys("ab", NodeDetails(info={"uptime_in_seconds": "100"}))
    observed = evidence({"b": server("b", run_id="unrelated")}, cluster="", details=details)
    assert causes(observed) == [("b", "leads-elsewhere")]


FULL = {"keys": {"db0": 50}}
TAKEOVER = [
    "-p 27000 SENTINEL REMOVE m",
    "-p 27001 SENTINEL REMOVE m",
    "-p 7001 REPLICAOF NO ONE",
    "-p 7000 REPLICAOF 127.0.0.1 7001",
    "-p 27000 SENTINEL MONITOR m 127.0.0.1 7001 2",
    "-p 27001 SENTINEL MONITOR m 127.0.0.1 7001 2",
    "doctor s t a b --primary-name m",
]


@pytest.mark.parametrize(
    "views",
    [
        pytest.param({"b": server("b", **FULL)}, id="second primary"),
        pytest.param({"b": replace(ORPHAN, **FULL)}, id="no link"),
        pytest.param({"b": server("b", "elsewhere", link="down", **FULL)}, id="wrong primary"),
        pytest.param({"a": server("a", "b", link="down"), "b": replace(ORPHAN, **FULL)}, id="no primary"),
        pytest.param({"a": server("a", keys={"db0": 1}), "b": replace(ORPHAN, offset=9, **FULL)}, id="restarted"),
    ],
)
def test_the_only_server_with_the_keys_is_promoted_and_not_emptied(views):
    assert commands(evidence(views, cluster="", requires_auth={})) == TAKEOVER
    managed = commands(evidence(views))
    assert [managed[0], *managed[-2:]] == ["stop q --node a --node s --node t", "failover -c q b", "start q"]


def test_keys_that_clients_may_have_deleted_only_cause_a_caution():
    observed = evidence({"a": server("a", keys={"db0": 1}), "b": server("b", offset=9, **FULL)}, cluster="")
    assert plan(observed)[0].startswith("if you still need them, stop here")
    assert commands(observed) == ["-p 7001 REPLICAOF 127.0.0.1 7000"]


@pytest.mark.parametrize(
    ("down_age", "changes", "waits"),
    [(0, {}, True), (3, {}, True), (20, {}, False), (3, {"replicas": {}}, False), (3, {"quorum": 3}, False)],
)
def test_a_dead_primary_is_left_to_the_sentinels_only_while_they_can_replace_it(down_age, changes, waits):
    sentinels = both(leader=monitored_instance("a", faults=DOWN, down_age=down_age), **changes)
    first, *later = plan(evidence({"a": UNREACHABLE, "b": replace(ORPHAN, **FULL), **sentinels}, cluster=""))
    assert (first.startswith("do not start a yet"), not later, "NO ONE" not in "".join([first, *later])) == (
        waits,
        waits,
        waits,
    )


NO_FAILOVER = {
    "a": UNREACHABLE,
    "b": replace(ORPHAN, **FULL),
    **both(leader=monitored_instance("a", faults=DOWN, down_age=20)),
}


@pytest.mark.parametrize("access", [SentinelAccess(["5" * 8] * 3), SentinelAccess(refuses_replicaof=True)])
def test_the_plan_ends_before_a_promotion_that_would_be_undone_or_refused(access):
    [step] = plan(evidence(NO_FAILOVER, cluster="", sentinel_access={"b": access}))
    assert step.startswith("leave a as it is")


def test_without_enough_votes_the_failover_is_forced():
    alone = replace(NO_FAILOVER["s"], others={"t": monitored_instance("t", faults=DOWN)})
    views = {**NO_FAILOVER, "s": alone, "t": UNREACHABLE}
    assert commands(evidence(views, cluster=""))[0] == "-p 27000 SENTINEL FAILOVER m"
    views["s"] = replace(alone, replicas={})
    assert "delete the `sentinel known-replica` lines" in "".join(plan(evidence(views, cluster="")))


def test_a_replica_that_a_sentinel_has_just_promoted_is_not_demoted():
    views = {"b": server("b"), "s": sentinel("s", replicas={"b": monitored_instance("b", faults=("promoted",))})}
    [step] = plan(evidence(views, cluster=""))
    assert step.startswith("wait until the Sentinels have finished")


def test_a_replica_that_announces_a_wrong_port_is_not_waited_for():
    listed = {"x": monitored_instance("b", address=Address("127.0.0.1", 9), faults=DOWN)}
    observed = evidence(both(replicas=listed), cluster="", details=settings(b={"replica-announce-port": "9"}))
    assert causes(observed) == [("b", "announced-other")]


def test_no_replica_is_promoted_while_it_has_a_link_to_the_unreachable_primary():
    views = {
        "a": UNREACHABLE,
        "b": server("b", "a", **FULL),
        **both(leader=monitored_instance("a", faults=DOWN, down_age=20)),
    }
    assert ("b", "last-copy") not in causes(evidence(views, cluster=""))


def test_of_two_primaries_the_doctor_keeps_the_one_that_start_keeps():
    assert ("a", "two-primaries") in causes(evidence({"b": server("b"), **NO_SENTINELS}, shard=on_files("b")))


def test_the_hint_of_a_failed_command_does_not_delete_the_last_copy():
    observed = evidence({"b": replace(ORPHAN, **FULL)}, auth_failures={"b": "refused"})
    first, second = find_permanent_failures(observed, diagnose(observed))
    assert (first.repair, second.cause) == (
        "get the repair commands: `valkey-bootstrap doctor q`",
        "replica-login",
    )


@pytest.mark.parametrize(
    ("state", "facts", "cause"),
    [
        ("wait_bgsave", {}, "no-copy"),
        ("online", {}, "replication-down"),
        ("wait_bgsave", {"auth_failures": {"b": "refused"}}, "replica-login"),
    ],
)
def test_waiting_is_advised_only_while_the_primary_serves_a_full_sync(state, facts, cause):
    look = SyncSample(NodeDetails(), NodeDetails(info={"slave0": f"port=9,state={state}"}))
    observed = evidence({"b": replace(ORPHAN, copying=True)}, syncs={"b": SyncObservation("a", look, look)}, **facts)
    assert causes(observed) == [("b", cause)]


@pytest.mark.parametrize(("waited", "words"), [(False, "wait up to 10 s"), (True, "waiting will not help")])
def test_waiting_is_not_advised_for_a_sentinel_that_has_had_its_time(waited, words):
    [advice] = plan(evidence({"s": sentinel("s", others={})}, cluster="", waited_for_sentinels=waited))
    assert advice.startswith(words)


@pytest.mark.parametrize(
    ("rules", "level"),
    [(["+client|kill"], "error"), (["+multi", "+client|kill"], "warning"), (["+multi", "+slaveof"], "error")],
)
def test_a_missing_permission_is_an_error_if_it_aborts_the_failover(rules, level):
    [finding] = diagnose(evidence(cluster="", sentinel_access={"b": SentinelAccess(missing_rules={"watch": rules})}))
    assert (finding.cause, finding.level) == ("sentinel-forbidden", level)


@pytest.mark.parametrize(("monitored", "expected"), [(1, [("s", "same-node-id")]), (2, [])])
def test_a_sentinel_may_connect_once_for_each_name_that_it_monitors(monitored, expected):
    facts = {"sentinel_ids": {"s": "5" * 40}, "sentinel_access": {"a": SentinelAccess(["5" * 8] * 2)}}
    assert causes(evidence(both(monitored=monitored), cluster="", **facts)) == expected


# Processes, settings and addresses.


@pytest.mark.parametrize(
    ("state", "view", "cause"),
    [
        (Server("paused"), UNREACHABLE, "server-paused"),
        (Server("stopped"), UNREACHABLE, "server-stopped"),
        (Server("stopped"), REFUSES, "server-port-taken"),
        (Server("stopped"), server("b", "a"), "server-port-taken"),
        (DAMAGED, UNREACHABLE, "server-append-only"),
        (Server("missing"), UNREACHABLE, "server-missing"),
        (Server("missing"), server("b", "a"), "folder-deleted"),
        (Server("missing", container="b"), server("b", "a"), "container-renamed"),
        (Server("running", container="b"), UNREACHABLE, "container-disconnected"),
        (Server("running"), UNREACHABLE, "silent"),
    ],
)
def test_the_runtime_and_the_reply_together_give_the_cause(state, view, cause):
    assert causes(evidence({"b": view}, servers={"b": state})) == [("b", cause)]


@pytest.mark.parametrize(
    ("required", "views", "expected"),
    [
        ("1", {}, ["wait q"]),
        ("1", {"b": STOPPED}, ["start q"]),
        ("2", {}, ["set q min-replicas-to-write=0"]),
        (
            "2",
            {"b": STOPPED},
            ["call -c q --node a CONFIG SET min-replicas-to-write 0", "start q", "set q min-replicas-to-write=0"],
        ),
    ],
)
def test_min_replicas_to_write_is_lowered_only_if_it_cannot_be_met(required, views, expected):
    details = settings(a={"min-replicas-to-write": required})
    assert commands(evidence(views, refusals={"a": "NOREPLICAS"}, details=details)) == expected


@pytest.mark.parametrize(
    ("views", "expected"),
    [
        ({"s": sentinel("s", leader=None, quorum=0)}, ["-p 27000 SENTINEL MONITOR m 127.0.0.1 7000 2"]),
        (
            {"s": sentinel("s", leader=monitored_instance("b"))},
            ["-p 27000 SENTINEL REMOVE m", "-p 27000 SENTINEL MONITOR m 127.0.0.1 7000 2"],
        ),
        (both(quorum=3), ["-p 27000 SENTINEL SET m quorum 2", "-p 27001 SENTINEL SET m quorum 2"]),
        pytest.param({"s": sentinel("s", quorum=3)}, [], id="the other Sentinel can fail over"),
        pytest.param(
            {"t": STOPPED, "s": sentinel("s", others={"t": monitored_instance("t", faults=DOWN)})}, [], id="one is down"
        ),
    ],
)
def test_commands_for_external_sentinels(views, expected):
    assert commands(evidence(views, cluster="", requires_auth={})) == expected


@pytest.mark.parametrize(
    ("report", "votes"), [({}, True), ({"faults": DOWN}, False), ({"refused": True}, False), ({"ping_age": 2}, False)]
)
def test_an_unreachable_sentinel_votes_if_it_responds_to_its_peer(report, votes):
    observed = evidence(
        {"t": UNREACHABLE, "s": sentinel("s", others={"t": monitored_instance("t", **report)})}, cluster=""
    )
    assert (("", "too-few-sentinels") not in causes(observed)) == votes


@pytest.mark.parametrize(("faults", "expected"), [(DOWN, [("s", "lost-node")]), ((), [])])
def test_an_unknown_node_is_reported_if_it_is_down(faults, expected):
    replicas = {"b": monitored_instance("b"), "other:1": monitored_instance("b", faults=faults)}
    assert causes(evidence({"s": sentinel("s", replicas=replicas)})) == expected


@pytest.mark.parametrize(
    ("node", "outcome", "levels"), [("a", "open", []), ("a", "silent", ["error"]), ("s", "silent", ["warning"])]
)
def test_clients_need_the_announced_addresses_of_servers_but_not_of_sentinels(node, outcome, levels):
    probe = PortProbe(node, "data", monitored_instance(node).address, "this machine", ProbeResult(outcome))
    assert [finding.level for finding in diagnose(evidence(cluster="", probes=(probe,)))] == levels


@pytest.mark.parametrize(
    ("host", "tilt", "log", "vanished"),
    [
        ("db", True, "", True),
        ("db", False, "Failed to resolve hostname 'db'", True),
        ("db", False, "", False),
        ("localhost", True, "", False),
        ("127.0.0.1", True, "", False),
        ("::1", True, "", False),
    ],
)
def test_a_host_name_is_blamed_only_if_sentinels_stall_or_log_it(host, tilt, log, vanished):
    sentinels = both(tilt=tilt, replicas={"b": monitored_instance("b", address=Address(host, 6379), faults=DOWN)})
    observed = evidence({"b": UNREACHABLE, **sentinels}, cluster="", logs={"s": log})
    assert (("b", "name-vanished") in causes(observed)) == vanished


@pytest.mark.parametrize(
    ("port", "facts", "expected"),
    [
        ("7001", {}, []),
        ("9", {}, [("b", "announced-other")]),
        ("9", {"recorded_settings": {"replica-announce-port": "9"}}, []),
        ("9", {"cluster": ""}, []),
    ],
)
def test_an_unplanned_announced_address_is_reported(port, facts, expected):
    details = settings(b={"replica-announce-ip": "127.0.0.1", "replica-announce-port": port})
    assert causes(evidence(details=details, **facts)) == expected


# Credentials.


def test_a_wrong_masterauth_explains_a_broken_link():
    [finding] = diagnose(evidence({"b": ORPHAN}, auth_failures={"b": "refused"}))
    assert (finding.node, finding.cause, finding.level) == ("b", "replica-login", "error")


def test_users_that_differ_between_servers_are_reported():
    [finding] = diagnose(
        evidence(
            users={
                "a": {"default": UNRESTRICTED_RULES, "app": UNRESTRICTED_RULES},
                "b": {"default": UNRESTRICTED_RULES},
            }
        )
    )
    assert finding.cause == "users-differ"


@pytest.mark.parametrize(("protected", "expected"), [("ab", []), ("a", [("b", "password-differs")])])
def test_an_open_server_beside_one_with_a_password_is_reported(protected, expected):
    credentials = dict.fromkeys(PORTS, Credentials()) | dict.fromkeys(protected, Credentials("needle"))
    assert causes(evidence(cluster="", node_credentials=credentials)) == expected


@pytest.mark.parametrize(
    ("report", "prefix"),
    [
        ({"leader": monitored_instance("a", refused=True)}, "SENTINEL SET m auth"),
        ({"others": {"t": monitored_instance("t", refused=True)}}, "SENTINEL CONFIG SET sentinel"),
    ],
)
def test_a_refused_sentinel_gets_the_credentials_but_the_plan_shows_no_password(report, prefix):
    credentials = dict.fromkeys(PORTS, Credentials("needle", user="app"))
    observed = evidence(
        {"s": sentinel("s", **report)},
        cluster="",
        node_credentials=credentials,
        requires_auth=dict.fromkeys(PORTS, True),
    )
    advice, _wait = plan(observed)
    assert f"{prefix}-user app`" in advice
    assert f'{prefix}-pass "$' in advice
    assert "needle" not in advice


@pytest.mark.parametrize(
    "facts", [{"requires_auth": {}}, {"refusals": {"a": "MISCONF Errors writing to the AOF file"}}]
)
def test_not_every_error_reply_to_a_sentinel_is_about_credentials(facts):
    assert ("s", "sentinel-login") not in causes(evidence(both(leader=monitored_instance("a", refused=True)), **facts))


@pytest.mark.parametrize(("installed", "client"), [(True, "valkey-cli -h"), (False, "valkey-bootstrap cli --node")])
def test_commands_for_external_nodes_use_a_client_that_is_installed(installed, client):
    assert evidence(cluster="", has_valkey_cli=installed).call_command("PING", nodes=["a"]).startswith(f"`{client} ")
