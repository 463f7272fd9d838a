"""The causes that the doctor finds in node views, in port probes, and in the logs of dead servers."""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace
from functools import partial
from hashlib import sha256

import pytest

from tests.support.simulated_formation import healthy_views
from tests.support.step_simulation import simulation_of
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import AuthFailure, Evidence, NodeDetails, PortProbe
from valkey_bootstrap.doctor.query_nodes import check_replica_credentials
from valkey_bootstrap.doctor.rules.exit_causes import find_exit_cause, last_log_lines
from valkey_bootstrap.doctor.rules.permanent_failures import find_permanent_failures
from valkey_bootstrap.operations.advice.doctor import plan_repairs
from valkey_bootstrap.operations.advice.preflight import PreflightCheck
from valkey_bootstrap.operations.observe.liveness import describe_exits
from valkey_bootstrap.planning.addressing import Address, external_addresses
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import SlotRange
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Access, Deployment
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View
from valkey_bootstrap.runtimes.server_state import ProbeOutcome, ProbeResult, Server

PLAN = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed())

healthy = partial(healthy_views, PLAN)

ADDRESSES = {node.name: node.addresses for node in PLAN.nodes}


def probe(node: str, port: str, outcome: ProbeOutcome) -> PortProbe:
    number = 6379 + int(node[-1])
    if port == "bus":
        return PortProbe(node, "bus", Address("127.0.0.1", number + 10000), "this machine", ProbeResult(outcome))
    return PortProbe(node, "data", Address("127.0.0.1", number), "this machine", ProbeResult(outcome))


def causes(evidence: Evidence) -> list[tuple[str, str]]:
    return [(finding.node, finding.cause) for finding in diagnose(evidence) if finding.level == "error"]


def planned(evidence: Evidence) -> list[str]:
    """Return the steps for the errors."""
    nodes = tuple(Node(node.name, node.index, node.host, node.zone, node.addresses) for node in PLAN.nodes)
    preflight = PreflightCheck(Deployment("valkey0", None, Access(None), nodes), ())
    findings = [finding for finding in diagnose(evidence) if finding.level == "error"]
    return [step.text for step in plan_repairs(findings, evidence, preflight)]


def test_a_healthy_cluster_has_no_findings() -> None:
    probes = tuple(probe(node.name, port, "open") for node in PLAN.nodes for port in ("data", "bus"))
    assert causes(Evidence(healthy(), probes)) == []


@pytest.mark.parametrize(
    ("outcome", "words"),
    [
        ("silent", "does not respond: a firewall is dropping packets"),
        ("refused", "refuses connections: nothing is listening, or a firewall is blocking it"),
        ("unreachable", "cannot be reached: no route to host"),
    ],
)
def test_a_closed_bus_port_is_named(outcome: ProbeOutcome, words: str) -> None:
    probes = (probe("valkey3", "bus", outcome), probe("valkey3", "data", "open"))
    assert causes(Evidence(healthy(), probes)) == [], "external servers that work together"
    ours = Evidence(healthy(), probes, servers={"valkey3": Server("running")})
    (finding,) = [each for each in diagnose(ours) if each.level == "error"]
    assert finding.node == "valkey3"
    assert finding.cause == "bus-port-blocked"
    assert finding.text == f"its bus port 127.0.0.1:16382 {words}"
    assert finding.evidence == ("tested from this machine",)
    assert "127.0.0.1:16382" in finding.repair


def test_a_wrong_data_port_is_not_a_client_address_problem() -> None:
    refused = PortProbe("valkey0", "data", Address("192.0.2.5", 7000), "this machine", ProbeResult("refused"))
    unreachable = replace(refused, result=ProbeResult("unreachable"))
    assert causes(Evidence(healthy(), (refused,))) == [("valkey0", "data-port-blocked")]
    assert causes(Evidence(healthy(), (unreachable,))) == [("valkey0", "announced-container-address")]
    views = healthy()
    replica = next(node.name for node in PLAN.nodes if node.primary == "valkey0")
    node = views[replica]
    assert isinstance(node, NodeView)
    views[replica] = replace(node, link="down")
    assert ("valkey0", "data-port-blocked") in causes(Evidence(views, (unreachable,))), "its replica needs it, too"


def test_an_unresponsive_node_is_reported_once() -> None:
    views = healthy() | {"valkey3": PollFailure("cannot be reached: connection refused")}
    probes = (
        probe("valkey3", "data", "refused"),
        probe("valkey3", "bus", "refused"),
        probe("valkey1", "data", "silent"),
    )
    assert causes(Evidence(views, probes)) == [("valkey1", "data-port-blocked"), ("valkey3", "silent")]


def test_a_server_outside_of_cluster_mode() -> None:
    views = healthy() | {"valkey3": NodeView("", "valkey", (9, 1, 0))}
    assert causes(Evidence(views)) == [("valkey3", "no-cluster-mode")]
    # Another server has taken the port of a stopped one.
    assert causes(Evidence(views, servers={"valkey3": Server("stopped")})) == [("valkey3", "server-port-taken")]


def test_a_replication_link_that_is_down_explains_wrong_lines() -> None:
    views = healthy()
    third = views["valkey3"]
    assert isinstance(third, NodeView)
    for name in ("valkey0", "valkey1"):
        view = views[name]
        assert isinstance(view, NodeView)
        wrong = replace(view.peers[third.id], flags=frozenset({"master"}), primary=None, epoch=0)
        views[name] = replace(view, peers={**view.peers, third.id: wrong})
    assert causes(Evidence(views)) == [("valkey3", "views-differ")]
    views["valkey3"] = replace(third, link="down")
    assert causes(Evidence(views)) == [("valkey3", "replication-down")], "which may well be why"


def warnings(evidence: Evidence) -> list[tuple[str, str]]:
    return [(finding.node, finding.cause) for finding in diagnose(evidence) if finding.level == "warning"]


