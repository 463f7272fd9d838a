"""Finds slots with no owner, a dead owner or two owners, and slots whose migration was interrupted."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ReplaceDead
from valkey_bootstrap.planning.slots import SlotRange, common, expand, merge, slots_text, union
from valkey_bootstrap.reconcile.rules.convergence import HealthReport, conflicting_claims, uncovered_slots
from valkey_bootstrap.reconcile.rules.open_slots import OpenSlot, parse_open_slot
from valkey_bootstrap.reconcile.rules.topology import unowned_slots
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer, responding_servers
from valkey_bootstrap.text import listing, plural, short_id

_MAX_STRAY_SLOTS = 10
"""The maximum number of slots per node for which one run prints a repair command."""


def check_slots(evidence: Evidence, report: HealthReport, explained: Collection[str]) -> Iterator[Finding]:
    """Check slot ownership. Other findings already cover why the `explained` nodes are unresponsive."""
    nodes = responding_servers(evidence.views)
    owners = [peer for peer in unresponsive_peers(nodes) if peer.slots]
    # Slots of nodes that did not respond to this tool. They are fine if the other nodes can reach the owner.
    absent = expand({pair for peer in owners for pair in peer.slots}) & uncovered_slots(nodes)
    yield from _check_dead_owners(evidence, owners, absent, explained)
    yield from _check_uncovered_slots(evidence, absent)
    yield from _check_conflicting_claims(evidence)
    yield from _check_open_slots(evidence, {issue.node for issue in report.issues_of("open")})
    for name in evidence.stray_keys:
        yield _report_stray_keys(evidence, name)


def unresponsive_peers(nodes: Mapping[str, NodeView]) -> list[Peer]:
    """Return these nodes' CLUSTER NODES entries for all nodes that are not among them."""
    ids = {view.id for view in nodes.values()}
    return [peer for view in nodes.values() for peer in view.peers.values() if peer.id not in ids]


def _check_uncovered_slots(evidence: Evidence, absent: frozenset[int]) -> Iterator[Finding]:
    nodes = responding_servers(evidence.views)
    missing = uncovered_slots(nodes, responding_servers(evidence.previous_views)) - absent
    if missing and not _owner_may_return(evidence):
        advice = "assign them to a primary"
        if not evidence.cluster and missing & expand(unowned_slots(nodes)) - evidence.key_holders.keys():
            # Their owner may be a server that all nodes have forgotten.
            advice = f"if another server still has their keys, also pass its address to the doctor; otherwise {advice}"
        yield Finding(
            "", "slots-uncovered", f"no primary owns {slots_text(missing)}", needs=(CompleteFormation(advice),)
        )


def _check_conflicting_claims(evidence: Evidence) -> Iterator[Finding]:
    nodes = responding_servers(evidence.views)
    for (first, second), contested in conflicting_claims(nodes, responding_servers(evidence.previous_views)).items():
        if nodes[first].id in nodes[second].peers or nodes[second].id in nodes[first].peers:
            # They are the same server, or one is a clone, or they are disconnected members of one cluster. Once they
            # reconnect, the replaced one releases the slots, because it has the lower config epoch.
            continue
        if {first, second} & find_former_ids(nodes).keys():
            continue
        loser, winner = sorted((second, first), key=lambda name: nodes[name].key_count)
        ranges = [str(slot) for pair in merge(contested) for slot in pair]
        command = evidence.call_command("CLUSTER DELSLOTSRANGE", *ranges, nodes=[loser])
        repair = f"keep them on {winner}, and discard the keys that {loser} has in them: {command}"
        line = f"{winner} has {plural(nodes[winner].key_count, 'key')}, and {loser} has {nodes[loser].key_count}"
        yield Finding(
            "", "slots-twice", f"{first} and {second} both claim {slots_text(contested)}", repair, evidence=(line,)
        )


def find_former_ids(nodes: Mapping[str, NodeView]) -> dict[str, Peer]:
    """Map each server that started with its keys but without its `nodes.conf` to its old CLUSTER NODES entry.

    Such a server has a new id, knows no other node, and claims the slots of its keys. The other nodes have noticed that
    a different id responds at the old id's address.
    """
    displaced = {peer.id: peer for peer in unresponsive_peers(nodes) if "noaddr" in peer.flags}
    former_peers = {}
    for name, view in nodes.items():
        if not (view.alone and view.keys):
            continue
        for old in displaced.values():
            if common(view.slots, _slots_of_shard(old, nodes)) == view.slots:
                former_peers[name] = old
    return former_peers


def _slots_of_shard(old: Peer, nodes: Mapping[str, NodeView]) -> Sequence[SlotRange]:
    """Return the slots in which a dead node may have had keys. A replaced node has no slots and no primary."""
    if old.slots:
        return old.slots
    owners = [view for view in nodes.values() if not view.alone and old.primary in (None, view.id)]
    return union(pair for owner in owners for pair in owner.slots)


