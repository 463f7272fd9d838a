"""Checks cluster membership: node ids, foreign nodes, handshakes and config epochs."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    ReplaceDead,
    Turn,
)
from valkey_bootstrap.planning.slots import SLOTS, expand, slots_text
from valkey_bootstrap.planning.text import listing, plural, short_id
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.topology import trapped_replicas, unowned_slots
from valkey_bootstrap.reconcile.rules.views import Peer, responding_servers

FORGOTTEN_SECONDS = 60
"""The default of `cluster-blacklist-ttl`: for how many seconds servers ignore a node after ``CLUSTER FORGET``."""


def identities(evidence: Evidence) -> Iterator[Finding]:
    """Find distinct nodes that share an id, and nodes that the user passed twice under different addresses."""
    nodes = responding_servers(evidence.views)
    first: dict[str, str] = {}
    for name, view in nodes.items():
        other = first.setdefault(view.id, name)
        if other == name:
            continue
        if view.run_id == nodes[other].run_id:
            yield Finding(name, "same-server", f"is the same server as {other}, under another address", "give it once")
            continue
        keys = {each: nodes[each].key_count for each in (name, other)}
        words = f"has the same node id as {other}: the nodes.conf of one of them is a copy"
        repair = (
            "stop the server with the copy, move all files in its folder to another place, start it again, and add it "
            "to the cluster"
        )
        line = f"{name} has {plural(keys[name], 'key')}, and {other} has {keys[other]}"
        yield Finding(name, "same-node-id", words, repair, "nodes.conf", (line,))


def not_formed(evidence: Evidence) -> Finding | None:
    """Return a finding if all responding external servers are new, in which case only `form` helps."""
    nodes = responding_servers(evidence.views)
    if evidence.cluster or not nodes or not all(view.blank and not view.keys for view in nodes.values()):
        return None
    words = "there is no cluster yet: every server is empty, and knows no other one"
    return Finding("", "not-formed", words, f"form one: {evidence.repair_command()}", turn=Turn.START)


def strangers(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes that the members know, but that do not belong to the cluster."""
    nodes = responding_servers(evidence.views)
    if len(nodes) < len(evidence.views):
        # An unknown id may belong to an unresponsive member.
        return
    ids = {view.id for view in nodes.values()}
    # `check_slots` and `check_replication_links` report dead nodes that own slots or still have replicas.
    needed = {peer.id for view in nodes.values() for peer in view.peers.values() if peer.slots}
    needed |= {view.myself.primary or "" for view in nodes.values()}
    joined: dict[str, Peer] = {}
    for name, view in nodes.items():
        for peer in view.peers.values():
            if peer.id in ids or peer.handshake or (peer.faults and peer.id in needed):
                continue
            if peer.faults:
                yield _lost_node(name, peer)
            else:
                joined[peer.id] = peer
    if joined:
        yield _merged(evidence, list(joined.values()))


def _lost_node(name: str, lost: Peer) -> Finding:
    """Report a dead node that the member `name` still knows."""
    words = f"the nodes still know a node that is gone: {short_id(lost.id)}"
    line = f"{name} knows {short_id(lost.id)} at {lost.address} ({','.join(sorted(lost.flags))})"
    return Finding("", "lost-node", words, evidence=(line,), needs=(ReplaceDead(),))


def _merged(evidence: Evidence, strangers: Sequence[Peer]) -> Finding:
    """Report nodes of another cluster that met this one, merging the two clusters.

    For each slot, the primary with the higher config epoch has won, and the loser has deleted its keys in that slot.
    The repair therefore keeps the cluster with more slots and removes the nodes of the other one: their slots and keys
    are migrated, and they are reset.
    """
    theirs = expand(pair for peer in strangers for pair in peer.slots)
    others = sorted(str(peer.address) for peer in strangers)
    words = f"{plural(len(others), 'node')} of another cluster joined: {listing(others, 3)}"
    if theirs:
        words += f"; the keys that this cluster had in {slots_text(theirs)} are lost"
    if 2 * len(theirs) <= SLOTS:
        repair = (
            f"separate the clusters, which resets the nodes that joined: {evidence.command('remove-node', *others)}"
        )
        return Finding("", "foreign-node", words, repair, turn=Turn.STOP)
    ours = (str(where.meet) for where in evidence.nodes.values())
    leave = shlex.join(["valkey-bootstrap", "remove-node", "-c", others[0], *ours])
    repair = f"leave the other cluster, which has most slots, and gets the remaining keys: `{leave}`"
    return Finding("", "foreign-node", words, repair, turn=Turn.STOP, needs=(CompleteFormation("form this one again"),))


