"""Checks that primaries accept writes, without writing a key."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

import anyio

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.context import D, OperationContext
from valkey_bootstrap.reconcile.clients import TRIES
from valkey_bootstrap.reconcile.probe import refused_writes
from valkey_bootstrap.reconcile.rules.views import Views

_COUNT_REPLICAS_SECONDS = 1
"""How long a primary may need after its start to count its replicas (`min-replicas-to-write`)."""


async def check_writes(ctx: OperationContext[D], views: Views) -> None:
    """Raise `NodeFailed` if primaries refuse writes. Nothing is written, so this also suits a cluster in use."""
    watcher = ""
    if ctx.deployment.runtime is None:
        watcher = ctx.deployment.access.credentials.username or ""
    tries = 1
    while True:
        refused = await refused_writes(ctx.clients, views, watcher)
        if not refused:
            return
        if tries == TRIES:
            raise _writes_refused(ctx, refused)
        await anyio.sleep(_COUNT_REPLICAS_SECONDS)
        tries += 1


def _writes_refused(ctx: OperationContext[D], refused: Mapping[str, str]) -> NodeFailed:
    node, reason = next(iter(refused.items()))
    doctor = ["valkey-bootstrap", "doctor", ctx.reporter.cluster]
    if ctx.deployment.runtime is None:
        doctor += ctx.deployment.access.credentials.flags
    return NodeFailed(
        f"all servers run, but {node} refuses writes: {reason}",
        code="proof-failed",
        nodes={name: f"refuses writes: {text}" for name, text in refused.items()},
        hint=f"see how to repair it: `{shlex.join(doctor)}`",
    )
