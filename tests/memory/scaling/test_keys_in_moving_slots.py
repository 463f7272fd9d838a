"""A slot that moves key by key keeps all of its keys."""

import pytest

from valkey_bootstrap.planning.site import ServerInfo

SLOT = 3300
"""The slot of the hash tag `{b}`. The first of two primaries has it."""


@pytest.fixture
def command(in_memory):
    """Two primaries that cannot move whole ranges."""
    memory = in_memory(ServerInfo("valkey", (8, 1, 0), "fake-valkey-server"))
    memory.ok("--nodes", 2)
    return memory


def test_a_slot_with_more_keys_than_one_listing_moves_completely(command, monkeypatch):
    monkeypatch.setattr("valkey_bootstrap.reconcile.migration.key_by_key.MAX_BATCH_KEYS", 2)
    simulation, keys = command.servers.simulation, {f"{{b}}{number}": "1" for number in range(5)}
    for key, value in keys.items():
        simulation.put("valkey0", key, value)
    command.ok("reshard", "--slots", SLOT, "--to", "valkey1")
    assert (simulation.nodes["valkey0"].keys, simulation.nodes["valkey1"].data["db0"]) == ({}, keys)


def test_keys_at_a_target_that_no_longer_imports_their_slot_stay_reachable(command):
    simulation = command.servers.simulation
    source, target = simulation.nodes["valkey0"], simulation.nodes["valkey1"]
    source.open_slots[SLOT] = f"[{SLOT}->-{target.id}]"
    simulation.put(source.name, "{b}left", "1")
    simulation.put(target.name, "{b}moved", "2")
    command.ok("rebalance")
    (owner,) = [node for node in (source, target) if node.slots >> SLOT & 1]
    assert owner.data["db0"] == {"{b}left": "1", "{b}moved": "2"}


def test_keys_are_sent_again_if_the_source_has_missed_an_owner_for_a_moment(command):
    command.fill()
    command.servers["valkey0"].refuse(("MIGRATE",), "CLUSTERDOWN The cluster is down", times=2)
    command.ok("reshard", "--from", 0, "--to", 1, "--count", 500)
    assert (command.kept(), command.servers["valkey0"].refusal(("MIGRATE",))) == (True, None)
