"""Stops servers, and deletes those of single nodes."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.runtimes.base import Runtime


async def stop_servers(runtime: Runtime, cluster: str, running: Sequence[str]) -> tuple[str, ...]:
    """Stop running servers side by side, and return their names."""
    _, errors = await run_per_node(running, lambda node: runtime.control(cluster, node, "stop"))
    if errors:
        raise NodeFailed(
            f"{listing(list(errors))} did not stop",
            code="does-not-end",
            nodes={name: error.message for name, error in errors.items()},
            hint=f"see what keeps it busy: `valkey-bootstrap logs {next(iter(errors))}`",
        )
    return tuple(running)


async def delete_nodes(runtime: Runtime, cluster: str, nodes: Sequence[str]) -> None:
    """Delete the servers of some nodes with their data."""
    if not nodes:
        return
    left = await runtime.remove(cluster, nodes)
    if left:
        raise NodeFailed(
            f"{listing(left)} could not be removed",
            code="not-removed",
            hint="run the same command again; if that does not help, remove them by hand",
        )
