"""Refuses or warns when a command changes a cluster whose address this machine has lost; see `Record.lost_address`."""

from __future__ import annotations

from valkey_bootstrap.errors import NodeFailed, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.addressing import lost_address_hint, lost_address_message
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.runtimes.base import Record

_RESTARTING_ROWS = frozenset({"restart", "upgrade"})
_STARTING_ROWS = frozenset({"create", "start", "start --node", "serve", "add-node"})


def admit_without_address(cluster: ManagedDeployment, row: str, reporter: Reporter) -> None:
    """Refuse the command of a row in `POLICY_TABLE` if it needs the lost address. Otherwise warn."""
    if _needs_address(row, cluster.record):
        require_host_address(cluster)
    reporter.warn(lost_address_message(cluster.lost_address))


def _needs_address(row: str, record: Record) -> bool:
    # 1. Containers can be neither reached nor started.
    if record.network is not None:
        return row not in ("stop", "set")
    # 2. Processes that bind the address are reachable on the loopback interface, but cannot start.
    if record.host_address:
        return row in _STARTING_ROWS | _RESTARTING_ROWS
    # 3. Processes that only announce it may start, so that their data can be saved. They fail the readiness check.
    return row in _RESTARTING_ROWS


def restore_address_hint(cluster: Deployment) -> str:
    """Return the steps that make a cluster with a `lost_address` work again."""
    hint = lost_address_hint(cluster.lost_address)
    if cluster.running_nodes.issuperset(cluster.names):
        return hint
    return f"{hint}; then start the stopped nodes: `{cluster.finishing}`"


def require_host_address(cluster: ManagedDeployment) -> None:
    """If this machine has lost the cluster's address, raise an error with the code that a failed start would have."""
    if not cluster.lost_address:
        return
    message = lost_address_message(cluster.lost_address)
    hint = restore_address_hint(cluster)
    if cluster.record.network is not None:
        raise RuntimeUnavailable(message, code="bad-publish", hint=hint)
    raise NodeFailed(message, code="server-no-address", hint=hint)
