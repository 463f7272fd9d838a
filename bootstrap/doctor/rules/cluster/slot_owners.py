"""Finds slots with no owner, a dead owner or two owners, and slots whose migration was interrupted."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    ReplaceDead,
)
from valkey_bootstrap.planning.slots import SlotRange, common, expand, merge, slots_text, union
from valkey_bootstrap.planning.text import listing, plural, short_id
from valkey_bootstrap.reconcile.rules.convergence import HealthReport, claimed_twice, unowned
from valkey_bootstrap.reconcile.rules.open_slots import OpenSlot, read_opening
from valkey_bootstrap.reconcile.rules.topology import unowned_slots
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer, responding_servers

_MOST_STRAY_SLOTS = 10
"""The maximum number of slots per node for which one run prints a repair command."""


def slots(evidence: Evidence, agreement: HealthReport, explained: Collection[str]) -> Iterator[Finding]:
    """Check slot ownership. Other findings already cover why the `explained` nodes are unresponsive."""
    nodes = responding_servers(evidence.views)
    owners = [peer for peer in lines_of_silent(nodes) if peer.slots]
    # Slots of nodes that did not respond to this tool. They are fine if the other nodes can reach the owner.
    absent = expand({pair for peer in owners for pair in peer.slots}) & unowned(nodes)
    yield from _slots_down(evidence, owners, absent, explained)
    yield from _uncovered(evidence, absent)
    yield from _claimed_twice(evidence)
    yield from _half_moved(evidence, {doubt.node for doubt in agreement.of("open")})
    for name in evidence.stray_keys:
        yield _stray_keys(evidence, name)


def lines_of_silent(nodes: Mapping[str, NodeView]) -> list[Peer]:
    """Return these nodes' CLUSTER NODES entries for all nodes that are not among them."""
    ids = {view.id for view in nodes.values()}
    return [peer for view in nodes.values() for peer in view.peers.values() if peer.id not in ids]


def _uncovered(evidence: Evidence, absent: frozenset[int]) -> Iterator[Finding]:
    nodes = responding_servers(evidence.views)
    missing = unowned(nodes, responding_servers(evidence.before)) - absent
    if missing and not _may_return(evidence):
        words = "give them to a primary"
        if not evidence.cluster and missing & expand(unowned_slots(nodes)) - evidence.holders.keys():
            # Their owner may be a server that all nodes have forgotten.
            words = f"if another server still has their keys, give the doctor its address, too; otherwise {words}"
        yield Finding("", "slots-uncovered", f"no primary has {slots_text(missing)}", needs=(CompleteFormation(words),))


def _claimed_twice(evidence: Evidence) -> Iterator[Finding]:
    nodes = responding_servers(evidence.views)
    for (one, other), both in claimed_twice(nodes, responding_servers(evidence.before)).items():
        if nodes[one].id in nodes[other].peers or nodes[other].id in nodes[one].peers:
            # They are the same server, or one is a clone, or they are disconnected members of one cluster. Once they
            # reconnect, the replaced one releases the slots, because it has the lower config epoch.
            continue
        if {one, other} & former_ids(nodes).keys():
            continue
        poorer, richer = sorted((other, one), key=lambda name: nodes[name].key_count)
        ranges = [str(slot) for pair in merge(both) for slot in pair]
        give_up = evidence.call("CLUSTER DELSLOTSRANGE", *ranges, nodes=[poorer])
        repair = f"leave them to {richer}, and give up the keys that {poorer} has in them: {give_up}"
        line = f"{richer} has {plural(nodes[richer].key_count, 'key')}, and {poorer} has {nodes[poorer].key_count}"
        yield Finding("", "slots-twice", f"{one} and {other} both claim {slots_text(both)}", repair, evidence=(line,))


def former_ids(nodes: Mapping[str, NodeView]) -> dict[str, Peer]:
    """Map each server that started with its keys but without its `nodes.conf` to its old CLUSTER NODES entry.

    Such a server has a new id, knows no other node, and claims the slots of its keys. The other nodes have noticed that
    a different id responds at the old id's address.
    """
    displaced = {peer.id: peer for peer in lines_of_silent(nodes) if "noaddr" in peer.flags}
    found = {}
    for name, view in nodes.items():
        if not (view.alone and view.keys):
            continue
        for old in displaced.values():
            if common(view.myself.slots, _slots_of_shard(old, nodes)) == view.myself.slots:
                found[name] = old
    return found


def _slots_of_shard(old: Peer, nodes: Mapping[str, NodeView]) -> Sequence[SlotRange]:
    """Return the slots in which a dead node may have had keys. A replaced node has no slots and no primary."""
    if old.slots:
        return old.slots
    owners = [view.myself for view in nodes.values() if not view.alone and old.primary in (None, view.id)]
    return union(pair for owner in owners for pair in owner.slots)


