"""Clusters of servers that this tool did not start, on several machines."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

import anyio
import pytest

from tests.support.commands.in_memory import InMemoryCli
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.site import ServerInfo

MACHINES = [f"10.0.0.{number}:6379" for number in (1, 2, 3)]
HERE = "127.0.0.1:6379"


def start(command: InMemoryCli, *servers: str) -> None:
    for where in servers:
        command.servers.add(where, Address.parse(where))


def test_a_loopback_address_is_refused_if_other_nodes_have_others(command: InMemoryCli) -> None:
    start(command, *MACHINES, HERE)
    refused = f"{HERE} is at 127.0.0.1, which points other machines back to themselves (loopback-address)"
    assert refused in command.fails(4, "form", *MACHINES, HERE)
    command.ok("form", *MACHINES)
    assert refused in command.fails(4, "add-node", HERE, "-c", MACHINES[0])


def test_servers_that_still_load_their_data_are_waited_for(command: InMemoryCli) -> None:
    start(command, *MACHINES)
    command.ok("form", *MACHINES)
    command.servers[MACHINES[1]].refuse(("FUNCTION", "LIST"), "LOADING Valkey is loading the dataset", times=5)
    command.ok("form", *MACHINES)
    command.servers[MACHINES[1]].refuse(("FUNCTION", "LIST"), "LOADING Valkey is loading the dataset")
    assert "responds with LOADING" in command.fails(5, "form", *MACHINES, "--timeout", 0.1)


def test_keys_are_sent_to_the_address_by_which_other_machines_know_a_node(
    in_memory: Callable[[ServerInfo], InMemoryCli],
) -> None:
    command = in_memory(ServerInfo("valkey", (8, 1, 8), "fake-valkey-server"))
    start(command, *MACHINES)
    command.ok("form", *MACHINES)
    command.fill()
    # The user works on the first machine.
    command.servers[MACHINES[0]].address = Address.parse(HERE)
    command.ok("reshard", "--to", HERE, "--count", 1000, "-c", HERE)
    assert command.kept()


@pytest.mark.parametrize(
    ("name", "six", "four"), [("localhost", "::1", "127.0.0.1"), ("db", "fd00::1", "10.0.0.1"), ("me", "", "127.0.1.1")]
)
def test_a_name_resolves_to_its_ipv4_address_and_a_warning_says_if_only_this_machine_can_use_it(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch, name: str, six: str, four: str
) -> None:
    async def both(*_: object, **__: object) -> list[Any]:
        return [(0, socket.SOCK_STREAM, 0, "", (ip, 0)) for ip in (six, four) if ip]

    monkeypatch.setattr(anyio, "getaddrinfo", both)
    command.servers.names[name] = four
    start(command, f"{four}:7001", f"{four}:7002")
    done = command("form", f"{name}:7001", f"{name}:7002", "--timeout", 5)
    assert done.returncode == 0, done.stderr
    assert ("me resolves to 127.0.1.1 on this machine, so clients on other machines" in done.stderr) == (name == "me")


def test_only_empty_servers_of_no_other_cluster_can_be_added(command: InMemoryCli) -> None:
    full, taken, *others = (f"10.0.0.{number}:6379" for number in range(4, 9))
    start(command, *MACHINES, full, taken, *others)
    command.ok("form", *MACHINES)
    command.ok("form", taken, *others)
    command.servers.simulation.put(full, "key", "value")
    assert f"{full} holds 1 key in db0 (not-empty)" in command.fails(4, "add-node", full, "-c", MACHINES[0])
    refused = command.fails(4, "add-node", taken, "-c", MACHINES[0])
    assert "already belongs to a cluster with" in refused
    assert command.servers.simulation.nodes[full].data["db0"] == {"key": "value"}


def test_wait_tolerates_a_server_that_is_not_in_cluster_mode_yet(command: InMemoryCli) -> None:
    start(command, HERE)
    command.servers[HERE].cluster_mode = False
    stderr = command.fails(5, "wait", HERE, "--timeout", 1)
    assert stderr.count(f"warning: waiting alone will probably not help: {HERE} is not in cluster mode") == 1
    assert "(no-cluster-mode)" in stderr


def test_a_server_that_refuses_the_users_does_not_join(command: InMemoryCli) -> None:
    start(command, *MACHINES)
    first, second, new = MACHINES
    command.ok("form", first, second)
    command.servers[new].refuse(("ACL", "LIST"), "NOPERM this user may not run it", times=1)
    assert f"users cannot be copied to {new}" in command.fails(5, "add-node", new, "-c", first)
    assert len(command.json("status", first)["nodes"]) == 2
    assert len(command.json("add-node", new, "-c", first)["nodes"]) == 3
