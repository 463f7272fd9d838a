"""The doctor on external servers, which the user names by their addresses."""

from __future__ import annotations

import json
import re
import shlex
from itertools import chain
from pathlib import Path
from typing import Any

import pytest

from tests.support.commands.in_memory import InMemoryCli
from tests.support.doctor_advice import advice_in, doctor_report, run_suggested_commands, suggested_commands
from valkey_bootstrap.planning.addressing import Address

pytestmark = pytest.mark.usefixtures("no_pause")

SERVERS = [f"127.0.0.1:{port}" for port in range(7001, 7007)]


@pytest.fixture
def started(command: InMemoryCli) -> InMemoryCli:
    """External servers on this machine that never met."""
    for server in SERVERS:
        command.servers.add(server, Address.parse(server))
    return command


@pytest.fixture
def formed(started: InMemoryCli) -> InMemoryCli:
    """A healthy cluster of external servers on this machine."""
    started.ok("form", *SERVERS, "--replicas", 1)
    return started


def errors(command: InMemoryCli, *servers: str) -> dict[tuple[str | None, str], str]:
    """Return the repair of each error, by its node and cause."""
    findings: list[dict[str, Any]] = json.loads(command("doctor", *servers, "--quick", "-o", "json").stdout)["findings"]
    return {
        (finding["node"], finding["cause"]): finding["repair"] for finding in findings if finding["level"] == "error"
    }


def run_last(command: InMemoryCli, repair: str) -> None:
    """Run the last command that a repair names."""
    command.ok(*shlex.split(re.findall("`valkey-bootstrap (.*?)`", repair)[-1]))


def test_localhost_is_the_machine_of_the_other_nodes(formed: InMemoryCli) -> None:
    assert formed.ok("doctor", "localhost:7001", "--quick") == 'Cluster "localhost:7001" is healthy: 6 nodes\n'


def test_a_server_that_is_given_twice_is_not_a_copy(formed: InMemoryCli) -> None:
    printed = formed("doctor", "localhost:7001", "127.0.0.1:7001", "--quick").stdout
    assert "is the same server as" in printed
    assert "not healthy: 7 nodes, 1 error\n" in printed


def test_hints_point_to_a_node_that_responds_and_repeat_the_credentials(formed: InMemoryCli, tmp_path: Path) -> None:
    formed.servers.simulation.set_up(SERVERS[0], up=False)
    for server in formed.servers:
        server.settings["requirepass"] = "secret"
    (tmp_path / "password").write_text("secret")
    auth_flags = ("--password-file", tmp_path / "password")
    stderr = formed.fails(6, "wait", *SERVERS[:2], "--timeout", 1, *auth_flags)
    assert f"`valkey-bootstrap doctor {SERVERS[1]} --password-file {tmp_path}/password`" in stderr
    formed.servers.simulation.set_up(SERVERS[0], up=True)
    formed.ok("wait", SERVERS[0], *auth_flags)
    formed.servers.hold_gossip(looks=10_000)
    stderr = formed.fails(6, "failover", SERVERS[0], "--timeout", 0.1, *auth_flags)
    assert f"`valkey-bootstrap doctor {SERVERS[0]} --password-file {tmp_path}/password`" in stderr


def test_an_empty_server_beside_a_cluster_of_one(started: InMemoryCli) -> None:
    started.servers.simulation.add_slots(SERVERS[0], [(0, 16383)])
    run_last(started, errors(started, *SERVERS[:2])[SERVERS[1], "unknown"])
    assert errors(started, *SERVERS[:2]) == {}


def test_new_servers_only_have_to_be_formed(started: InMemoryCli) -> None:
    repairs = errors(started, *SERVERS)
    assert repairs.keys() == {(None, "not-formed")}
    run_last(started, repairs[None, "not-formed"])
    assert errors(started, *SERVERS) == {}