def without_identity(evidence: Evidence) -> Iterator[Finding]:
    """Report the servers that `find_former_ids` returns."""
    nodes = responding_servers(evidence.views)
    for name, old in former_ids(nodes).items():
        words = f"has lost its nodes.conf: it has its keys, but the other nodes know it as {short_id(old.id)}"
        needs = (ReplaceDead(), CompleteFormation("let it join under its new id"))
        yield Finding(name, "identity-lost", words, setting="nodes.conf", needs=needs)


def _may_return(evidence: Evidence) -> bool:
    """Return whether an unresponsive node may own the uncovered slots and come back with their keys.

    That is possible even if all other nodes have forgotten it. Only a node that they list as a replica is ruled out.
    """
    nodes = responding_servers(evidence.views)
    if len(nodes) == len(evidence.views):
        return False
    lines = [peer for view in nodes.values() for peer in view.peers.values()]
    replicas = {evidence.silent_at(peer) for peer in lines if peer.role == "replica"}
    return not evidence.views.keys() - nodes.keys() <= replicas


def _slots_down(
    evidence: Evidence, silent: Collection[Peer], absent: frozenset[int], explained: Collection[str]
) -> Iterator[Finding]:
    """Find slots whose owner does not respond to this tool and is reported as failing by other nodes."""
    # A node that some nodes still reach is not down.
    alive = {peer.id for peer in silent if not peer.faults}
    # An entry has no host if the reporting node does not know the peer's address.
    lines = sorted(silent, key=lambda peer: bool(peer.address.host))
    down = {peer.id: peer for peer in lines if peer.id not in alive}
    renamed = {old.id for old in former_ids(responding_servers(evidence.views)).values()}
    for peer in down.values():
        name = evidence.silent_at(peer)
        if name in explained or peer.id in renamed:
            continue
        theirs = expand(peer.slots) & absent
        if not theirs:
            continue
        words = f"{name or _address_or_id(peer)}, which does not answer, has {slots_text(theirs)}"
        yield Finding("", "slots-down", words, needs=(ReplaceDead(),))


def _address_or_id(peer: Peer) -> str:
    if peer.address.host:
        return str(peer.address)
    return short_id(peer.id)


def _half_moved(evidence: Evidence, holders: Collection[str]) -> Iterator[Finding]:
    """Find slots whose migration was interrupted.

    If both primaries report the same slot as open, the finding is for the source of the migration.
    """
    nodes = responding_servers(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    # A replica mirrors the open slots of its primary.
    sources = [name for name in holders if names.get(nodes[name].myself.primary or "") not in holders]
    found = [read_opening(name, text) for name in sources for text in nodes[name].myself.open_slots]
    leaving = {(each.slot, each.node) for each in found if each.direction == "migrating"}
    reported = [
        each for each in found if each.direction == "migrating" or (each.slot, names.get(each.other)) not in leaving
    ]
    for name in sources:
        mine = [each for each in reported if each.node == name]
        if mine:
            words = f"has {plural(len(mine), 'slot')} half moved: {listing([str(each.slot) for each in mine], 5)}"
            need = CompleteFormation("finish the move, unless a command is still at work on it")
            lines = tuple(_describe_opening(each, names) for each in mine)
            yield Finding(name, "open-slots", words, evidence=lines, needs=(need,))


def _describe_opening(opening: OpenSlot, names: Mapping[str, str]) -> str:
    """Return a description such as ``migrating slot 7 to valkey1``. `names` maps node ids to names."""
    other = names.get(opening.other, short_id(opening.other))
    preposition = "to" if opening.direction == "migrating" else "from"
    return f"{opening.direction} slot {opening.slot} {preposition} {other}"


def _stray_keys(evidence: Evidence, name: str) -> Finding:
    """Report keys in slots owned by other primaries, as left by `CLUSTER SETSLOT STABLE` during a migration."""
    counts = evidence.stray_keys[name]
    owners = {
        slot: view.id for view in responding_servers(evidence.views).values() for slot in expand(view.myself.slots)
    }
    chosen = sorted(counts)[:_MOST_STRAY_SLOTS]
    calls = [evidence.call(f"CLUSTER SETSLOT {slot} IMPORTING {owners[slot]}", nodes=[name]) for slot in chosen]
    repair = f"mark {slots_text(chosen)} as half moved: {', '.join(calls)}"
    if len(chosen) < len(counts):
        repair += "; the next run of the doctor has further ones"
    need = CompleteFormation("move the keys to their owner, whose value stays if both have a key")
    words = f"has {plural(sum(counts.values()), 'key')} that no client finds: it does not own {slots_text(counts)}"
    return Finding(name, "stray-keys", words, repair, needs=(need,))