def test_a_replica_on_the_machine_of_its_primary() -> None:
    pairs = {node.name: node.primary for node in PLAN.nodes if node.primary}
    replica, primary = next(iter(pairs.items()))
    apart = {node.name: FailureDomain("a" if node.role == "primary" else "b") for node in PLAN.nodes}
    assert (replica, "shares-host") not in warnings(Evidence(healthy(), failure_domains=apart))
    together = {**apart, replica: apart[primary]}
    assert (replica, "shares-host") in warnings(Evidence(healthy(), failure_domains=together))
    one_machine = dict.fromkeys(apart, FailureDomain("a"))
    assert (replica, "shares-host") not in warnings(Evidence(healthy(), failure_domains=one_machine)), (
        "there is no other"
    )


def test_problems_that_no_rule_explains_are_reported_too() -> None:
    views = healthy() | {"valkey2": PollFailure.busy("ERR odd")}
    assert causes(Evidence(views)) == [("valkey2", "refuses")]
    views = healthy()
    first = views["valkey0"]
    assert isinstance(first, NodeView)
    views["valkey0"] = replace(first, state="fail")
    assert causes(Evidence(views)) == [("valkey0", "not-ok")]


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        (
            "Warning: Could not create server TCP listening socket 127.0.0.1:7000: bind: Address already in use",
            "port-taken",
        ),
        (
            "Could not create server TCP listening socket 10.0.0.9:7000: bind: Cannot assign requested address",
            "no-address",
        ),
        ("Can't open or create append-only dir appendonlydir: No space left on device", "disk-full"),
        ("Can't chdir to '/srv/x': Permission denied", "permission"),
        ("Can't open the log file: Read-only file system", "read-only"),
        ("*** FATAL CONFIG FILE ERROR (Version 9.1.2) ***", "bad-setting"),
        ("Unrecoverable error: corrupted cluster config file.", "nodes-conf"),
        ("Can't load module from /x.so: server aborting", "module"),
        ("Bad file format reading the append only file appendonly.aof.1.incr.aof", "append-only"),
        ("Unable to obtain the AOF file appendonly.aof.2.incr.aof length. stat: No such file", "append-only"),
        ("Fatal error: can't open the append log file x.aof for reading: Permission denied", "append-only"),
        ("Ready to accept connections tcp", "died"),
        ("", "died"),
    ],
)
def test_exit_causes(line: str, cause: str) -> None:
    detected, words = find_exit_cause(f"1:M 23 Nov 2026 10:00:00.000 * Before\n1:M 23 Nov 2026 10:00:00.001 # {line}\n")
    assert detected == cause
    assert words


@pytest.mark.parametrize(
    ("later", "cause"),
    [
        (["# Words of a later version"], "append-only"),
        (["# WARNING Memory overcommit must be enabled!", "* Reading RDB base file on AOF loading..."], "died"),
        (["# Received shutdown signal during loading, scheduling shutdown."], "died"),
        (["* Ready to accept connections tcp", "# Cluster state changed: fail"], "died"),
    ],
)
def test_any_error_that_ends_the_loading_is_about_the_data(later: list[str], cause: str) -> None:
    log = "".join(f"1:M 23 Nov 2026 10:00:00.000 {line}\n" for line in ("* Server initialized", *later))
    assert find_exit_cause(log).name == cause


def test_the_reason_of_a_crash_is_not_lost_in_its_report() -> None:
    reason = "# Guru Meditation: Unrecoverable error: corrupted cluster config file"
    log = f"{reason}\n\n------ STACK TRACE ------\n" + 120 * "open: Permission denied\n"
    assert find_exit_cause(log).name == "nodes-conf"
    assert last_log_lines(log, 2) == [reason]


def test_a_cause_of_an_earlier_exit_does_not_count() -> None:
    starting = "1:M 23 Nov 2026 10:00:00.000 * oO0OoO0OoO0Oo Valkey is starting oO0OoO0OoO0Oo\n"
    failed = f"{starting}# Could not create server TCP listening socket: bind: Address already in use\n"
    assert find_exit_cause(failed)[0] == "port-taken"
    assert find_exit_cause(f"{failed}{starting}* Ready to accept connections tcp\n")[0] == "died"


def test_a_container_that_ran_out_of_memory_gets_more_before_it_starts_again() -> None:
    died = Server("stopped", "ran out of memory", container="valkey3", memory=64 << 20)
    views = healthy() | {"valkey3": PollFailure("does not respond in time")}
    update = "`docker update --memory 128m --memory-swap 128m valkey3`"
    repair = errors(Evidence(views, servers={"valkey3": died}))["valkey3", "server-memory"]
    assert repair == f"double its memory limit: {update}; then start it again: `docker start valkey3`"


def test_a_container_without_its_network_does_not_make_others_suspicious() -> None:
    servers = {name: Server("running", container=name, addresses=("172.18.0.2",)) for name in ADDRESSES}
    servers["valkey3"] = Server("running", container="valkey3")
    from_inside = replace(probe("valkey0", "bus", "unreachable"), source="valkey3")
    views = healthy() | {"valkey3": PollFailure("cannot be reached: no route to host")}
    detected = causes(Evidence(views, (from_inside,), servers=servers, cluster="valkey"))
    assert detected == [("valkey3", "container-disconnected")]


def test_a_replica_is_emptied_only_after_dead_nodes_are_removed() -> None:
    """`remove-node` refuses a cluster with a node that was reset."""
    views = without("valkey3") | {"valkey3": PollFailure("cannot be reached: connection refused")}
    views["valkey0"] = replace(view_of(views, "valkey0"), keys={"db0": 9})
    views["valkey1"] = replace(view_of(views, "valkey1"), keys={"db0": 9})
    _, remove, reset, form = planned(Evidence(views, previous_views=views, nodes=ADDRESSES))
    assert "remove-node" in remove
    assert reset.endswith("--node valkey2 CLUSTER RESET SOFT`")
    assert form.endswith("`valkey-bootstrap form --shard=valkey0 --shard=valkey1,valkey2`")


