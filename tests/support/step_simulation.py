"""Runs the steps of the formation rules directly on simulated servers, without clients and replies."""

from __future__ import annotations

from collections.abc import Iterable

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET
from valkey_bootstrap.reconcile.rules.commands import Step
from valkey_bootstrap.testing.simulation import Simulation

_SERVER = ServerInfo("valkey", (9, 1, 0), "")


def simulation_of(nodes: Iterable[PlannedNode], server: ServerInfo = _SERVER, *, created: bool = False) -> Simulation:
    """Return empty servers at these nodes' addresses. With `created`, primaries start as they do in `create`."""
    simulation = Simulation(server)
    for node in nodes:
        simulation.add(node.name, node.addresses.meet, node.addresses.bus_port)
        if created and node.primary is None:
            simulation.follow_placeholder(node.name)
    return simulation


def run_step(simulation: Simulation, step: Step) -> None:  # noqa: PLR0912 - one branch per command
    """Run a step's command. Raises `Refused` if a real server would reject it."""
    name = step.node
    match step.command:
        case "CLUSTER", "SET-CONFIG-EPOCH", epoch:
            simulation.set_epoch(name, int(epoch))
        case "CLUSTER", "ADDSLOTSRANGE", *bounds:
            simulation.add_slots(name, list(zip(map(int, bounds[::2]), map(int, bounds[1::2]), strict=True)))
        case "CLUSTER", "SETSLOT", slot, "NODE", _:
            simulation.running_node(name).slots |= 1 << int(slot)
            simulation.note_change()
        case "CLUSTER", "DELSLOTS", slot:
            simulation.drop_slot(name, int(slot))
        case "CLUSTER", "MEET", host, port, *bus:
            bus_port = int(bus[0]) if bus else int(port) + BUS_OFFSET
            simulation.meet(name, Address(host, int(port)), bus_port)
        case "CLUSTER", "REPLICATE", node_id:
            simulation.replicate(name, node_id)
        case "CLUSTER", "FAILOVER", "TAKEOVER":
            simulation.fail_over(name)
        case "CLUSTER", "FAILOVER", *force:
            simulation.take_over(name, forced=bool(force))
        case "CLUSTER", "RESET", "HARD":
            simulation.reset(name)
        case "CLUSTER", "BUMPEPOCH":
            simulation.raise_epoch(simulation.running_node(name))
        case "CLUSTER", "FORGET", node_id:
            simulation.forget(name, node_id)
        case "FUNCTION", "FLUSH":
            simulation.write(name)
        case "WAIT", *_:
            simulation.wait(name)
        case "CONFIG", "SET", "cluster-require-full-coverage", value:
            simulation.running_node(name).allows_gaps = value == "no"
        case _:
            assert step.command[0] in ("MULTI", "EXEC", "ACL"), step
