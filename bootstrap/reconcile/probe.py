"""Checks the health of nodes without modifying them: polls them, probes writes, and finds keys in unowned slots."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.planning.slots import expand
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, node_error_message
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.rules.topology import unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import TIMEOUT_CODES, Views, responding_servers
from valkey_bootstrap.reconcile.rules.writes import PROBE_TIMED_OUT, filter_refusals, is_read_only_user, write_probes

PROBE_SECONDS = 1.0
"""The minimum timeout for a write probe."""

PROBE_ROUND_TRIPS = 10
"""The write probe timeout as a multiple of the poll round trip. On an overloaded host it exceeds `PROBE_SECONDS`."""


class HealthCheck(NamedTuple):
    """What the nodes reported in one health check; the input to `HealthChecker.evaluate_health`."""

    views: Views
    refusals: Mapping[str, str]  # see `probe_writes`
    probed: bool = True  # whether writes were tested
    read_only: bool = False  # whether the user has no write permission, which makes the probe inconclusive


async def check_health(
    clients: Clients, monitor_user: str = "", *, probe_if: Callable[[Views], bool] | None = None
) -> HealthCheck:
    """Poll all nodes, and probe whether the primaries accept writes. `probe_if` can skip the probe for some views."""
    views = await clients.poll()
    if probe_if is not None and not probe_if(views):
        return HealthCheck(views, {}, probed=False)
    refused = await probe_writes(clients, views)
    if is_read_only_user(refused, views, monitor_user):
        return HealthCheck(views, {}, read_only=True)
    return HealthCheck(views, refused)


async def probe_writes(clients: Clients, views: Views, monitor_user: str = "") -> dict[str, str]:
    """Return the primaries that reject writes, each with the server's error message.

    A server may reject writes from the user of these connections but accept them from others. Pass that user as
    `monitor_user` if it is allowed to be read-only; see `is_read_only_user`.
    """
    probes = write_probes(views)
    seconds = max(PROBE_SECONDS, PROBE_ROUND_TRIPS * clients.round_trip)

    async def probe(name: str) -> str:
        # A timeout closes the connection. The next command opens a new one, so it is not blocked.
        with anyio.move_on_after(seconds):
            [reply] = await clients.run(name, probes[name])
            return reply.text if isinstance(reply, ServerError) else ""
        return PROBE_TIMED_OUT

    replies, errors = await run_per_node(probes, probe)
    unreachable = {
        name: PROBE_TIMED_OUT if error.code in TIMEOUT_CODES else node_error_message(name, error)
        for name, error in errors.items()
    }
    refused = filter_refusals({name: reason for name, reason in {**replies, **unreachable}.items() if reason})
    if is_read_only_user(refused, views, monitor_user):
        return {}
    return refused


async def find_key_holders(clients: Clients, views: Views) -> dict[int, str]:
    """Return the primaries that have keys in slots that no node claims: slot -> node name."""
    nodes = responding_servers(views)
    unclaimed = expand(unclaimed_slots(nodes))
    primaries = [name for name, view in nodes.items() if unclaimed and view.keys and view.role == "primary"]

    results, _ = await run_per_node(primaries, lambda name: count_keys_in_slots(name, unclaimed, clients))
    return {slot: name for name, slots in results.items() for slot in slots}


async def count_keys_in_slots(name: str, slots: Iterable[int], clients: Clients) -> dict[int, int]:
    """Return the key count of each non-empty slot among `slots`."""
    ordered = sorted(slots)
    replies = await clients.run(name, *(("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in ordered))
    return {slot: reply for slot, reply in zip(ordered, replies, strict=True) if isinstance(reply, int) and reply}
