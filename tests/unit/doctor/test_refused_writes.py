"""Which replies to a write that changes nothing are refusals, and what the doctor makes of them."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence, NodeDetails
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure
from valkey_bootstrap.reconcile.rules.writes import PROBE_TIMED_OUT, filter_refusals, is_read_only_user, write_probes
from valkey_bootstrap.runtimes.server_state import Server

PLAN = build_plan(ClusterSpec(name="shop", nodes=6, replicas=1), Site.assumed())

healthy = partial(healthy_views, PLAN)


def test_every_primary_that_serves_is_tried_with_a_key_of_its_own() -> None:
    views = healthy()
    probes = write_probes(views)
    assert list(probes) == ["shop0", "shop1", "shop2"]
    for node in PLAN.primaries:
        [(first, last)] = node.slots
        assert first <= key_slot(probes[node.name][1]) <= last
    down = views["shop1"]
    assert isinstance(down, NodeView)
    views |= {"shop0": PollFailure("does not respond"), "shop1": replace(down, state="fail")}
    assert list(write_probes(views)) == ["shop1", "shop2"], "a cluster that is down may refuse writes for other reasons"


def test_errors_that_do_not_concern_other_writes_are_not_refusals() -> None:
    harmless = [
        "MOVED 5 127.0.0.1:7000",
        "ASK 5 127.0.0.1:7000",
        "CLUSTERDOWN The cluster is down",
        "WRONGTYPE Operation against a key holding the wrong kind of value",
        "unknown command 'SETRANGE', with args beginning with: 'x' ",
    ]
    assert filter_refusals(dict(zip("abcde", harmless, strict=True))) == {}
    refused = {"a": "NOREPLICAS Not enough good replicas to write.", "b": "READONLY x", "c": PROBE_TIMED_OUT}
    assert filter_refusals(refused) == refused


APP = Credentials(user="app")
CALL = "`valkey-bootstrap call -c shop --node shop1 "


@pytest.mark.parametrize(
    ("words", "cause", "cure"),
    [
        ("NOREPLICAS Not enough good replicas to write.", "too-few-in-sync", "set shop min-replicas-to-write=1"),
        ("OOM command not allowed when used memory > 'maxmemory'.", "memory-full", "set shop maxmemory=5mb"),
        (
            "MISCONF Valkey is configured to save",
            "cannot-save",
            "CONFIG SET stop-writes-on-bgsave-error no",
        ),
        (
            "NOPERM User app may not run the 'setrange' command",
            "acl-no-writes",
            "ACL SETUSER app +@write",
        ),
        ("NOPERM No permissions to access a key", "acl-no-writes", "ACL SETUSER app '~*'"),
        ("BUSY Valkey is busy running a script. You can only call SCRIPT KILL", "busy", "SCRIPT KILL"),
        ("BUSY Valkey is busy running a script. You can only call FUNCTION KILL", "busy", "FUNCTION KILL"),
        (PROBE_TIMED_OUT, "writes-paused", "CLIENT UNPAUSE"),
    ],
)
def test_each_refusal_has_a_cause_and_a_complete_command(words: str, cause: str, cure: str) -> None:
    status = "err" if "MISCONF" in words else "ok"
    info = {"used_memory": "2200000", "total_system_memory": "6000000", "rdb_last_bgsave_status": status}
    details = {"shop1": NodeDetails(info)}
    evidence = Evidence(healthy(), refusals={"shop1": words}, details=details, cluster="shop", credentials=APP)
    (finding,) = diagnose(replace(evidence, recorded_settings={"maxmemory": "2mb", "min-replicas-to-write": "2"}))
    assert (finding.node, finding.cause, finding.level, finding.evidence) == ("shop1", cause, "error", (words,))
    program = "`valkey-bootstrap " if cure.startswith("set ") else CALL
    assert f"{program}{cure}`" in finding.repair


def test_a_limit_that_was_set_manually_is_not_given_to_all_nodes() -> None:
    (finding,) = diagnose(Evidence(healthy(), refusals={"shop1": "OOM command not allowed"}, cluster="shop"))
    assert finding.repair.endswith("`valkey-bootstrap set shop maxmemory=0`")


def test_a_user_that_this_tool_did_not_create_keeps_its_own_keys() -> None:
    refused = Evidence(healthy(), refusals={"shop1": "NOPERM No permissions to access a key"}, credentials=APP)
    for evidence in (refused, replace(refused, cluster="shop", monitor_user="app")):
        (finding,) = diagnose(evidence)
        assert "ACL SETUSER app '~*valkey-bootstrap:probe'`" in finding.repair


def test_no_server_is_allowed_more_memory_than_its_machine_has() -> None:
    """If all nodes are on one machine, the others may need as much."""
    details = {"shop1": NodeDetails({"used_memory": "2200000", "total_system_memory": "6000000"})}
    alone = Evidence(healthy(), refusals={"shop1": "OOM command not allowed"}, details=details)
    (finding,) = diagnose(alone)
    assert "maxmemory 5mb`, and update the configuration file to match" in finding.repair
    nodes = {node.name: node.addresses for node in PLAN.nodes}
    (finding,) = diagnose(replace(alone, nodes=nodes, cluster="shop", recorded_settings={"maxmemory": "2mb"}))
    assert finding.repair == "delete keys, or add primaries on other machines"


def test_no_command_is_given_for_a_full_disk() -> None:
    words = "MISCONF Errors writing to the AOF file: No space left on device"
    (finding,) = diagnose(Evidence(healthy(), refusals={"shop1": words}, cluster="shop"))
    assert finding.repair == "free up disk space and make its directory writable"


def test_a_snapshot_that_fails_is_not_an_error_where_writes_succeed() -> None:
    details = {"shop1": NodeDetails({"rdb_last_bgsave_status": "err"})}
    last = "# Can't save in background: fork: Cannot allocate memory"
    servers = {"shop1": Server("running", log=f"* 1 changes in 3600 seconds. Saving...\n{last}\n")}
    (finding,) = diagnose(Evidence(healthy(), details=details, servers=servers))
    assert (finding.node, finding.cause, finding.level, finding.text) == (
        "shop1", "cannot-save", "warning", "cannot write a snapshot to disk"
    )  # fmt: skip
    assert finding.evidence == (last,)
    assert finding.repair.endswith("or, if its log mentions `fork`, set `vm.overcommit_memory=1` on its machine")


def test_an_external_cluster_is_named_by_a_node_that_responds() -> None:
    views = healthy() | {"shop0": PollFailure.busy("BUSY running a script")}
    finding = next(finding for finding in diagnose(Evidence(views, credentials=APP)) if finding.cause == "busy")
    assert finding.repair.startswith("stop it: `valkey-bootstrap call -c shop1 --user app --node shop0 SCRIPT KILL`")


def test_a_user_that_only_monitors_the_cluster_is_not_a_fault() -> None:
    views = healthy()
    everywhere = dict.fromkeys(write_probes(views), "NOPERM User watch has no permissions to run 'setrange'")
    assert is_read_only_user(everywhere, views, "watch")
    assert not is_read_only_user(everywhere, views, ""), "clients log in as this user, too"
    assert not is_read_only_user({"shop1": everywhere["shop1"]}, views, "watch"), "one ACL differs from the others"
    assert not is_read_only_user({}, views, "watch")


@pytest.mark.parametrize("aof_enabled", ["1", "0"])
def test_a_failed_aof_rewrite_has_to_be_repeated(aof_enabled: str) -> None:
    details = {"shop1": NodeDetails({"aof_enabled": aof_enabled, "aof_last_bgrewrite_status": "err"})}
    findings = diagnose(Evidence(healthy(), details=details, cluster="shop"))
    assert [finding.text for finding in findings] == ["cannot write a rewritten AOF to disk"] * int(aof_enabled)
    assert all(finding.repair.endswith("call -c shop --node shop1 BGREWRITEAOF`") for finding in findings)