def unknown(evidence: Evidence, agreement: HealthReport, blamed: Collection[str]) -> Iterator[Finding]:
    """Find nodes that other nodes do not know."""
    nodes = responding_servers(evidence.views)
    alone = {name for name, view in nodes.items() if view.alone}
    for doubt in agreement.of("unknown"):
        if doubt.node in blamed or doubt.about in blamed:
            continue
        mutual = nodes[doubt.node].id not in nodes[doubt.about].peers
        if mutual and (doubt.node in alone, doubt.node) < (doubt.about in alone, doubt.about):
            # One `CLUSTER MEET` introduces both nodes, so report only the isolated one.
            continue
        if doubt.node in alone:
            node = doubt.node
            words = "knows no other node"
        else:
            node = doubt.about
            words = "not all nodes know it"
        need = _introduce(evidence, doubt.node, nodes[node].id)
        yield Finding(node, "unknown", words, evidence=(f"{doubt.node} {doubt.text}",), needs=(need,))


def _introduce(evidence: Evidence, unaware: str, node_id: str) -> CompleteFormation:
    """Return the action that introduces a node to `observer`, which may have been told to forget it."""
    nodes = responding_servers(evidence.views)
    if nodes[unaware].blank and sum(node_id in view.peers for view in nodes.values()) == 1:
        return CompleteFormation("add it to the cluster")
    seconds = int(evidence.setting(unaware, "cluster-blacklist-ttl") or FORGOTTEN_SECONDS)
    return CompleteFormation(f"introduce it again, which can take {seconds} seconds if it was forgotten", 2 * seconds)


def other_cluster(evidence: Evidence, agreement: HealthReport) -> Finding | None:
    """Return a finding if the user passed nodes of two complete clusters. If they met, one would lose its keys."""
    nodes = responding_servers(evidence.views)
    for doubt in agreement.of("unknown"):
        one, other = nodes[doubt.node], nodes[doubt.about]
        if not (one.peers.keys() & other.peers.keys() or unowned_slots({"": one}) or unowned_slots({"": other})):
            words = f"{doubt.node} and {doubt.about} belong to different clusters"
            return Finding("", "two-clusters", words, "give only addresses of one cluster")
    return None


def handshakes(evidence: Evidence, blamed: Collection[str]) -> Iterator[Finding]:
    """Find stuck handshakes: those that a node reported in both polls."""
    before = responding_servers(evidence.before)
    # These nodes already have findings. Do not report them again for every node that tries to reach them.
    blamed_addresses = {where.meet for name, where in evidence.nodes.items() if name in blamed}
    for name, view in responding_servers(evidence.views).items():
        if name not in before or name in blamed:
            continue
        earlier = {peer.address for peer in before[name].peers.values() if peer.handshake}
        pending = {peer.address for peer in view.peers.values() if peer.handshake}
        for address in sorted((pending & earlier) - blamed_addresses):
            lines = (str(d) for d in evidence.dials if d.address.host == address.host and d.outcome != "open")
            words = f"cannot finish the handshake with {address}"
            repair = f"check that it can reach {address} and the bus port there, and that it can be reached from there"
            yield Finding(name, "handshake", words, repair, evidence=tuple(lines))


def epochs(evidence: Evidence) -> Iterator[Finding]:
    nodes = responding_servers(evidence.views)
    words = "is a replica, but other nodes show it as a primary without slots: they know it with a higher config epoch"
    for holder, replica, leader in trapped_replicas(nodes):
        known = nodes[holder].peers[nodes[replica].id].epoch
        own = nodes[leader].epoch
        need = CompleteFormation("raise the epoch of its primary")
        line = f"{holder} knows it with epoch {known}, and its primary with {own}"
        yield Finding(replica, "epoch-trap", words, setting="config epoch", evidence=(line,), needs=(need,))
