"""`call` sends commands to all nodes, and those with a key to the primary that has the key."""

from __future__ import annotations

import json

from tests.support.commands.in_memory import InMemoryCli


def test_the_node_that_has_the_key_responds(command: InMemoryCli) -> None:
    command.ok("--nodes", 5, "--replicas", 1)
    assert command.ok("call", "SET", "foo", 1).split() == ["valkey1", "primary", "OK"]
    assert command.ok("call", "GET", "foo").split() == ["valkey1", "primary", "1"]
    assert len(command.ok("call", "DBSIZE").splitlines()) == 5
    # The flags decide, also if these nodes do not have the key.
    assert "MOVED" in command("call", "--node", 0, "GET", "foo").stdout
    assert command("call", "--primaries", "GET", "foo").stdout.count("MOVED") == 1
    command.servers.simulation.set_up("valkey1", up=False)
    assert command("call", "GET", "foo").stdout.split()[0] == "valkey1"


def test_selecting_by_role_fails_if_no_node_responds(command: InMemoryCli) -> None:
    command.ok("--nodes", 3, "--replicas", 0)
    assert command.ok("call", "--replicas", "PING").strip() == ""
    for index in range(3):
        command.servers.simulation.set_up(f"valkey{index}", up=False)
    for flag in ("--primaries", "--replicas"):
        result = command("call", "--json", flag, "PING")
        assert result.returncode == 5
        assert [bool(node["error"]) for node in json.loads(result.stdout)["nodes"]] == [True] * 3


def test_an_address_before_the_command_needs_its_flag(command: InMemoryCli) -> None:
    command.ok("--nodes", 3)
    stderr = command.fails(2, "call", "127.0.0.1:6379", "DBSIZE")
    assert "use `valkey-bootstrap call -c 127.0.0.1:6379 DBSIZE`" in stderr
