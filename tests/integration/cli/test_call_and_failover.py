"""The commands `call` and `failover`."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import pytest

import valkey_bootstrap
from tests.support.commands.real import Command
from tests.support.commands.rigs import open_rig, port_of, replicas
from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask
from tests.support.waiting import until

pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("operating")]


@pytest.fixture(scope="module", params=["valkey-9.1", "redis-7.0"])
def made(request: pytest.FixtureRequest, shared_command: Command) -> Iterator[Command]:
    server = find_server(request.param)
    shared_command.ok("--nodes", 7, "--replicas", 1, "--base-port", "auto", "--server", server)
    yield shared_command
    shared_command.ok("delete")


def status(command):
    return command.json("status")["nodes"]


def find_replica(nodes: list[dict[str, Any]], primary: str) -> dict[str, Any]:
    return next(node for node in nodes if node["primary"] == primary)


# Call.


@pytest.mark.sampled("valkey-9.1")
def test_every_node_responds(made: Command) -> None:
    assert made.ok("call", "PING").splitlines() == [f"{node['name']}  {node['role']}  PONG" for node in status(made)]
    document = json.loads(made.ok("call", "-o", "json", "--replicas", "--", "CONFIG", "GET", "port"))
    assert document["command"] == ["CONFIG", "GET", "port"]
    replicas = [node for node in status(made) if node["role"] == "replica"]
    assert document["nodes"] == [
        {"name": node["name"], "role": "replica", "reply": ["port", str(port_of(node))], "error": None}
        for node in replicas
    ]
    assert len(made.ok("call", "--primaries", "DBSIZE").splitlines()) == 3


@pytest.mark.sampled("valkey-9.1")
def test_some_nodes_respond(made: Command) -> None:
    nodes = status(made)
    document = json.loads(
        made.ok("call", "-o", "json", "--node", "1", "--node", nodes[3]["id"][:12], "--node", "valkey1", "ECHO", "x")
    )
    assert [node["name"] for node in document["nodes"]] == ["valkey1", "valkey3"]
    by_address = json.loads(made.ok("call", "-o", "json", "-c", f"127.0.0.1:{port_of(nodes[2])}", "CLUSTER", "MYID"))
    assert {each["reply"] for each in by_address["nodes"]} == {node["id"] for node in nodes}


def test_multiline_replies_are_printed_below_their_node(made: Command) -> None:
    lines = made.ok("call", "--node", "0", "CONFIG", "GET", "maxmemory-policy").splitlines()
    assert lines == ["valkey0  primary", "    1) maxmemory-policy", "    2) noeviction"]


def test_a_refusal_is_a_reply_and_an_exit_code(made: Command) -> None:
    done = made("call", "--replicas", "--", "SET", "key", "value")
    assert done.returncode == 5
    assert len([line for line in done.stdout.splitlines() if "error: MOVED" in line]) == 4
    assert "(no-such-node)" in made.fails(2, "call", "--node", "nobody", "PING")
    assert "no command specified" in made.fails(2, "call")
    assert "cannot be combined" in made.fails(2, "call", "--primaries", "--replicas", "PING")


@pytest.mark.sampled("valkey-9.1")
def test_a_slow_command_has_more_time_than_a_connection(made: Command) -> None:
    slow = ("--node", 0, "WAIT", 9, 2100)
    assert made.ok("call", *slow).split() == ["valkey0", "primary", "2"]
    assert "does not respond in time" in made("call", "--timeout", 0.2, *slow).stdout


# Failover.


@pytest.mark.sampled("valkey-9.1")
def test_the_named_replica_is_promoted(made: Command) -> None:
    before = status(made)
    ask(port_of(before[0]), "SET", "b", "value")
    successor = find_replica(before, "valkey0")
    done = made("failover", successor["name"])
    assert done.returncode == 0, done.stderr
    assert f"Promoted {successor['name']}" in done.stderr
    after = {node["name"]: node for node in status(made)}
    assert after[successor["name"]]["role"] == "primary"
    assert after[successor["name"]]["slots"] == before[0]["slots"]
    assert after["valkey0"]["primary"] == successor["name"]
    assert {node["health"] for node in after.values()} == {"ok"}
    assert ask(port_of(successor), "GET", "b") == "value"
    # And back, by index.
    assert made.json("failover", 0)["nodes"][0]["role"] == "primary"


@pytest.mark.sampled("valkey-9.1")
def test_naming_a_primary_promotes_its_best_replica(made: Command) -> None:
    nodes_after = made.json("failover", "valkey1")["nodes"]
    assert nodes_after[1]["role"] == "replica"
    assert (
        made.json("failover", "-c", f"127.0.0.1:{port_of(nodes_after[1])}", f"127.0.0.1:{port_of(nodes_after[1])}")[
            "health"
        ]
        == "ok"
    )
    assert status(made)[1]["role"] == "primary"


@pytest.mark.sampled("valkey-9.1")
def test_it_is_refused_where_nodes_do_not_agree(made: Command) -> None:
    frozen = made.server("valkey6")
    frozen.suspend()
    try:
        stderr = made.fails(4, "failover", "valkey3")
        assert "(not-healthy)" in stderr
        assert "doctor" in stderr
        done = made("call", "--node", "6", "--node", "0", "PING")
        assert done.returncode == 5
        assert "PONG" in done.stdout
        assert "error: " in done.stdout
    finally:
        # This is also for a server that hangs.
        made.ok("restart", "--node", 6)


@pytest.mark.sampled("4-valkey-9.1")
@pytest.mark.parametrize("version", ["valkey-9.1", "redis-7.0"])
@pytest.mark.parametrize("nodes", [4, 6])
def test_a_replica_replaces_a_dead_primary(tmp_path, version, nodes):
    """With six nodes the other primaries elect the replica. With four there is no majority."""
    with open_rig("process", tmp_path / "state", version) as rig:
        # Otherwise the replica is promoted automatically after the node timeout.
        waiting = ("--set", "cluster-replica-no-failover=yes", "--set", f"cluster-node-timeout={FAILOVER_TIMEOUT}")
        rig.ok("--nodes", nodes, "--replicas", 1, *waiting)
        rig.fill()
        (replica,) = replicas(rig.by_name())["valkey0"]
        shard = "valkey0", replica
        until(lambda: len({rig.ask(name, "INFO", "replication")["master_repl_offset"] for name in shard}) == 1)
        rig.kill("valkey0")
        assert " start valkey`" in rig.stderr("failover", "valkey0")
        rig.ok("start")
        assert replicas(rig.assert_well())[replica] == ["valkey0"]
        assert rig.kept()


@pytest.mark.sampled("valkey-9.1")
async def test_the_same_through_the_api(made: Command) -> None:
    cluster = await valkey_bootstrap.attach("valkey", state_root=str(made.root), runtime="process")
    assert {answer.reply[0] for answer in await cluster.call("ROLE", which="replicas")} == {"slave"}
    assert [answer.node for answer in await cluster.call("PING", which=[2, "valkey0"])] == ["valkey2", "valkey0"]
    (refused,) = await cluster.call("NONSENSE", which=0)
    assert "unknown command" in refused.error
    promoted = await cluster.failover(2)
    assert promoted.nodes[2].role == "replica"
    assert (await cluster.failover(2)).nodes[2].role == "primary"
