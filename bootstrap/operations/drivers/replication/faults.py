"""Checks that a replica can replace a primary that gets an injected fault, promotes it, and waits for the failover."""

from __future__ import annotations

from functools import partial

from valkey_bootstrap.errors import Conflict, NotConverged
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.failover import force_failover
from valkey_bootstrap.operations.drivers.replication.primary_file import load_primaries, store_primary
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.state.fault_kinds import FaultTargets
from valkey_bootstrap.planning.modes import majority
from valkey_bootstrap.reconcile.rules.replication_health import check_replication_converged, current_primary
from valkey_bootstrap.reconcile.rules.replication_views import sentinel_views, server_views
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import Views
from valkey_bootstrap.text import plural


def require_successor(targets: FaultTargets, planned_sentinels: int, *, by_election: bool = True) -> None:
    """Raise `Conflict` unless the primary among the fault's targets has a replica that can be promoted."""
    hint = "to run temporarily without a primary, add --no-wait"
    survivors = {name: view for name, view in targets.all_views.items() if name not in targets.names}
    if not _candidates(targets, monitored=bool(planned_sentinels)):
        raise Conflict(f"{targets.primaries[0]} has no replica that could take over", code="no-successor", hint=hint)
    if not (planned_sentinels and by_election):
        return
    voters = sentinel_views(survivors)
    needed = max(majority(planned_sentinels), *(view.quorum for view in voters.values()), 1)
    if len(voters) < needed:
        votes = f"an election needs votes from {plural(needed, 'Sentinel')}, but {len(voters)} would be left"
        hint = f"to skip the election, add --promote; or {hint}"
        raise Conflict(f"no replica can take over: {votes}", code="no-successor", hint=hint)


def _candidates(targets: FaultTargets, *, monitored: bool) -> list[str]:
    """Return the replicas that may be promoted. `replica-priority 0` excludes one only if there are Sentinels."""
    return [
        name
        for name, view in server_views(targets.all_views).items()
        if name not in targets.names and view.link == "up" and (view.priority or not monitored)
    ]


async def promote_successor(ctx: ManagedContext, targets: FaultTargets, on_progress: ProgressCallback) -> None:
    """Promote the most current replica of the lost primary, unless there is a new primary already."""
    ctx = await ctx.refreshed()
    await ctx.load_plan()
    views = await ctx.all_clients.only(targets.survivors).poll_with_retries()
    servers = server_views(views)
    replicas = [name for name in _candidates(targets, monitored=bool(ctx.deployment.sentinels)) if name in servers]
    if replicas and all(servers[name].follows for name in replicas):
        await force_failover(ctx, freshest_replica(replicas, servers), views, on_progress)


async def await_failover(ctx: ManagedContext, targets: FaultTargets, on_progress: ProgressCallback) -> dict[str, str]:
    """Wait until the Sentinels have replaced a lost primary. Without Sentinels, promote the best replica."""
    if not targets.primaries:
        return {}
    ctx = await ctx.refreshed()
    cluster = ctx.deployment
    await ctx.load_plan()
    if not cluster.sentinels:
        await promote_successor(ctx, targets, on_progress)
    try:
        views = await ctx.wait_until(
            targets.survivors, partial(_describe_pending_failover, targets.primaries[0]), on_progress
        )
    except NotConverged as error:
        error.cli_hint = f"undo it: {cluster.command('heal')}; or allow more time with --timeout"
        raise
    if cluster.sentinels:
        # Otherwise the new primary would be recorded only in the Sentinels' files.
        await store_primary((await load_primaries(cluster)).current, cluster, server_views(views))
    successor = current_primary(views)
    assert successor is not None, "that was waited for"
    return dict.fromkeys(targets.primaries, successor)


def _describe_pending_failover(lost: str, views: Views) -> str:
    if current_primary(views) is None:
        return f"no replica has taken over from {lost} yet"
    # The next fault may follow immediately, so the Sentinels have to be ready for it.
    issues = check_replication_converged(views).issues
    return f"{issues[0].node} {issues[0].text}" if issues else ""