@pytest.mark.parametrize(
    ("its_keys", "keys_of_owner", "is_flushed"), [(90, 100, True), (200, 100, True), (201, 100, False), (1, 0, False)]
)
def test_a_server_with_far_more_keys_than_the_owner_of_their_slots_is_not_flushed(
    its_keys: int, keys_of_owner: int, is_flushed: bool
) -> None:
    """The replica of valkey0 has restarted with its keys, but without its `nodes.conf`."""
    views = without("valkey3")
    old = view_of(healthy(), "valkey3")
    key_counts = {"valkey0": keys_of_owner, "valkey1": 1000, "valkey2": 1000}
    for name, count in key_counts.items():
        view = view_of(views, name)
        displaced = replace(view.peers[old.id], address=Address("", 0), flags=frozenset({"slave", "fail", "noaddr"}))
        views[name] = replace(view, peers={**view.peers, old.id: displaced}, keys={"db0": count}, state="ok")
    myself = replace(old.myself, id="f" * 40, flags=frozenset({"myself", "master"}), primary=None, slots=((0, 9),))
    views["valkey3"] = replace(old, id=myself.id, peers={myself.id: myself}, keys={"db0": its_keys}, link="")

    advice = " ".join(planned(Evidence(views, previous_views=views, nodes=ADDRESSES)))
    assert ("--node valkey3 FLUSHALL" in advice) == is_flushed
    assert advice.count("FLUSHALL") == int(is_flushed)
    assert ("decide which to keep" in advice) != is_flushed


def test_a_renamed_container_still_runs() -> None:
    renamed = {"valkey3": Server("missing", container="valkey3")}
    assert causes(Evidence(healthy(), servers=renamed, cluster="valkey")) == [("valkey3", "container-renamed")]
    gone = healthy() | {"valkey3": PollFailure("does not respond in time")}
    assert causes(Evidence(gone, servers=renamed, cluster="valkey")) == [("valkey3", "server-missing")]


def test_a_module_that_cannot_be_loaded_is_named() -> None:
    last = "# Can't load module from /x.so: server aborting"
    log = f"# Module /x.so failed to load: /x.so: cannot open: Permission denied\n{last}\n"
    assert find_exit_cause(log) == ("module", "it cannot load the module /x.so: cannot open: Permission denied")
    assert find_exit_cause(last) == ("module", "it cannot load the module /x.so: see its log")
    assert find_exit_cause(log.splitlines()[0])[0] == "permission", "the server itself went on"


@pytest.mark.parametrize("answers", [True, False])
def test_a_slot_that_its_owner_gave_to_a_primary_that_has_not_taken_it(answers: bool) -> None:
    """Only the owner received `CLUSTER SETSLOT NODE`."""
    plan = build_plan(ClusterSpec(name="shop", nodes=6, replicas=1), Site.assumed())
    views = healthy_views(plan)
    source, target = views["shop0"], views["shop2"]
    assert isinstance(source, NodeView)
    assert isinstance(target, NodeView)
    [(first, last)] = source.myself.slots
    mine, theirs = replace(source.myself, slots=((first + 1, last),)), source.peers[target.id]
    theirs = replace(theirs, slots=((first, first), *theirs.slots))
    views["shop0"] = replace(source, peers={**source.peers, source.id: mine, target.id: theirs})
    if not answers:
        views["shop2"] = PollFailure("does not respond in time", "no-answer")
    by_cause = {finding.cause: finding for finding in diagnose(Evidence(views, cluster="shop"))}
    if answers:
        assert by_cause["slots-uncovered"].repair == "assign them to a primary: `valkey-bootstrap start shop`"
    else:
        assert by_cause.keys() == {"no-answer"}


def test_a_half_moved_slot_is_reported_once_for_both_ends() -> None:
    views = healthy()
    source, target = views["valkey0"], views["valkey1"]
    assert isinstance(source, NodeView)
    assert isinstance(target, NodeView)
    for name, view, item in (("valkey0", source, f"[7->-{target.id}]"), ("valkey1", target, f"[7-<-{source.id}]")):
        views[name] = replace(view, peers={**view.peers, view.id: replace(view.myself, open_slots=(item,))})
    assert causes(Evidence(views)) == [("valkey0", "open-slots")]
    assert causes(Evidence(views | {"valkey0": source})) == [("valkey1", "open-slots")]


@pytest.mark.parametrize(
    ("line", "wrong", "node", "cause", "command"),
    [
        ("", "no-user", "valkey1", "replica-forbidden", "--node valkey1 ACL SETUSER repl on +psync"),
        ("", "needless", "valkey3", "replica-login", "--node valkey3 CONFIG SET masterauth ''"),
        ("", "refused", "valkey3", "replica-login", "--node valkey3 CONFIG SET masterauth <PASSWORD>"),
        (
            "-NOPERM User app has no permissions to run the 'psync' command",
            None,
            "valkey1",
            "replica-forbidden",
            "--node valkey1 ACL SETUSER app +psync +replconf +ping",
        ),
    ],
)
def test_why_a_replica_cannot_replicate(
    line: str, wrong: AuthFailure | None, node: str, cause: str, command: str
) -> None:
    views = healthy()
    replica = views["valkey3"]
    assert isinstance(replica, NodeView)
    primary = next(
        name for name, view in views.items() if isinstance(view, NodeView) and view.id == replica.myself.primary
    )
    views["valkey3"] = replace(replica, link="down")
    auth_failures = {"valkey3": wrong} if wrong else {}
    servers = {
        "valkey3": Server(
            "running", log=f"PRIMARY aborted replication: {line}\nReconnecting to PRIMARY" if line else ""
        )
    }
    details = {"valkey3": NodeDetails(settings={"masteruser": "repl"})}
    finding, *_ = diagnose(
        Evidence(views, auth_failures=auth_failures, servers=servers, details=details, cluster="valkey")
    )
    assert (finding.node, finding.cause) == (node.replace("valkey1", primary), cause)
    assert command.replace("valkey1", primary) in finding.repair
    without_primary = diagnose(Evidence(views | {primary: PollFailure("stopped")}, servers=servers, cluster="valkey"))
    assert "replica-forbidden" not in {each.cause for each in without_primary}, "it is not known whom to tell"


