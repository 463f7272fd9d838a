"""Fake servers simulate releases that cannot be installed, based on what is known about them."""

import pytest

from valkey_bootstrap.planning.server_versions import BUS_PROTECTION, is_bus_compatible, probe_optional_settings
from valkey_bootstrap.planning.site import ServerInfo


def server(name):
    return ServerInfo.named(name, "/bin/server")


@pytest.mark.parametrize(("name", "value"), [("redis 8.12.0", "no"), ("redis 8.8.0", None), ("valkey 9.2.0", None)])
def test_the_bus_is_opened_where_a_server_demands_that(in_memory, name, value):
    command = in_memory(server(name))
    command.ok("--nodes", 2)
    assert {each.settings.get(BUS_PROTECTION) for each in command.servers} == {value}


def test_a_patch_release_that_knows_the_setting_gets_it():
    assert BUS_PROTECTION in probe_optional_settings(server("redis 8.4.7"), lambda _: True)
    assert BUS_PROTECTION not in probe_optional_settings(server("redis 8.4.0"), lambda _: False)


def test_releases_that_were_tested_are_not_run_for_their_settings():
    assert probe_optional_settings(server("valkey 9.1.3"), pytest.fail)


def test_valkey_9_2_is_not_downgraded_to_9_1(in_memory):
    command = in_memory(server("valkey 9.2.0"))
    command.ok("--nodes", 2)
    command.fill()
    command.servers.server = server("valkey 9.1.0")
    assert "valkey 9.1.0 cannot read the data of valkey 9.2.0" in command.fails(4, "upgrade", "--server", "/bin/server")
    assert "that requires Valkey 9.2 or newer" in command.fails(4, "restart")
    assert not any(each.restarts for each in command.servers)


@pytest.mark.parametrize(
    ("one", "other", "allowed"),
    [
        ("valkey 8.0.0", "redis 8.0.0", False),
        ("valkey 9.2.0", "redis 8.12.0", False),
        ("valkey 7.2.8", "redis 8.0.0", True),
        ("valkey 9.1.0", "redis 7.4.0", True),
    ],
)
def test_which_servers_may_share_a_bus(one, other, allowed):
    assert is_bus_compatible(server(one), server(other)) == is_bus_compatible(server(other), server(one)) == allowed


def test_another_cluster_protocol_is_refused_with_the_reason(command):
    assert "forms clusters by gossip" in command.fails(2, "--set", "cluster-protocol=raft")
