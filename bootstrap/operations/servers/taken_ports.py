"""Keeps replicas and Sentinels from being started towards a port that another process holds.

A replica would replace its keys with those of the other server. A Sentinel would turn that server into a replica, which
deletes its keys.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.errors import PortTaken
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.ports import taken_error
from valkey_bootstrap.planning.sentinel_file import peer_address
from valkey_bootstrap.runtimes.base import Runtime


async def find_taken_ports(plan: Plan, runtime: Runtime, stopped: Collection[str]) -> dict[int, str]:
    """Return the ports at which other nodes would reach another process instead of these nodes, with their holders."""
    nodes = {node.port: node.name for node in plan.nodes if node.name in stopped and _uses_host_port(plan, node)}
    if not nodes:
        return {}
    holders = await runtime.port_holders(nodes)
    if not holders:
        return {}
    # A node may run in another PID namespace, or a killed command may have started it a moment ago.
    running = await runtime.are_running(plan.name, [nodes[port] for port in holders])
    return {port: holder for port, holder in holders.items() if not running[nodes[port]]}


def _uses_host_port(plan: Plan, node: PlannedNode) -> bool:
    """Return whether the other nodes connect to this one at a port of the host, not at a container's own address."""
    return node.container is None or peer_address(plan, node).host != node.container.address


def taken_ports_error(taken: Mapping[int, str], connecting: str) -> PortTaken:
    """Return the error for nodes that are not started. `connecting` names them: ``the Sentinels``, ``a replica``."""
    return PortTaken(f"{taken_error(taken).message}; {connecting} would connect there", ports=taken)
