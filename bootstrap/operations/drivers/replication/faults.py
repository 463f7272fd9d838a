"""Checks that a replica can replace a primary that gets an injected fault, and waits for the failover."""

from __future__ import annotations

from functools import partial

from valkey_bootstrap.errors import Conflict, NotConverged
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.failover import force_failover
from valkey_bootstrap.operations.drivers.replication.primary_file import load_primaries, store_primary
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.state.fault_kinds import FaultTargets
from valkey_bootstrap.planning.modes import majority
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.replication_health import check_replication_converged, current_primary
from valkey_bootstrap.reconcile.rules.replication_views import sentinel_views, server_views
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import Views


def require_successor(targets: FaultTargets, planned_sentinels: int) -> None:
    """Raise `Conflict` unless the primary among the fault's targets has a replica that can be promoted."""
    hint = "to have no primary for a while, add --no-wait"
    survivors = {name: view for name, view in targets.all_views.items() if name not in targets.names}
    replicas = [view for view in server_views(survivors).values() if view.link == "up"]
    if planned_sentinels:
        replicas = [view for view in replicas if view.priority]
    if not replicas:
        raise Conflict(f"{targets.primaries[0]} has no replica that could take over", code="no-successor", hint=hint)
    if not planned_sentinels:
        return
    voters = sentinel_views(survivors)
    needed = max(majority(planned_sentinels), *(view.quorum for view in voters.values()), 1)
    if len(voters) < needed:
        votes = f"that needs the votes of {plural(needed, 'Sentinel')}, and {len(voters)} would be left"
        raise Conflict(f"no replica can take over: {votes}", code="no-successor", hint=hint)


async def await_failover(ctx: ManagedContext, targets: FaultTargets, on_progress: ProgressCallback) -> dict[str, str]:
    """Wait until the Sentinels have replaced a lost primary. Without Sentinels, promote the best replica."""
    if not targets.primaries:
        return {}
    survivors = [name for name in targets.all_views if name not in targets.names]
    ctx = await ctx.refreshed()
    cluster = ctx.deployment
    await ctx.load_plan()
    if not cluster.sentinels:
        replicas = server_views(await ctx.all_clients.only(survivors).poll_with_retries())
        if replicas:
            await force_failover(ctx, freshest_replica(replicas, replicas), replicas, on_progress)
    try:
        views = await ctx.wait_until(survivors, partial(_describe_pending_failover, targets.primaries[0]), on_progress)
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
    issues = check_replication_converged(views).doubts
    return f"{issues[0].node} {issues[0].text}" if issues else ""
