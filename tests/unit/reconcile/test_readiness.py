"""Which nodes probe which others when a cluster is verified from inside its network."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.layout import Shard, make_layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import Engine, Host, ResolvedAddress, ServerInfo, Site
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.readiness import network_probe_commands, plan_network_probes, write_check_commands

SITE = Site(
    "docker",
    (Host("vm"),),
    ServerInfo("valkey", (9, 1, 0), "image"),
    engine=Engine("local", "28.0.0"),
    names={"me.lan": ResolvedAddress("127.0.0.1", "loopback")},
)


def plan(site: Site = SITE, **asked: Any) -> Plan:
    return build_plan(ClusterSpec(**asked), site)


@pytest.mark.parametrize("asked", [{"announce": "fixed-address"}, {"announce": "gateway"}, {"announce_host": "me.lan"}])
@examples(50)
@given(nodes=st.integers(1, 40), replicas=st.integers(0, 3))
def test_every_node_is_probed_once_and_by_another(asked: dict[str, Any], nodes: int, replicas: int) -> None:
    planned = plan(nodes=max(nodes, replicas + 1), replicas=replicas, **asked)
    probes = plan_network_probes(planned, planned.layout)
    primaries = {node.name for node in planned.primaries}
    assert probes.keys() <= primaries, "only a primary with slots has a key to send"
    probed = Counter(name for targets in probes.values() for name, _ in targets)
    # A single primary can probe its replicas, but no node probes it.
    alone = primaries if len(primaries) == 1 else set()
    assert probed == Counter({node.name for node in planned.nodes} - alone)
    announced = {node.name: node.addresses.announced for node in planned.nodes}
    for source, targets in probes.items():
        assert source not in dict(targets)
        assert all(address == announced[name] for name, address in targets)
    if len(primaries) > 1:
        # A server responds to no client while it probes, so no primary probes many more nodes than the others.
        shares = [len(probes.get(name, [])) for name in primaries]
        assert max(shares) <= 2 * len(planned.nodes) / len(primaries) + 1


def test_no_node_is_probed_if_only_clients_on_the_host_are_served() -> None:
    planned = plan(announce="client-address")
    assert plan_network_probes(planned, planned.layout) == {}


def test_processes_are_not_probed() -> None:
    spec = ClusterSpec(runtime="process")
    planned = build_plan(spec, Site.assumed(spec))
    assert plan_network_probes(planned, planned.layout) == {}


def test_roles_that_moved_decide_who_probes() -> None:
    planned = plan(nodes=4, replicas=1)
    moved = make_layout([
        Shard("valkey2", ((0, 8191),), ("valkey0",)),
        Shard("valkey1", ((8192, 16383),), ("valkey3",)),
        Shard("valkey4", ()),
    ])  # fmt: skip
    probes = plan_network_probes(planned, moved)
    assert probes.keys() == {"valkey1", "valkey2"}
    assert "valkey2" in dict(probes["valkey1"])
    assert "valkey1" in dict(probes["valkey2"])


def test_a_probe_sends_a_key_of_the_source_and_deletes_it() -> None:
    ((_, key, _),) = [each for each in write_check_commands(((5461, 5461),)) if each[0] == "SET"]
    assert key_slot(key) == 5461
    words = [each[0] for each in network_probe_commands(key, Address("valkey0", 6379))]
    assert words == ["SET", "MIGRATE", "DEL"]
    migrate = network_probe_commands(key, Address("172.28.0.2", 6379))[1]
    assert migrate[:4] == ("MIGRATE", "172.28.0.2", "6379", key)
    assert migrate[-1] == "COPY", "the key stays where it is"
