"""Decides what has to happen before a stopped server comes back, from its `nodes.conf` and what others report now."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.slots import SlotRange, common
from valkey_bootstrap.reconcile.rules.commands import BumpEpoch
from valkey_bootstrap.reconcile.rules.topology import highest_epoch, unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer, parse_nodes


@dataclass(frozen=True, slots=True)
class SlotClaim:
    """A server's stored view of its shard: the slots, and the config epoch with which it will claim them.

    A replica claims no slots, so its epoch is 0. It stores the slots of its primary.
    """

    slots: tuple[SlotRange, ...]
    epoch: int
    primary_bus_port: int | None = None  # of a replica's primary; with TLS, the file has 0 as its data port
    peers: Mapping[str, Peer] = field(default_factory=dict, compare=False, repr=False)  # all nodes that it knows


def parse_claim(nodes_file: bytes) -> SlotClaim | None:
    """Return the claim in a `nodes.conf`, or None if the file is missing or corrupt, which the server reports."""
    lines = nodes_file.decode(errors="replace").splitlines()
    try:
        peers = parse_nodes("\n".join(line for line in lines if not line.startswith("vars ")))
    except ValueError:
        return None
    return claim_from_peers(peers)


def claim_from_peers(peers: Mapping[str, Peer]) -> SlotClaim | None:
    """Return the claim of the node that knows these peers."""
    for own in peers.values():
        if "myself" in own.flags:
            primary = peers.get(own.primary or own.id)
            slots = primary.slots if primary else ()
            epoch = own.epoch if own.role == "primary" else 0
            primary_bus_port = primary.bus_port if primary and own.primary else None
            return SlotClaim(slots, epoch, primary_bus_port, peers)
    return None


def claims_from_views(nodes: Mapping[str, NodeView]) -> dict[str, SlotClaim]:
    return {name: claim for name, view in nodes.items() if (claim := claim_from_peers(view.peers))}


def replaced_primaries(claims: Mapping[str, SlotClaim], others: Collection[SlotClaim]) -> dict[str, Peer]:
    """Return the primaries that have missed a failover which another node knows of, each with its latest successor."""
    replaced = {}
    for name, claim in claims.items():
        successors = [peer for other in others for peer in _successors(claim, other)]
        if successors:
            replaced[name] = max(successors, key=lambda peer: peer.epoch)
    return replaced


def _successors(claim: SlotClaim, other: SlotClaim) -> list[Peer]:
    """Return the nodes that have taken over from a primary, according to the other node.

    A higher config epoch alone does not prove that: a former owner may have raised its epoch while it was isolated.
    """
    if not claim.epoch:
        return []
    own_id = next(peer.id for peer in claim.peers.values() if "myself" in peer.flags)
    seen = other.peers.get(own_id)
    if seen is not None and seen.slots:
        return []
    rivals = [peer for peer in other.peers.values() if peer.epoch > claim.epoch and common(peer.slots, claim.slots)]

    # Case 1: the other node has seen the primary lose all slots that it had in its current epoch.
    if seen is not None and seen.role == "primary" and seen.epoch >= claim.epoch:
        return rivals

    # Case 2: the primary still takes the rival for its replica.
    replica_ids = {peer.id for peer in claim.peers.values() if peer.primary == own_id}
    return [peer for peer in rivals if peer.id in replica_ids]


def cluster_shards(claims: Mapping[str, SlotClaim], responding: Collection[str]) -> dict[str, list[str]]:
    """Return the last primary of each shard -> all its nodes. A responding primary wins, then the highest epoch."""
    rank = {name: (name in responding, claim.epoch) for name, claim in claims.items() if claim.epoch and claim.slots}
    shards = {}
    for primary, own_rank in rank.items():
        members = [name for name, claim in claims.items() if common(claim.slots, claims[primary].slots)]
        if not any(rank[name] > own_rank for name in members if name in rank):
            shards[primary] = members
    return shards


def is_owned_elsewhere(claim: SlotClaim | None, nodes: Mapping[str, NodeView]) -> bool:
    """Return whether other nodes own the slots of a claim, and therefore have its keys."""
    return claim is not None and not common(claim.slots, unclaimed_slots(nodes))


def epoch_bump_steps(
    claims: Collection[SlotClaim], layout: Layout, nodes: Mapping[str, NodeView]
) -> tuple[BumpEpoch, ...]:
    """Return the next steps that raise the config epochs of new owners above the claims of absent nodes.

    The higher epoch wins, whenever the old owner comes back. It would take its slots back, and the new owners would
    delete what was written meanwhile.
    """
    outranked = [
        shard.primary
        for shard in layout.shards
        if any(common(shard.slots, claim.slots) and nodes[shard.primary].epoch <= claim.epoch for claim in claims)
    ]
    if not outranked:
        return ()
    highest = highest_epoch(nodes)
    can_bump = [name for name in outranked if nodes[name].epoch < highest]
    if can_bump:
        return tuple(map(BumpEpoch, can_bump))
    # A node that has the highest epoch cannot raise it. So another one has to exceed it first.
    others = sorted((name for name in nodes if name not in outranked), key=lambda name: nodes[name].role)
    return tuple(map(BumpEpoch, others[:1]))