@pytest.mark.parametrize(
    ("user", "password", "known", "wrong"),
    [
        ("", "", ["flags", ["on", "nopass"], "passwords", []], None),
        ("", "pw", ["flags", ["on", "nopass"], "passwords", []], "needless"),
        ("app", "pw", ["flags", ["on", "nopass"], "passwords", []], None),
        ("", "pw", ["flags", ["on"], "passwords", [sha256(b"old").hexdigest(), sha256(b"pw").hexdigest()]], None),
        ("", "", ["flags", ["on"], "passwords", [sha256(b"pw").hexdigest()]], "refused"),
        ("app", "old", ["flags", ["on"], "passwords", [sha256(b"pw").hexdigest()]], "refused"),
        ("app", "pw", ["flags", ["off"], "passwords", [sha256(b"pw").hexdigest()]], "no-user"),
        ("app", "pw", None, "no-user"),
    ],
)
def test_whether_a_primary_accepts_the_credentials_of_a_replica(
    user: str, password: str, known: list[object] | None, wrong: AuthFailure | None
) -> None:
    assert check_replica_credentials(user, password, known) == wrong


def test_an_external_primary_that_does_not_let_its_replica_replicate() -> None:
    views = healthy()
    replica = views["valkey3"]
    assert isinstance(replica, NodeView)
    views["valkey3"] = replace(replica, link="down")
    (finding,) = (
        finding
        for finding in diagnose(Evidence(views, denied_replicas={"valkey3": "repl"}))
        if finding.level == "error"
    )
    assert finding.cause == "replica-forbidden"
    assert "ACL SETUSER repl +psync" in finding.repair


def test_a_replica_that_could_not_authenticate_either_if_its_primary_responded() -> None:
    views = healthy()
    replica = views["valkey3"]
    assert isinstance(replica, NodeView)
    primary = next(node.primary for node in PLAN.nodes if node.name == "valkey3")
    assert primary is not None
    views |= {"valkey3": replace(replica, link="down"), primary: PollFailure("does not respond in time")}
    log = "Unable to AUTH to PRIMARY: -ERR AUTH <password> called without any password configured for the default user."
    findings = diagnose(Evidence(views, servers={"valkey3": Server("running", log=log)}, cluster="valkey"))
    repairs = {each.cause: each.repair for each in findings}
    assert repairs.keys() >= {"silent", "replica-login"}
    assert repairs["replica-login"].endswith("--node valkey3 CONFIG SET masterauth ''`")


def test_replicas_that_may_not_be_promoted() -> None:
    barred = NodeDetails(settings={"cluster-replica-no-failover": "yes"})
    replicas = [node.name for node in PLAN.nodes if node.primary]
    everywhere = Evidence(healthy(), details=dict.fromkeys(replicas, barred))
    assert ("", "no-failover") in warnings(everywhere)
    assert causes(everywhere) == []
    assert ("", "no-failover") not in warnings(Evidence(healthy(), details={"valkey0": barred})), "a primary"


def test_a_server_whose_directory_was_deleted_is_not_stopped_before_its_data_is_elsewhere() -> None:
    replica = next(node for node in PLAN.nodes if node.primary)
    gone = Server("missing")

    def repair(node: str, views: dict[str, View], *others: str) -> str:
        servers = dict.fromkeys((node, *others), gone)
        credentials = Credentials(user="app", password_file="FILE")
        known = Evidence(views, servers=servers, nodes=ADDRESSES, cluster="valkey", credentials=credentials)
        return next(
            finding.repair for finding in diagnose(known) if (finding.node, finding.cause) == (node, "folder-deleted")
        )

    views = healthy()
    assert replica.primary is not None
    for name in (replica.name, replica.primary):
        ending = f"--node {name} SHUTDOWN NOSAVE`; then start it again: `valkey-bootstrap start valkey`"
        assert repair(name, views).endswith(ending)
    save = "`valkey-bootstrap save valkey valkey-rescued`"
    assert repair(replica.primary, views, replica.name).endswith(save), "the replica would end, too"
    assert f"leave it running until the keys on {replica.primary} are saved" in repair(
        replica.name, views, replica.primary
    )
    del views[replica.name]
    assert repair(replica.primary, views).endswith(save)
    # `save` would fail, since another primary is down.
    del views[next(node.name for node in PLAN.primaries if node.name != replica.primary)]
    where = ADDRESSES[replica.primary].control
    there = f"-h {where.host} -p {where.port} --rdb {replica.primary}.rdb`"
    assert repair(replica.primary, views).endswith(f'`REDISCLI_AUTH="$(head -n 1 FILE)" valkey-cli --user app {there}')
    assert causes(Evidence(healthy() | {"valkey3": PollFailure("stopped")}, servers={"valkey3": gone})) == [
        ("valkey3", "server-missing")
    ]


def test_a_replica_whose_primary_does_not_respond_is_not_blamed() -> None:
    views = healthy()
    replica = views["valkey3"]
    assert isinstance(replica, NodeView)
    views["valkey3"] = replace(replica, link="down")
    primary = next(node.primary for node in PLAN.nodes if node.name == "valkey3")
    assert primary is not None
    views[primary] = PollFailure("cannot be reached: connection refused")
    assert "replication-down" not in {cause for _, cause in causes(Evidence(views))}
    assert (primary, "silent") in causes(Evidence(views))


def certificate_error(node: str, words: str) -> PortProbe:
    return replace(probe(node, "data", "open"), result=ProbeResult("open", f"-CERTIFICATE {words}"))


