"""Healthy means that clients are served: what status, wait and the doctor say of refused writes and lost replicas."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.support.commands.in_memory import InMemoryCli

OOM = "OOM command not allowed when used memory > 'maxmemory'."


@pytest.fixture
def shop(command: InMemoryCli) -> InMemoryCli:
    """A healthy cluster of six nodes."""
    command.ok("create", "shop", "--nodes", 6, "--replicas", 1)
    return command


def repair(shop: InMemoryCli, cause: str) -> list[str]:
    """Return the arguments of the command that the doctor prints for a cause."""
    done = shop("doctor")
    printed = done.stdout
    assert f"is {'' if done.returncode == 0 else 'not '}healthy" in printed
    match = re.search(rf"\({cause}\)\n(?:    .*\n)*?    repair .*`valkey-bootstrap (.*)`", printed)
    assert match, printed
    return shlex.split(match[1])


@pytest.mark.usefixtures("no_pause")
def test_a_primary_that_refuses_writes_is_not_healthy(shop: InMemoryCli) -> None:
    shop.servers["shop1"].refuse(("SETRANGE",), OOM)
    done = shop("status", "--exit-code")
    assert done.returncode == 7
    assert f"• shop1: rejects writes: {OOM}\n" in done.stdout
    assert f"not healthy after 1 s: shop1: rejects writes: {OOM}" in shop.fails(6, "wait", "--timeout", 1)
    assert f"all servers are running, but shop1 rejects writes: {OOM}" in shop.fails(5, "create", "shop")
    assert repair(shop, "memory-full") == ["set", "shop", "maxmemory=0"]


def test_a_transient_refusal_is_not_a_finding(shop: InMemoryCli) -> None:
    shop.servers["shop1"].refuse(("SETRANGE",), "NOREPLICAS Not enough good replicas to write.", times=1)
    assert shop.ok("doctor") == 'Cluster "shop" is healthy: 6 nodes\n'


def test_a_lost_replica_is_a_warning_and_the_printed_command_brings_it_back(shop: InMemoryCli) -> None:
    nodes = {node["name"]: node for node in shop.json("status")["nodes"]}
    replica = next(node for node in nodes.values() if node["primary"] == "shop1")
    shop.ok("call", "--node", replica["name"], "CLUSTER", "REPLICATE", nodes["shop0"]["id"])
    message = "shop1 has no replica, unlike other primaries"
    assert shop.ok("status", "--exit-code").endswith(f"\n\nwarning: {message}\n")
    assert shop.json("status")["warnings"] == [message]
    shop.ok(*repair(shop, "redundancy"))
    assert shop.json("status")["warnings"] == []
    assert shop.ok("doctor") == 'Cluster "shop" is healthy: 6 nodes\n'


def test_a_primary_that_never_had_a_replica_gets_one(shop: InMemoryCli) -> None:
    shop.ok("add-node", "--primary", "-c", "shop")
    shop.ok(*repair(shop, "redundancy"))
    assert shop.json("status")["warnings"] == []
    assert len(shop.json("status")["nodes"]) == 8


def test_waiting_until_clients_can_write_although_a_node_is_down(command: InMemoryCli) -> None:
    command.ok("create", "shop", "--nodes", 6, "--replicas", 1)
    command.servers.simulation.set_up("shop0", up=False)
    assert "clients cannot write to all slots" in command.fails(6, "wait", "--serving", "--timeout", 1)
    assert command.ok("status").startswith("Clients cannot use all slots: no primary accepts writes")
    command.servers.simulation.fail_over("shop4")
    assert command.ok("wait", "--serving") == 'Cluster "shop" serves all slots: 6 nodes\n'
    assert command.ok("status").startswith("All slots are served. shop0 is stopped; shop4 took over.\n")
    assert command.json("status")["serving"] is True
    command.fails(6, "wait", "--timeout", 1)


def test_a_stopped_cluster_is_one_line(command: InMemoryCli) -> None:
    command.ok("create", "shop", "--nodes", 3)
    command.ok("stop", "shop")
    line = 'Cluster "shop" is stopped. Start it: `valkey-bootstrap start shop`\n'
    assert command.ok("status") == line
    assert command("doctor").stdout == line
    assert "start it: `valkey-bootstrap start shop`" in command.fails(5, "call", "PING")
