"""Server modules: which nodes load them, and what a node without one of them causes."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from tests.support.commands.in_memory import InMemoryCli
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.testing import FAKE_SERVER
from valkey_bootstrap.testing.simulation import slot_of
from valkey_bootstrap.testing.slot_moves import set_slot

JSON, SEARCH = "/usr/lib/valkey/libjson.so", "/usr/lib/valkey/libsearch.so"
BUNDLE = replace(FAKE_SERVER, modules=(JSON, SEARCH))
"""A server in an image that loads these modules by itself."""


def test_new_nodes_load_the_same_modules(in_memory: Callable[[ServerInfo], InMemoryCli]) -> None:
    command = in_memory(BUNDLE)
    command.ok("--nodes", 3, "--module", "/x.so one 'two words'", "--module", f"{SEARCH} --use-coordinator")
    command.fill()
    command.ok("add-node")
    # Servers with such modules refuse the jobs that move whole ranges, so slots move key by key.
    command.ok("reshard", "--slots", "0-99", "--to", 1)
    assert command.kept()
    assert len(list(command.servers)) == 4
    for server in command.servers:
        assert server.modules == [[JSON], [SEARCH, "--use-coordinator"], ["/x.so", "one", "two words"]]


def test_slots_stay_if_keys_in_another_database_would_be_lost(in_memory: Callable[[ServerInfo], InMemoryCli]) -> None:
    """Servers count and list only the keys of one database in a slot, and delete those of all databases."""
    command = in_memory(BUNDLE)
    command.ok("--nodes", 3)
    simulation = command.servers.simulation
    key = next(key for key in map(str, range(500)) if slot_of(key) < 100)
    simulation.put("valkey0", key, "1", database="db1")
    refused = "valkey0 has keys in db1, but only keys in db0 can move to valkey1 (other-databases)"
    assert refused in command.fails(4, "reshard", "--slots", "0-99", "--to", 1)
    command.ok("start")
    # Another tool has begun the same move.
    source, target = (simulation.nodes[name] for name in ("valkey0", "valkey1"))
    set_slot(simulation, target.name, slot_of(key), "IMPORTING", source.id)
    set_slot(simulation, source.name, slot_of(key), "MIGRATING", target.id)
    assert refused in command.fails(4, "rebalance")
    assert source.data["db1"] == {key: "1"}


def test_a_module_that_is_missing_is_named_with_its_node(command: InMemoryCli) -> None:
    command.ok("--nodes", 3, "--module", "/x.so")
    command.ok("call", "--node", 1, "MODULE", "UNLOAD", "x")
    stderr = command.fails(5, "start")
    assert "error: valkey1 has not loaded the module /x.so (module-missing)" in stderr
    assert "`valkey-bootstrap restart valkey`" in stderr.partition("hint: ")[2]
    command.ok("restart", "valkey")
    command.ok("start")


def test_nodes_without_modules_are_not_queried_for_them(command: InMemoryCli) -> None:
    command.ok("--nodes", 3)
    assert not [words for _, words in command.servers.journal if words[0] == "MODULE"]


def test_modules_are_compared_only_if_they_are_given(command: InMemoryCli) -> None:
    command.ok("--nodes", 3, "--module", "/x.so")
    command.ok("create")
    assert "`modules` is /x.so, not /y.so (spec-differs)" in command.fails(4, "create", "--module", "/y.so")