def test_a_wrong_certificate_is_reported_once() -> None:
    expired = "certificate has expired"
    views = healthy() | {
        "valkey1": PollFailure(f"presents a certificate that fails verification: {expired}", "certificate")
    }
    assert causes(Evidence(views, (certificate_error("valkey1", expired),))) == [("valkey1", "certificate-expired")]
    mismatch = certificate_error("valkey1", "Hostname mismatch, certificate is not valid for 'cache'")
    (finding,) = (finding for finding in diagnose(Evidence(healthy(), (mismatch,))) if finding.level == "error")
    assert (finding.node, finding.cause) == ("valkey1", "certificate-name")
    assert str(mismatch.address) in finding.evidence[0]


def test_nodes_with_a_temporary_timeout_are_not_taken_as_an_example() -> None:
    right = {"cluster-node-timeout": "5000", "cluster-ping-interval": "0"}
    left = NodeDetails(settings={"cluster-node-timeout": "500", "cluster-ping-interval": "100"})
    details = {**dict.fromkeys(ADDRESSES, left), "valkey2": NodeDetails(settings=right)}
    detected = warnings(Evidence(healthy(), details=details, expected_settings=dict.fromkeys(ADDRESSES, right)))
    assert {cause for _, cause in detected} >= {"formation-settings"}
    assert "node-timeout" not in {cause for _, cause in detected}


def test_a_node_that_has_moved_is_met_at_its_data_port() -> None:
    moved = NodeDetails(settings={"cluster-announce-ip": "10.0.0.9"})
    evidence = Evidence(
        healthy(),
        (probe("valkey3", "bus", "refused"),),
        details={"valkey3": moved},
        servers={"valkey3": Server("running")},
    )
    (finding,) = (finding for finding in diagnose(evidence) if finding.cause == "stale-address")
    assert finding.repair.endswith(" valkey2 10.0.0.9:6382`")


def test_commands_for_a_single_server_have_the_flags_of_the_connection() -> None:
    tls = Credentials(tls=True, ca_file="ca.crt", password_file="all.txt")
    views = healthy() | {"valkey1": PollFailure("rejects the credentials: authentication required", "login")}
    (finding,) = (
        finding for finding in diagnose(Evidence(views, credentials=tls)) if finding.cause == "password-differs"
    )
    call = "valkey-bootstrap call --tls --password-file FILE --tls-ca ca.crt --node valkey1"
    assert f"`{call} CONFIG SET requirepass ''`" in finding.repair
    views = healthy()
    first = views["valkey0"]
    assert isinstance(first, NodeView)
    foreign = replace(
        first.myself, id="f" * 40, address=Address("10.0.0.9", 7000), slots=(), flags=frozenset({"master"})
    )
    views["valkey0"] = replace(first, peers={**first.peers, foreign.id: foreign})
    (finding,) = (finding for finding in diagnose(Evidence(views, credentials=tls)) if finding.cause == "foreign-node")
    assert "--tls --password-file all.txt --tls-ca ca.crt 10.0.0.9:7000`" in finding.repair


@pytest.mark.parametrize("slots", [(), ((0, 5460),), ((0, 16383),)])
def test_two_clusters_that_met(slots: tuple[SlotRange, ...]) -> None:
    """The nodes of the cluster with fewer slots leave the other one, so that most keys stay."""
    views = healthy()
    for name, view in views.items():
        assert isinstance(view, NodeView)
        flags = frozenset({"master"})
        foreign = replace(view.myself, id="f" * 40, address=Address("10.0.0.9", 7000), slots=slots, flags=flags)
        views[name] = replace(view, peers={**view.peers, foreign.id: foreign})
    evidence = Evidence(views, nodes=ADDRESSES, cluster="valkey")
    (finding,) = (finding for finding in diagnose(evidence) if finding.cause == "foreign-node")
    leaving = "valkey 10.0.0.9:7000" if slots != ((0, 16383),) else f"10.0.0.9:7000 {ADDRESSES['valkey0'].meet} "
    assert f"`valkey-bootstrap remove-node -c {leaving}" in finding.repair
    assert ("are lost" in finding.text) == bool(slots)


def test_the_password_of_the_only_node_that_runs() -> None:
    views: dict[str, View] = dict.fromkeys(ADDRESSES, PollFailure("stopped"))
    refused = PollFailure("rejects the credentials: authentication required", "login")
    assert ("valkey1", "password-differs") in causes(Evidence(views | {"valkey1": refused}, cluster="valkey"))
    two = causes(Evidence(views | {"valkey1": refused, "valkey2": refused}, cluster="valkey"))
    assert two.count(("", "login-refused")) == 1
    assert {node for node, cause in two if cause == "silent"} == ADDRESSES.keys() - {"valkey1", "valkey2"}


def view_of(views: dict[str, View], name: str) -> NodeView:
    view = views[name]
    assert isinstance(view, NodeView)
    return view


def reported(node: str, by: Collection[str], views: dict[str, View]) -> None:
    """Let some nodes report another one as failing."""
    node_id = view_of(views, node).id
    for name in by:
        view = view_of(views, name)
        line = replace(view.peers[node_id], flags=view.peers[node_id].flags | {"fail"})
        views[name] = replace(view, peers={**view.peers, node_id: line}, state="fail")


def without(node: str) -> dict[str, View]:
    """Views of a cluster in which one node is dead."""
    views = healthy()
    reported(node, views.keys() - {node}, views)
    del views[node]
    return views


def test_the_keys_of_a_server_without_a_directory_are_saved_first() -> None:
    """Starting its stopped replica would change the cluster, which makes this server exit."""
    (replica,) = (node.name for node in PLAN.nodes if node.primary == "valkey0")
    servers = {replica: Server("stopped"), "valkey0": Server("missing")}
    views = healthy() | {replica: PollFailure("stopped")}
    first, second = diagnose(Evidence(views, servers=servers, nodes=ADDRESSES, cluster="valkey"))
    assert (first.node, first.cause, first.level) == ("valkey0", "folder-deleted", "error")
    assert (second.node, second.cause) == (replica, "server-stopped")
    saving, waiting = planned(Evidence(views, servers=servers, nodes=ADDRESSES, cluster="valkey"))
    assert saving.endswith("`valkey-bootstrap save valkey valkey-rescued`")
    assert waiting.startswith("change nothing until the keys on valkey0 are saved; next, stop valkey0 with")
    # A stopped primary still has its keys, so its replica has nothing to save.
    views, servers = without("valkey0") | {"valkey0": PollFailure("stopped")}, {"valkey0": Server("stopped")}
    known = Evidence(views, servers={**servers, replica: Server("missing")}, nodes=ADDRESSES, cluster="valkey")
    assert causes(known) == [("valkey0", "server-stopped")]


