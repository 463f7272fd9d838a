"""The hint for users who give the port of the cluster bus."""

from __future__ import annotations

from valkey_bootstrap.operations.lookup.discover import bus_port_hint
from valkey_bootstrap.planning.addressing import Address


def test_a_bus_port_is_recognised_and_the_data_port_is_named() -> None:
    assert bus_port_hint(Address("10.0.0.1", 17000), "reset").endswith("data port: 10.0.0.1:7000")
    assert not bus_port_hint(Address("10.0.0.1", 7000), "reset")
    assert not bus_port_hint(Address("10.0.0.1", 17000), "other")
