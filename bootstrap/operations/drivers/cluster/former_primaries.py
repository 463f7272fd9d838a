"""Keeps a former primary and its successor from erasing each other's keys, in whichever order the two start."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.cluster.nodes_conf import read_claims
from valkey_bootstrap.operations.observe.polling import ignore_progress
from valkey_bootstrap.planning.settings import normalize_settings
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim, claims_from_views, replaced_primaries
from valkey_bootstrap.reconcile.rules.views import Peer, PollFailure, Views, responding_servers
from valkey_bootstrap.text import listing, short_id


async def refuse_former_primaries(ctx: ManagedContext, starting: Mapping[str, SlotClaim], views: Views) -> None:
    """Raise `Conflict` if a starting node could serve slots whose newer keys are on its stopped successor."""
    cluster = ctx.deployment
    if not any(claim.epoch for claim in starting.values()):
        return
    running = responding_servers(views)
    absent = await read_claims(cluster.runtime, cluster.name, cluster.record.with_files.difference(starting, running))
    present = [*starting.values(), *claims_from_views(running).values()]
    # A server that rejects our credentials still tells the others of the failover.
    rejecting = {name for name, view in views.items() if isinstance(view, PollFailure) and view.code == "login"}
    present += [claim for name, claim in absent.items() if name in rejecting]
    elects_stale_replicas = normalize_settings(ctx.plan.spec.settings).get("cluster-replica-validity-factor") == "0"
    for name, peer in replaced_primaries(starting, absent.values()).items():
        successor = _node_name(ctx, peer)
        becomes_replica = bool(replaced_primaries({name: starting[name]}, present))
        if not becomes_replica or (elects_stale_replicas and successor in absent):
            raise Conflict(
                f"{name} would be a primary with stale data: {successor} has replaced it, but is down",
                code="data-loss",
                hint=f"start {successor} first; or start all servers together: {cluster.command('start')}",
            )


def warn_of_former_primaries(ctx: ManagedContext, replaced: Mapping[str, Peer]) -> None:
    """Warn about former primaries that are already running, for example after `docker start`."""
    for name, peer in replaced.items():
        ctx.reporter.warn(f"{name} was replaced by {_node_name(ctx, peer)}: any writes it has accepted since are lost")


async def await_demotions(ctx: ManagedContext, running: Collection[str], successors: Collection[str]) -> None:
    """Wait until the former primaries of these stopped successors are replicas. Only then can they be promoted."""

    def describe_pending(views: Views) -> str:
        claims = claims_from_views(responding_servers(views))
        replaced = replaced_primaries(claims, claims.values())
        pending = [name for name, peer in replaced.items() if _node_name(ctx, peer) in successors]
        return f"the failover is still unknown to {listing(pending)}" if pending else ""

    await ctx.wait_until(running, describe_pending, ignore_progress)


async def refuse_successors_without_data(
    ctx: ManagedContext, running: Collection[str], lost: Mapping[str, SlotClaim]
) -> None:
    """Raise `Conflict` if a `lost` node would erase its former primary, which cannot learn of the failover."""
    claims = claims_from_views(responding_servers(await ctx.clients.only(running).poll_with_retries()))
    for name, peer in replaced_primaries(claims, lost.values()).items():
        successor = _node_name(ctx, peer)
        if successor in lost:
            remove = f"valkey-bootstrap remove-node {successor} --lose-data --fewer-replicas -c {ctx.plan.name}"
            raise Conflict(
                f"{successor} has lost its data, and would erase that of its former primary {name}",
                code="data-loss",
                hint=f"keep the keys of {name}: `{remove}`, then add a node",
            )


def _node_name(ctx: ManagedContext, peer: Peer) -> str:
    return next((node.name for node in ctx.plan.nodes if node.addresses.bus_port == peer.bus_port), short_id(peer.id))
