"""Explains why servers did not respond after their start: they cannot be reached, or they need more time."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap import platforms
from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.rules.exit_causes import has_finished_starting, last_log_lines
from valkey_bootstrap.errors import NotConverged
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.observe.liveness import EXCERPT_LINES
from valkey_bootstrap.planning.plan import PlannedNode
from valkey_bootstrap.reconcile.connections.all_nodes import node_error_message
from valkey_bootstrap.text import listing, plural


async def start_timeout_error(ctx: ManagedContext, unresponsive: Sequence[str]) -> NotConverged:
    plan = ctx.plan
    runtime = ctx.deployment.runtime
    # The logs are read first: a server that is ready by then must reply to the ping.
    logs = {name: await runtime.logs(plan.name, name) for name in unresponsive}
    running = {name for record in await runtime.inventory(plan.name) for name in record.running - record.paused}
    _, errors = await run_per_node(running & logs.keys(), lambda name: ctx.all_clients.run(name, ("PING",)))
    failed = [node for node in plan.nodes if node.name in errors]
    blocked = [node for node in failed if _is_blocked(node, errors[node.name].code, logs[node.name])]

    details = {name: "\n".join(last_log_lines(log, EXCERPT_LINES)) or "does not respond" for name, log in logs.items()}
    details |= {node.name: node_error_message(node.name, errors[node.name]) for node in blocked}
    if blocked:
        verb = "is" if len(blocked) == 1 else "are"
        names = listing([node.name for node in blocked], 3)
        addresses = listing([str(node.addresses.control) for node in blocked], 3)
        message = f"{names} {verb} running, but cannot be reached at {addresses}"
        remedy = "allow connections to the servers' ports"
        if plan.network is not None:
            remedy = platforms.or_local_processes(f"allow connections to the subnet {plan.network.subnet}")
        hint = f"a firewall or a VPN may be in the way: {remedy}"
    else:
        message = f"{plural(len(unresponsive), 'server')} did not respond within {ctx.deadline.seconds:g} s"
        hint = "allow more time with --timeout"
    return NotConverged(message, code="no-answer", nodes=details, hint=hint)


def _is_blocked(node: PlannedNode, error_code: str, log: str) -> bool:
    """Return whether the network is to blame for a failed ping to a running server."""
    if error_code == "no-connection":
        return True  # a port without a listener would refuse the connection
    if error_code == "no-answer":
        # Docker's proxy accepts connections to a published port, even if it cannot reach the container.
        return node.container is not None and has_finished_starting(log)
    return error_code == "unreachable" and has_finished_starting(log)
