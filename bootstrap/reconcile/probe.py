"""Checks the health of nodes: polls them, and finds refused writes and keys without an owner. Nothing is changed."""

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
"""The least time that a primary has for answering a write."""

ROUND_TRIPS = 10
"""How many times as long as a poll a write may take. On an overloaded machine, that is more than `PROBE_SECONDS`."""


class HealthCheck(NamedTuple):
    """What the nodes reported in one health check. `HealthChecker.judge` decides whether that is healthy."""

    views: Views
    refusals: Mapping[str, str]  # see `refused_writes`
    probed: bool = True  # whether writes were tested
    read_only: bool = False  # whether the user may not write at all, so that the probe showed nothing


async def check_health(
    clients: Clients, watcher: str = "", *, probe_if: Callable[[Views], bool] | None = None
) -> HealthCheck:
    """Poll all nodes, and test whether the primaries take writes. `probe_if` can skip that test for some views."""
    views = await clients.poll()
    if probe_if is not None and not probe_if(views):
        return HealthCheck(views, {}, probed=False)
    refused = await refused_writes(clients, views)
    if only_reads(refused, views, watcher):
        return HealthCheck(views, {}, read_only=True)
    return HealthCheck(views, refused)


async def refused_writes(clients: Clients, views: Views, watcher: str = "") -> dict[str, str]:
    """Return the primaries that refuse writes, each with the reason in the server's own words.

    A server may refuse writes of the user of these connections, and accept those of other users. `watcher` names that
    user if it is no fault that it may not write; see `only_reads`.
    """
    probes = write_probes(views)
    seconds = max(PROBE_SECONDS, ROUND_TRIPS * clients.round_trip)

    async def probe(name: str) -> str:
        # The connection is closed when the time is up. The next command opens another one, and does not wait.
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