def test_slots_of_a_dead_primary() -> None:
    (replica,) = (node.name for node in PLAN.nodes if node.primary == "valkey1")
    frozen = without("valkey1") | {"valkey1": PollFailure("does not respond in time", "no-answer")}
    servers = {"valkey1": Server("paused", "pid 4711", pid=4711)}
    assert causes(Evidence(frozen, nodes=ADDRESSES, servers=servers)) == [("valkey1", "server-paused")], "says enough"

    def repair(views: dict[str, View]) -> list[str]:
        return [text for text in planned(Evidence(views, nodes=ADDRESSES)) if "`valkey-bootstrap" in text]

    lost_power = without("valkey1") | {"valkey1": PollFailure("does not respond in time", "no-answer")}
    assert "failover" in repair(lost_power)[0], "its machine may be off"
    dead = PollFailure("cannot be reached: connection refused")
    gone = "if valkey1 is permanently gone, "
    takeover = f"let {replica} take over, and discard any writes it has not received: "
    assert repair(without("valkey1") | {"valkey1": dead}) == [
        f"{gone}{takeover}`valkey-bootstrap failover -c valkey0 valkey1`",
        f"{gone}remove it: `valkey-bootstrap remove-node -c valkey0 valkey1`",
    ]
    split = f"if valkey1 is permanently gone and this is not just a network partition, {takeover}"
    both = without("valkey1") | {"valkey1": dead, "valkey0": dead}
    assert repair(both)[0] == f"{split}`valkey-bootstrap call --node {replica} CLUSTER FAILOVER TAKEOVER`"
    reachable = healthy()
    reported("valkey1", ["valkey0"], reachable)
    assert repair(reachable | {"valkey1": dead})[-1].startswith("announce an address"), "other nodes reach it"
    stale = without("valkey1") | {"valkey1": dead}
    stale[replica] = replace(view_of(stale, replica), synced=False)
    assert repair(stale)[0].startswith(f"{gone}let {replica} take over, and discard the writes since it last started")


def test_a_dead_node_that_owns_slots_is_not_forgotten() -> None:
    assert causes(Evidence(without("valkey1"))) == [("", "slots-down")]
    replica = next(node.name for node in PLAN.nodes if node.primary)
    assert causes(Evidence(without(replica))) == [("", "lost-node")]


def test_a_node_that_was_reset_is_introduced_to_the_others() -> None:
    views = healthy()
    view = view_of(views, "valkey3")
    alone = replace(view.myself, flags=frozenset({"myself", "master"}), primary=None)
    views["valkey3"] = replace(view, peers={view.id: alone}, link="", state="fail")
    (finding,) = (
        finding for finding in diagnose(Evidence(views, nodes=ADDRESSES, cluster="valkey")) if finding.level == "error"
    )
    assert (finding.node, finding.cause, finding.text) == ("valkey3", "unknown", "has no peers")
    assert finding.repair.endswith("`valkey-bootstrap start valkey --timeout 120`")


def test_who_can_allow_a_user_all_commands() -> None:
    views = healthy() | {"valkey1": PollFailure("rejects a command: NOPERM User app has no permissions", "forbidden")}
    app = Credentials(user="app")

    def repair(evidence: Evidence) -> str:
        return next(finding.repair for finding in diagnose(evidence) if finding.cause == "acl-forbidden")

    plain, saved = ({"valkey0": NodeDetails(settings={"aclfile": file})} for file in ("", "users.acl"))
    own = repair(Evidence(views, credentials=app, cluster="valkey", details=plain))
    assert own.startswith("restart it, which restores its users: `")
    for details in (saved, {}):
        assert "restart it" not in repair(Evidence(views, credentials=app, cluster="valkey", details=details))
    by_another = "allow them, where ADMIN is a user who can run `ACL`: `valkey-bootstrap call -c valkey"
    other = f"{by_another}0 --user ADMIN --node valkey1 ACL SETUSER app +info "
    assert repair(Evidence(views, credentials=app)).startswith(other)
    assert repair(Evidence(views, credentials=app, cluster="valkey", monitor_user="app")).startswith(by_another), (
        "its rights are meant so"
    )


def test_nodes_of_two_clusters_are_not_introduced() -> None:
    """They would become one cluster, and half of the keys would be lost."""
    other = build_plan(ClusterSpec(name="other", nodes=3, replicas=0), Site.assumed())
    assert causes(Evidence(healthy() | healthy_views(other))) == [("", "two-clusters")]


def test_the_node_that_lacks_most_connections_is_reported() -> None:
    views = healthy()
    others = views.keys() - {"valkey3"}
    reported("valkey3", others, views)
    for name in others:
        reported(name, ["valkey3"], views)
    assert causes(Evidence(views)) == [("valkey3", "no-link")]


def test_commands_for_an_external_cluster_go_through_a_node_that_knows_the_others() -> None:
    views = healthy()
    alone = view_of(views, "valkey0")
    views["valkey0"] = replace(alone, peers={alone.id: alone.myself})
    assert Evidence(views).cli_command("wait") == "`valkey-bootstrap wait -c valkey1`"


def errors(evidence: Evidence) -> dict[tuple[str, str], str]:
    """Return the repair of each error, by its node and cause."""
    return {(finding.node, finding.cause): finding.repair for finding in diagnose(evidence) if finding.level == "error"}


