"""Checks that primaries accept writes, without writing a key."""

from __future__ import annotations

from collections.abc import Mapping

import anyio

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.reconcile.connections.all_nodes import MAX_ATTEMPTS
from valkey_bootstrap.reconcile.probe import probe_writes
from valkey_bootstrap.reconcile.rules.views import Views

_COUNT_REPLICAS_SECONDS = 1
"""How long a primary may need after its start to count its replicas (`min-replicas-to-write`)."""


async def check_writes(ctx: OperationContext[D], views: Views) -> None:
    """Raise `NodeFailed` if primaries refuse writes. Nothing is written, so this also suits a cluster in use."""
    exempt_user = "" if ctx.deployment.runtime else ctx.deployment.monitor_user
    attempt = 1
    while True:
        refused = await probe_writes(ctx.clients, views, exempt_user)
        if not refused:
            return
        if attempt == MAX_ATTEMPTS:
            raise _writes_refused_error(ctx, refused)
        await anyio.sleep(_COUNT_REPLICAS_SECONDS)
        attempt += 1


def _writes_refused_error(ctx: OperationContext[D], refused: Mapping[str, str]) -> NodeFailed:
    node, reason = next(iter(refused.items()))
    return NodeFailed(
        f"all servers are running, but {node} rejects writes: {reason}",
        code="proof-failed",
        nodes={name: f"rejects writes: {reply}" for name, reply in refused.items()},
        hint=f"see how to repair it: {ctx.deployment.command('doctor')}",
    )
