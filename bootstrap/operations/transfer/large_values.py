"""Prevents failovers while servers are blocked by a large value."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.transfer.source_summary import SourceData
from valkey_bootstrap.reconcile.config_overrides import ConfigOverride, apply_override, external_override
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.ping_interval import MIGRATION_NODE_TIMEOUT
from valkey_bootstrap.reconcile.rules.temporary_settings import MARKERS, NODE_TIMEOUT
from valkey_bootstrap.reconcile.rules.views import responding_servers

LARGE_BYTES = 1 << 18
"""The size at which a value may block a server for a tenth of a second. A set of small numbers is slowest."""

_LONG_TIMEOUT_SETTINGS = {NODE_TIMEOUT: str(MIGRATION_NODE_TIMEOUT), **MARKERS}


def has_large_values(data: SourceData) -> bool:
    sizes = [summary.largest for summary in data.snapshots.values()]
    sizes += [commands.summary.largest_command for commands in data.scripts]
    return max(sizes, default=0) >= LARGE_BYTES


@asynccontextmanager
async def without_failovers(cluster: Deployment, clients: Clients, reporter: Reporter) -> AsyncIterator[None]:
    """Raise the node timeout within the block. A server does not respond to other nodes while it loads a value."""
    responding = clients.only(responding_servers(await clients.poll()))
    override = ConfigOverride(_LONG_TIMEOUT_SETTINGS)
    if cluster.runtime is None:
        # This command moves no slot, and only restores the settings. A repeated `load` would repeat commands.
        command = f"valkey-bootstrap rebalance --threshold 100 -c {cluster.name}"
        override = await external_override(responding, reporter, command, lambda _: _LONG_TIMEOUT_SETTINGS)
    async with apply_override(override, responding, reporter):
        yield