@pytest.mark.parametrize(("replicas", "dead"), [(0, 1), (1, 1), (1, 2)])
def test_nodes_that_are_permanently_gone_are_removed(started: InMemoryCli, replicas: int, dead: int) -> None:
    """Without replicas, their keys are lost with them."""
    started.ok("form", *SERVERS, "--replicas", replicas)
    for server in SERVERS[-dead:]:
        started.servers.simulation.set_up(server, up=False)
    repair = errors(started, SERVERS[0])[SERVERS[5], "silent"]
    assert repair.startswith("check that it is running and that its address is correct; then if ")
    assert ("--lose-data" in repair) == (replicas == 0)
    run_last(started, repair)
    assert errors(started, *SERVERS[:-dead]) == {}


def test_a_fault_that_all_servers_have_is_explained(formed: InMemoryCli) -> None:
    for server in formed.servers:
        server.refuse(("CLUSTER",), "NOPERM User app has no permissions to run the 'cluster|info' command")
    assert errors(formed, *SERVERS).keys() == {(server, "acl-forbidden") for server in SERVERS}
    stderr = formed.fails(5, "status", SERVERS[0])
    assert f"see how to repair it: `valkey-bootstrap doctor {SERVERS[0]}`" in stderr
    for server in formed.servers:
        server.cluster_mode = False
    assert errors(formed, *SERVERS).keys() == {(server, "no-cluster-mode") for server in SERVERS}


@pytest.fixture
def filled(started: InMemoryCli) -> InMemoryCli:
    """A cluster with keys, whose first three servers are the primaries of the other three."""
    started.ok("form", *(f"--shard={SERVERS[at]},{SERVERS[at + 3]}" for at in range(3)))
    started.fill()
    started.ok("status", SERVERS[0])  # Replicas sync when the servers are polled.
    return started


def kill(command: InMemoryCli, *indexes: int) -> None:
    for index in indexes:
        command.servers.simulation.set_up(SERVERS[index], up=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dead", "emptied"), [([0], []), ([0, 1], []), ([0, 4], []), ([], [0]), ([], [3]), ([0], [4]), ([3], [1])], ids=str
)
def test_one_run_replaces_all_lost_nodes_and_keeps_the_keys(filled: InMemoryCli, dead: list, emptied: list) -> None:
    kill(filled, *dead)
    for index in emptied:
        filled.servers.simulation.lose(SERVERS[index])
    assert "discard the keys" not in advice_in(run_suggested_commands(filled, *SERVERS, "--quick"))
    assert errors(filled, *(server for at, server in enumerate(SERVERS) if at not in dead)) == {}
    assert filled.kept()


def test_an_empty_server_takes_the_place_of_a_lost_shard(filled: InMemoryCli) -> None:
    new = "127.0.0.1:7007"
    filled.servers.add(new, Address.parse(new))
    kill(filled, 1, 4)
    assert "discard the keys in slots 5461-10922" in advice_in(run_suggested_commands(filled, *SERVERS, new, "--quick"))
    (node,) = (node for node in filled.json("status", new)["nodes"] if node["name"] == new)
    assert (node["slots"], node["health"]) == ([[5461, 10922]], "ok")


def test_a_command_that_would_be_refused_is_not_printed(filled: InMemoryCli) -> None:
    other = "127.0.0.1:7007"
    filled.servers.add(other, Address.parse(other))
    filled.servers.simulation.nodes[other].data["db0"] = {"key": "value"}
    diagnosis = doctor_report(filled, SERVERS[0], other, "--quick")
    assert suggested_commands(diagnosis) == []
    assert f"cannot be fully formed while {other} holds 1 key in db0" in advice_in(diagnosis)


def test_replicas_on_the_machines_of_their_primaries_move_once_each(command: InMemoryCli) -> None:
    shards = [[f"10.0.0.{host}:{port}" for port in (7001, 7002)] for host in (1, 2, 3)]
    for server in chain(*shards):
        command.servers.add(server, Address.parse(server))
    command.ok("form", *(f"--shard={','.join(shard)}" for shard in shards))
    *moves, wait = suggested_commands(run_suggested_commands(command, shards[0][0], "--quick"))
    assert (len(moves), wait.split()[0]) == (3, "wait")
    assert doctor_report(command, shards[0][0], "--quick")["findings"] == []
