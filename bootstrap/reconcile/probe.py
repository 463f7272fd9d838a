"""Checks the health of nodes without modifying them: polls them, probes writes, and finds keys in unowned slots."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.planning.slots import expand, gaps
from valkey_bootstrap.reconcile.clients import Clients, error_text
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.views import LATE, Views, responding_servers
from valkey_bootstrap.reconcile.rules.writes import NO_ANSWER, only_reads, refusals, write_probes

PROBE_SECONDS = 1.0
"""The minimum timeout for a write probe."""

ROUND_TRIPS = 10
"""The write probe timeout as a multiple of the poll round trip. On an overloaded host it exceeds `PROBE_SECONDS`."""


class HealthCheck(NamedTuple):
    """What the nodes reported in one health check; the input to `HealthChecker.evaluate_health`."""

    views: Views
    refusals: Mapping[str, str]  # see `probe_writes`
    probed: bool = True  # whether writes were tested
    read_only: bool = False  # whether the user has no write permission, which makes the probe inconclusive


async def check_health(
    clients: Clients, watcher: str = "", *, probe_if: Callable[[Views], bool] | None = None
) -> HealthCheck:
    """Poll all nodes, and probe whether the primaries accept writes. `probe_if` can skip the probe for some views."""
    views = await clients.poll()
    if probe_if is not None and not probe_if(views):
        return HealthCheck(views, {}, probed=False)
    refused = await refused_writes(clients, views)
    if only_reads(refused, views, watcher):
        return HealthCheck(views, {}, read_only=True)
    return HealthCheck(views, refused)


async def refused_writes(clients: Clients, views: Views, watcher: str = "") -> dict[str, str]:
    """Return the primaries that reject writes, each with the server's error message.

    A server may reject writes from the user of these connections but accept them from others. Pass that user as
    `monitor_user` if it is allowed to be read-only; see `is_read_only_user`.
    """
    probes = write_probes(views)
    seconds = max(PROBE_SECONDS, ROUND_TRIPS * clients.round_trip)

    async def probe(name: str) -> str:
        # A timeout closes the connection. The next command opens a new one, so it is not blocked.
        with anyio.move_on_after(seconds):
            [reply] = await clients.run(name, probes[name])
            return reply.text if isinstance(reply, ServerError) else ""
        return NO_ANSWER

    replies, errors = await run_per_node(probes, probe)
    lost = {name: NO_ANSWER if error.code in LATE else error_text(name, error) for name, error in errors.items()}
    found = refusals({name: text for name, text in {**replies, **lost}.items() if text})
    if only_reads(found, views, watcher):
        return {}
    return found


async def read_holders(clients: Clients, views: Views) -> dict[int, str]:
    """Return the primaries that have keys in slots that no node claims: slot -> node name."""
    nodes = responding_servers(views)
    free = sorted(expand(gaps(pair for view in nodes.values() for pair in view.myself.slots)))
    asked = [name for name, view in nodes.items() if free and view.keys and view.myself.role == "primary"]

    async def filled_slots(name: str) -> list[int]:
        replies = await clients.run(name, *(("CLUSTER", "COUNTKEYSINSLOT", str(slot)) for slot in free))
        return [slot for slot, reply in zip(free, replies, strict=True) if isinstance(reply, int) and reply]

    results, _ = await run_per_node(asked, filled_slots)
    return {slot: name for name, slots in results.items() for slot in slots}
