"""Checks that a replica can replace a primary that gets an injected fault, and waits for the failover."""

from __future__ import annotations

from functools import partial

from valkey_bootstrap.errors import Conflict, NotConverged
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.replication.failover import take_over
from valkey_bootstrap.operations.drivers.replication.primary_file import recall, remember
from valkey_bootstrap.operations.observe.polling import ProgressCallback
from valkey_bootstrap.operations.state.fault_kinds import FaultTargets
from valkey_bootstrap.planning.modes import majority
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.replication_health import agree_replicated, present_primary
from valkey_bootstrap.reconcile.rules.replication_views import sentinels_of, servers_of
from valkey_bootstrap.reconcile.rules.topology import best_copy
from valkey_bootstrap.reconcile.rules.views import Views


def require_successor(victims: FaultTargets, planned_sentinels: int) -> None:
    """Raise `Conflict` unless the primary among the fault's targets has a replica that can be promoted."""
    hint = "to have no primary for a while, add --no-wait"
    survivors = {name: view for name, view in victims.all_views.items() if name not in victims.names}
    replicas = [view for view in servers_of(survivors).values() if view.link == "up"]
    if planned_sentinels:
        replicas = [view for view in replicas if view.priority]
    if not replicas:
        raise Conflict(f"{victims.primaries[0]} has no replica that could take over", code="no-successor", hint=hint)
    if not planned_sentinels:
        return
    voters = sentinels_of(survivors)
    needed = max(majority(planned_sentinels), *(view.quorum for view in voters.values()), 1)
    if len(voters) < needed:
        votes = f"that needs the votes of {plural(needed, 'Sentinel')}, and {len(voters)} would be left"
        raise Conflict(f"no replica can take over: {votes}", code="no-successor", hint=hint)


async def await_failover(ctx: ManagedContext, victims: FaultTargets, tell: ProgressCallback) -> dict[str, str]:
    """Wait until the Sentinels have replaced a lost primary. Without Sentinels, promote the best replica."""
    if not victims.primaries:
        return {}
    survivors = [name for name in victims.all_views if name not in victims.names]
    ctx = await ctx.refreshed()
    cluster = ctx.deployment
    await ctx.load_plan()
    if not cluster.sentinels:
        replicas = servers_of(await ctx.all_clients.only(survivors).poll_patiently())
        if replicas:
            await take_over(ctx, best_copy(replicas, replicas), replicas, tell)
    try:
        views = await ctx.wait_until(survivors, partial(_missing_takeover, victims.primaries[0]), tell)
    except NotConverged as error:
        error.hint = f"undo it: {cluster.command('heal')}; or allow more time with --timeout"
        raise
    if cluster.sentinels:
        # Otherwise the new primary would be recorded only in the Sentinels' files.
        await remember((await recall(cluster)).lead, cluster, servers_of(views))
    successor = present_primary(views)
    assert successor is not None, "that was waited for"
    return dict.fromkeys(victims.primaries, successor)


def _missing_takeover(lost: str, views: Views) -> str:
    if present_primary(views) is None:
        return f"no replica has taken over from {lost} yet"
    # The next fault may follow immediately, so the Sentinels have to be ready for it.
    doubts = agree_replicated(views).doubts
    return f"{doubts[0].node} {doubts[0].text}" if doubts else ""
