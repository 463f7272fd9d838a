"""Runs the readiness checks that need more than a poll: test writes, container connectivity, and modules."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import aclosing

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed, log_hint
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import SlotRange, covering_key
from valkey_bootstrap.reconcile.connections.all_nodes import MAX_ATTEMPTS, Clients
from valkey_bootstrap.reconcile.connections.base import Connect, Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.convergence import announced_address
from valkey_bootstrap.reconcile.rules.views import TIMEOUT_CODES, NodeView
from valkey_bootstrap.text import listing, plural

READINESS_KEY = "valkey-bootstrap:proof"

PROBE_MILLISECONDS = 1000
"""Timeout for a node to connect to another node."""


async def check_modules(plan: Plan, clients: Clients) -> None:
    """Check that every node has loaded its planned modules. Nodes without planned modules are skipped."""
    wanted = {node.name: [path for path, *_ in node.modules] for node in plan.nodes if node.modules}
    replies = await clients.run_checked({name: [("MODULE", "LIST")] for name in wanted})
    missing = {name: sorted(set(wanted[name]) - module_paths(reply)) for name, (reply,) in replies.items()}
    failed = {name: f"has not loaded the module {listing(paths)}" for name, paths in missing.items() if paths}
    if failed:
        node, reason = next(iter(failed.items()))
        raise NodeFailed(
            f"{node} {reason}" if len(failed) == 1 else f"{len(failed)} nodes have not loaded all modules",
            code="module-missing",
            nodes=failed,
            hint=f"restart the servers to reload the modules: `valkey-bootstrap restart {plan.name}`",
        )


def module_paths(reply: Reply) -> set[str]:
    """Return the paths in a reply to `MODULE LIST`, which has a list of names and values for each module."""
    if not isinstance(reply, list):
        return set()
    return {str(module[module.index("path") + 1]) for module in reply if "path" in module}


async def verify_writes(
    layout: Layout, nodes: Mapping[str, NodeView], clients: Clients, connect: Connect, reporter: Reporter
) -> None:
    """Write, read and delete a key on every primary, at the address that the `nodes` announce for it to clients.

    Without `nodes`, the addresses of the `clients` are used.
    """
    commands = {shard.primary: write_check_commands(shard.slots) for shard in layout.shards if shard.slots}

    async def write_to(name: str) -> None:
        # A node learns its own address from other nodes, so a single-node cluster has no announced address.
        announced = announced_address(name, nodes) or clients.addresses[name]
        try:
            await _verify_write(commands[name], announced, connect)
        except Unreachable as error:
            if announced == clients.addresses[name]:
                raise
            # The announced address may be meant for clients on other machines. The write itself must still succeed.
            reporter.warn(f"{name} announces {announced} to clients, but from this machine that address {error.reason}")
            await _verify_write(commands[name], clients.addresses[name], connect)

    _, errors = await run_per_node(commands, write_to)
    if errors:
        raise NodeFailed(
            f"a test write failed on {len(errors)} of {plural(len(commands), 'primary', 'primaries')}",
            code="proof-failed",
            nodes={name: error.message for name, error in errors.items()},
            hint=log_hint(next(iter(errors))),
        )


async def verify_container_network(plan: Plan, layout: Layout, clients: Clients) -> None:
    """Check that the announced address of every node is reachable from inside the container network.

    `verify_writes` tests the announced addresses from this machine only. Inside the network a server has to make the
    connection, since the image may contain no other binary that can. MIGRATE makes it connect (`migrateGetSocket`). The
    target rejects the key with a redirection, which shows that it was reached. The key stays on the source.
    """
    failed: dict[str, str] = {}
    # One probe at a time: a server blocks while it waits for another, so two servers that probe each other would
    # deadlock.
    for source, targets in plan_network_probes(plan, layout).items():
        shard = layout.shard_of(source)
        assert shard is not None
        key = covering_key(*shard.slots[0], READINESS_KEY)
        for target, address in targets:
            written, reply, _ = await clients.run(source, *network_probe_commands(key, address))
            if isinstance(written, ServerError):
                raise NodeFailed(f"{source} rejected SET: {written}", code="proof-failed", nodes={source: str(written)})
            if not (isinstance(reply, ServerError) and "Target instance replied" in reply.text):
                failed[target] = f"cannot be reached at {address} from {source}: {reply}"
    if failed:
        raise NodeFailed(
            f"other containers cannot reach {plural(len(failed), 'node')} at the announced address",
            code="proof-failed",
            nodes=failed,
            hint="check this machine's firewall, and that the announced hostname also resolves to it in containers",
        )


def plan_network_probes(plan: Plan, layout: Layout) -> dict[str, list[tuple[str, Address]]]:
    """Return which primary probes which nodes.

    Each node is probed once, by another node. Nodes that clients inside the network cannot use are skipped.
    """
    sources = [shard.primary for shard in layout.shards if shard.slots]
    probes: dict[str, list[tuple[str, Address]]] = {source: [] for source in sources}
    for index, node in enumerate(plan.nodes):
        others = [source for source in sources if source != node.name]
        if others and node.addresses.network is not None and node.addresses.announced is not None:
            probes[others[index % len(others)]].append((node.name, node.addresses.announced))
    return {source: targets for source, targets in probes.items() if targets}


def network_probe_commands(key: str, address: Address) -> tuple[Command, ...]:
    """Return the commands that make a server connect to an address. MIGRATE needs a key to send."""
    migrate = ("MIGRATE", address.host, str(address.port), key, "0", str(PROBE_MILLISECONDS), "COPY")
    return (("SET", key, "1"), migrate, ("DEL", key))


def write_check_commands(slots: Sequence[SlotRange]) -> tuple[Command, ...]:
    key = covering_key(*slots[0], READINESS_KEY)
    return (("SET", key, "1"), ("GET", key), ("DEL", key))


async def run_with_retries(commands: Sequence[Command], address: Address, connect: Connect) -> Sequence[Reply]:
    """Run commands on the node at an address, with up to `MAX_ATTEMPTS` attempts if it times out."""
    for _ in range(MAX_ATTEMPTS - 1):
        try:
            return await _run_once(commands, address, connect)
        except Unreachable as error:
            if error.code not in TIMEOUT_CODES:
                raise
    return await _run_once(commands, address, connect)


async def _run_once(commands: Sequence[Command], address: Address, connect: Connect) -> Sequence[Reply]:
    async with aclosing(await connect(address)) as client:
        return await client.run(*commands)


async def _verify_write(commands: Sequence[Command], address: Address, connect: Connect) -> None:
    replies = await run_with_retries(commands, address, connect)
    for command, reply in zip(commands, replies, strict=True):
        if isinstance(reply, ServerError):
            raise NodeFailed(f"{address} rejected {command[0]}: {reply.text}", code="proof-failed")
    _written, value, _deleted = replies
    if value != "1":
        raise NodeFailed(f"{address} returned {value!r} for a key that was just written", code="proof-failed")