def test_a_dead_node_does_not_make_others_suspicious() -> None:
    """From a bastion, no bus port may be reachable."""
    replica = next(node.name for node in PLAN.nodes if node.primary)
    views = without(replica) | {replica: PollFailure("cannot be reached: no route to host")}
    evidence = Evidence(views, tuple(probe(name, "bus", "silent") for name in views), nodes=ADDRESSES)
    assert errors(evidence).keys() == {(replica, "silent")}
    remove = f"remove it: `valkey-bootstrap remove-node -c valkey0 {replica}`"
    assert planned(evidence)[-1] == f"if {replica} is permanently gone, {remove}"


def test_only_the_node_without_links_has_a_blocked_bus_port() -> None:
    """From a bastion, no bus port can be reached."""
    views = healthy()
    lost = view_of(views, "valkey3").id
    for name in views.keys() - {"valkey3"}:
        view = view_of(views, name)
        views[name] = replace(view, peers={**view.peers, lost: replace(view.peers[lost], connected=False)})
    assert causes(Evidence(views, tuple(probe(name, "bus", "silent") for name in views))) == [
        ("valkey3", "bus-port-blocked")
    ]


@pytest.mark.parametrize(
    ("announced", "cause", "command"),
    [
        ("10.0.0.55", "announced-address-differs", "--node valkey1 CONFIG SET cluster-announce-ip 10.0.0.5`"),
        ("", "stale-address", "`valkey-bootstrap form valkey0 valkey1 valkey2 valkey3`"),
    ],
)
def test_an_external_node_that_others_look_for_at_a_wrong_address(announced: str, cause: str, command: str) -> None:
    views = healthy()
    reported("valkey1", views.keys() - {"valkey1"}, views)
    wrong = replace(probe("valkey1", "data", "silent"), address=Address("10.0.0.55", 6380))
    nodes = {**ADDRESSES, "valkey1": external_addresses(Address("cache", 6380), "10.0.0.5")}
    details = {"valkey1": NodeDetails(settings={"cluster-announce-ip": announced})}
    repairs = errors(Evidence(views, (wrong,), nodes=nodes, details=details))
    assert command in repairs["valkey1", cause]
    assert ("valkey1", "data-port-blocked") not in repairs


@pytest.mark.parametrize(
    ("bind", "repair"),
    [
        ("127.0.0.1 -::1 10.0.0.5", "`valkey-bootstrap call --node valkey1 CONFIG SET cluster-announce-ip 10.0.0.5`"),
        (
            "127.0.0.1 -::1",
            "set `bind 127.0.0.1 -::1 10.0.0.9` in its configuration file, or `bind *` if its machine ",
        ),
    ],
)
def test_a_server_does_not_listen_where_it_is_looked_for(bind: str, repair: str) -> None:
    """The address may be that of a router, with which the server would not start."""
    refused = replace(probe("valkey1", "data", "refused"), address=Address("10.0.0.9", 6380))
    details = {"valkey1": NodeDetails(settings={"bind": bind})}
    assert repair in errors(Evidence(healthy(), (refused,), details=details))["valkey1", "not-bound"]


def test_a_host_name_for_clients_that_this_machine_cannot_resolve() -> None:
    """This is so for a healthy cluster in Kubernetes, if the doctor runs outside. Its nodes use their IP addresses."""
    name = "valkey-1.valkey.svc"
    unknown = replace(probe("valkey1", "data", "unresolvable"), address=Address(name, 6380))
    details = {"valkey1": NodeDetails(settings={"cluster-announce-hostname": name})}
    repair = errors(Evidence(healthy(), (unknown,), details=details))["valkey1", "announce-host-unresolvable"]
    assert repair.startswith("map addresses in your clients: add `--client LIBRARY`")
    assert "cluster-announce-ip" not in repair


def test_a_protected_cluster_with_one_open_node_keeps_its_passwords() -> None:
    refused = PollFailure("rejects the credentials: NOAUTH Authentication required.", "login")
    views = healthy()
    unauthenticated = Evidence({name: view if name == "valkey1" else refused for name, view in views.items()})
    assert causes(unauthenticated)[0] == ("", "login-refused")
    assert "password-differs" not in {cause for _, cause in causes(unauthenticated)}
    words = "rejects the credentials: AUTH <password> called without any password configured for the default user"
    credentials = Credentials("secret", "default", "all.txt")
    repairs = errors(Evidence(views | {"valkey1": PollFailure(words, "login")}, credentials=credentials))
    command = '`valkey-bootstrap call --node valkey1 CONFIG SET requirepass "$(head -n 1 all.txt)"`'
    assert command in repairs["valkey1", "password-differs"]


def test_nodes_that_do_not_agree_on_encryption() -> None:
    details = {name: NodeDetails(settings={"tls-cluster": "yes", "tls-replication": "yes"}) for name in ADDRESSES}
    assert causes(Evidence(healthy(), details=details)) == []
    plain = NodeDetails(settings={"tls-cluster": "no", "tls-replication": "no"})
    views = healthy()
    reported("valkey2", views.keys() - {"valkey2"}, views)
    known = Evidence(views, details={**details, "valkey2": plain})
    repairs = errors(known)
    assert repairs.keys() == {("valkey2", "tls-differs")}
    assert "--node valkey2 CONFIG SET tls-cluster yes`" in repairs["valkey2", "tls-differs"]
    assert ("valkey2", "tls-differs") in warnings(known), "tls-replication"


def test_two_nodes_with_one_id_are_distinguished_by_their_keys() -> None:
    views = healthy()
    original = replace(view_of(views, "valkey1"), keys={"db0": 7})
    evidence = Evidence(views | {"valkey1": original, "copy": replace(original, keys={}, run_id="another")})
    (finding,) = (finding for finding in diagnose(evidence) if finding.cause == "same-node-id")
    assert finding.text == "has the same node ID as valkey1: one nodes.conf is a copy of the other"
    assert finding.evidence == ("copy has 0 keys, and valkey1 has 7",)


