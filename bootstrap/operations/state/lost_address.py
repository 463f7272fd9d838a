"""Refuses or warns when a command changes a cluster whose address this machine has lost; see `Record.lost_address`."""

from __future__ import annotations

from valkey_bootstrap.errors import NodeFailed, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.state.policy_table import NODE_STARTS, Starts
from valkey_bootstrap.planning.addressing import lost_address_hint, lost_address_message, lost_bind_address_warning
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment


def admit_without_address(cluster: ManagedDeployment, row: str, reporter: Reporter) -> None:
    """Refuse the command of a row in `POLICY_TABLE` if it needs the lost address. Otherwise warn."""
    if _needs_address(row, cluster):
        require_host_address(cluster)
    warning = lost_address_message(cluster.lost_address)
    if cluster.record.host_address:
        warning += ": a node that stops cannot start again"
    reporter.warn(describe_lost_bind_address(cluster) or warning)


def _needs_address(row: str, cluster: ManagedDeployment) -> bool:
    record = cluster.record
    # 1. Containers can be neither reached nor started.
    if record.network is not None:
        return row not in ("stop", "set")
    # 2. Processes that bind the address cannot start. Those that only announce it may, so that their data can be saved.
    starts = NODE_STARTS.get(row)
    if starts is Starts.STOPPED_NODES:
        return bool(record.host_address) and record.has_stopped_nodes
    # 3. No running node is restarted.
    if starts is Starts.RUNNING_SENTINELS:
        return not record.running.isdisjoint(cluster.sentinels)
    return starts is Starts.RUNNING_NODES


def describe_lost_bind_address(cluster: Deployment) -> str:
    """Return the warning for a cluster that works without its `lost_address`, otherwise ""."""
    if not cluster.lost_address or cluster.needs_lost_address:
        return ""
    return f"{lost_bind_address_warning(cluster.lost_address)}; {lost_address_hint(cluster.lost_address)}"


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