def check_lost_identities(evidence: Evidence) -> Iterator[Finding]:
    """Report the servers that `find_former_ids` returns."""
    nodes = responding_servers(evidence.views)
    for name, old in find_former_ids(nodes).items():
        message = f"has lost its nodes.conf: it has its keys, but the other nodes know it as {short_id(old.id)}"
        actions = (ReplaceDead(), CompleteFormation("rejoin it with its new ID"))
        yield Finding(name, "identity-lost", message, setting="nodes.conf", needs=actions)


def _owner_may_return(evidence: Evidence) -> bool:
    """Return whether an unresponsive node may own the uncovered slots and come back with their keys.

    That is possible even if all other nodes have forgotten it. Only a node that they list as a replica is ruled out.
    """
    nodes = responding_servers(evidence.views)
    if len(nodes) == len(evidence.views):
        return False
    peers = [peer for view in nodes.values() for peer in view.peers.values()]
    replicas = {evidence.unresponsive_name(peer) for peer in peers if peer.role == "replica"}
    return not evidence.views.keys() - nodes.keys() <= replicas


def _check_dead_owners(
    evidence: Evidence, unresponsive: Collection[Peer], absent: frozenset[int], explained: Collection[str]
) -> Iterator[Finding]:
    """Find slots whose owner does not respond to this tool and is reported as failing by other nodes."""
    # A node that some nodes still reach is not down.
    alive = {peer.id for peer in unresponsive if not peer.faults}
    # An entry has no host if the reporting node does not know the peer's address.
    peers = sorted(unresponsive, key=lambda peer: bool(peer.address.host))
    down = {peer.id: peer for peer in peers if peer.id not in alive}
    renamed = {old.id for old in find_former_ids(responding_servers(evidence.views)).values()}
    for peer in down.values():
        name = evidence.unresponsive_name(peer)
        if name in explained or peer.id in renamed:
            continue
        down_slots = expand(peer.slots) & absent
        if not down_slots:
            continue
        message = f"{name or _address_or_id(peer)}, which is not responding, owns {slots_text(down_slots)}"
        yield Finding("", "slots-down", message, needs=(ReplaceDead(),))


def _address_or_id(peer: Peer) -> str:
    if peer.address.host:
        return str(peer.address)
    return short_id(peer.id)


def _check_open_slots(evidence: Evidence, reporters: Collection[str]) -> Iterator[Finding]:
    """Find slots whose migration was interrupted.

    If both primaries report the same slot as open, the finding is for the source of the migration.
    """
    nodes = responding_servers(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    # A replica mirrors the open slots of its primary.
    sources = [name for name in reporters if names.get(nodes[name].primary or "") not in reporters]
    open_slots = [parse_open_slot(name, marker) for name in sources for marker in nodes[name].open_slots]
    migrating = {(entry.slot, entry.node) for entry in open_slots if entry.direction == "migrating"}
    reported = [
        entry
        for entry in open_slots
        if entry.direction == "migrating" or (entry.slot, names.get(entry.other)) not in migrating
    ]
    for name in sources:
        entries = [entry for entry in reported if entry.node == name]
        if entries:
            message = (
                f"has {plural(len(entries), 'slot')} left open: {listing([str(entry.slot) for entry in entries], 5)}"
            )
            action = CompleteFormation("finish the migration, unless a command is still running it")
            lines = tuple(_describe_open_slot(entry, names) for entry in entries)
            yield Finding(name, "open-slots", message, evidence=lines, needs=(action,))


def _describe_open_slot(open_slot: OpenSlot, names: Mapping[str, str]) -> str:
    """Return a description such as ``migrating slot 7 to valkey1``. `names` maps node ids to names."""
    other = names.get(open_slot.other, short_id(open_slot.other))
    preposition = "to" if open_slot.direction == "migrating" else "from"
    return f"{open_slot.direction} slot {open_slot.slot} {preposition} {other}"


def _report_stray_keys(evidence: Evidence, name: str) -> Finding:
    """Report keys in slots owned by other primaries, as left by `CLUSTER SETSLOT STABLE` during a migration."""
    counts = evidence.stray_keys[name]
    owners = {slot: view.id for view in responding_servers(evidence.views).values() for slot in expand(view.slots)}
    chosen = sorted(counts)[:_MAX_STRAY_SLOTS]
    calls = [evidence.call_command(f"CLUSTER SETSLOT {slot} IMPORTING {owners[slot]}", nodes=[name]) for slot in chosen]
    repair = f"mark {slots_text(chosen)} as importing: {', '.join(calls)}"
    if len(chosen) < len(counts):
        repair += "; the next doctor run will list more"
    action = CompleteFormation("move the keys to their owner, whose value wins if a key exists on both")
    message = (
        f"has {plural(sum(counts.values()), 'key')} that clients cannot reach: it does not own {slots_text(counts)}"
    )
    return Finding(name, "stray-keys", message, repair, needs=(action,))