def test_new_containers_meet_at_their_own_addresses() -> None:
    new = simulation_of(PLAN.nodes).views()
    inside = {
        name: Server("running", container=name, addresses=(f"172.18.0.{index}",)) for index, name in enumerate(new, 2)
    }
    ((cause, repair),) = errors(Evidence(new, servers=inside)).items()
    assert cause == ("", "not-formed")
    where = " ".join(f"172.18.0.{index}:{6377 + index}" for index in range(2, 6))
    assert repair == f"form one: `valkey-bootstrap form {where}`"


@pytest.mark.parametrize(
    ("container_ips", "are_separate"),
    [
        pytest.param(("172.18.0.2", "172.18.0.3"), True, id="published ports"),
        pytest.param(("172.18.0.2", "172.18.0.2"), False, id="one container"),
        pytest.param(("", ""), False, id="host network"),
    ],
)
def test_separate_containers_never_meet_at_a_loopback_address(container_ips, are_separate):
    first, second = healthy()["valkey0"], healthy()["valkey1"]
    loopback = Address("127.0.0.1", second.myself.address.port)
    pending = replace(second.myself, id="f" * 40, address=loopback, flags=frozenset({"handshake"}), slots=())
    views = {
        "valkey0": replace(first, peers={first.id: first.myself, pending.id: pending}),
        "valkey1": replace(second, peers={second.id: second.myself}),
    }
    nodes = {name: external_addresses(Address("127.0.0.1", ADDRESSES[name].meet.port), "127.0.0.1") for name in views}
    servers = {
        name: Server("running", container=name, addresses=(ip,) if ip else ())
        for name, ip in zip(views, container_ips, strict=True)
    }
    evidence = Evidence(views, previous_views=views, nodes=nodes, servers=servers)
    assert ("valkey0", "handshake") in causes(evidence)
    assert any("points to its own container" in finding.text for finding in diagnose(evidence)) == are_separate
    # Without root, there are no probes from inside the containers.
    details = {"valkey1": NodeDetails(settings={"cluster-announce-ip": "127.0.0.1"})}
    assert (("valkey1", "announced-loopback") in causes(replace(evidence, details=details))) == are_separate


def name_unknown(hostname: str) -> Evidence:
    """valkey1 sends the clients of valkey0 to `?`, while valkey0 announces this host name."""
    views = healthy()
    own, other = views["valkey0"], views["valkey1"]
    views["valkey0"] = replace(own, peers={**own.peers, own.id: replace(own.myself, hostname=hostname)})
    views["valkey1"] = replace(other, listed={**other.listed, own.id: Address("?", 6379)})
    return Evidence(views)


@pytest.mark.parametrize(("hostname", "lasts"), [("", True), ("a.example", False)])
def test_waiting_helps_only_if_the_unknown_name_exists(hostname: str, lasts: bool) -> None:
    known = name_unknown(hostname)
    assert causes(known) == [("valkey0", "no-hostname")]
    assert bool(find_permanent_failures(known, diagnose(known))) == lasts


def test_a_setting_of_an_external_server_is_changed_in_its_file_too() -> None:
    known = name_unknown("")
    assert errors(known)["valkey0", "no-hostname"].endswith("`, and update the configuration file to match")
    assert "configuration file" not in errors(replace(known, cluster="valkey"))["valkey0", "no-hostname"]


def test_a_container_without_a_bus_port_of_its_own_is_not_introduced_again() -> None:
    """It announces the port at which another container publishes its own bus port."""
    views = healthy()
    view = view_of(views, "valkey1")
    for name in views.keys() - {"valkey1"}:
        other = view_of(views, name)
        views[name] = replace(other, peers={key: peer for key, peer in other.peers.items() if key != view.id})
    views["valkey1"] = replace(view, peers={view.id: view.myself})
    container = Server("running", container="cache", published={16379: (Address("10.0.0.5", 16380),)})
    taken = replace(probe("valkey1", "bus", "open"), address=Address("10.0.0.5", 16379))
    details = {"valkey1": NodeDetails(settings={"port": "6379"})}
    repairs = errors(Evidence(views, (taken,), servers={"valkey1": container}, details=details))
    assert repairs.keys() == {("valkey1", "announced-port-differs")}
    command = "--node valkey1 CONFIG SET cluster-announce-bus-port 16380`"
    assert command in repairs["valkey1", "announced-port-differs"]


def test_a_container_with_tls_announces_its_published_port() -> None:
    published = {6380: (Address("10.0.0.5", 7000),)}
    wrong = replace(probe("valkey1", "data", "refused"), address=Address("10.0.0.5", 6380))
    evidence = Evidence(
        healthy(),
        (wrong,),
        servers={"valkey1": Server("running", container="cache", published=published)},
        details={"valkey1": NodeDetails(settings={"port": "0", "tls-port": "6380"})},
        credentials=Credentials(tls=True),
    )
    repair = errors(evidence)["valkey1", "announced-port-differs"]
    assert "--node valkey1 CONFIG SET cluster-announce-tls-port 7000`" in repair


def test_each_known_cause_shows_its_evidence_once() -> None:
    def log(*lines):
        return "\n".join(f"1:M 23 Nov 2026 10:00:00.000 {line}" for line in lines)

    no_tls = log("# WARNING Memory overcommit", "* Running mode=cluster", "# Failed finding TLS support.")
    module = log("* <json> bad argument", "# Can't load module from /x.so: server aborting")
    unknown = log("* Running mode=cluster")
    assert describe_exits({"a": no_tls, "b": no_tls, "c": module, "d": unknown, "e": unknown}) == {
        "a": "Failed finding TLS support.",
        "b": "Failed finding TLS support.",
        "c": "<json> bad argument\nCan't load module from /x.so: server aborting",
        "d": unknown,
        "e": unknown,
    }
    unbound = {name: log(f"# {name}:7000: bind: Cannot assign requested address") for name in "ab"}
    assert describe_exits(unbound) == {"a": "a:7000: bind: Cannot assign requested address", "b": "same cause as a"}
