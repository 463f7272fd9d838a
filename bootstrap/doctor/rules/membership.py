"""Finds what is wrong with the members of a cluster: ids, foreign nodes, handshakes, slots, config epochs, topology."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding, Turn
from valkey_bootstrap.planning.layout import FAILOVER_PRIMARIES, Layout, Shard, failover_needs
from valkey_bootstrap.planning.slots import SLOTS, expand, merge, slots_text
from valkey_bootstrap.planning.text import listing, plural, short_id
from valkey_bootstrap.reconcile.rules.admission import one_cluster
from valkey_bootstrap.reconcile.rules.agreement import Agreement, claimed_twice, unowned
from valkey_bootstrap.reconcile.rules.open_slots import Opening, read_opening
from valkey_bootstrap.reconcile.rules.topology import best_copy, trapped_replicas, unowned_slots
from valkey_bootstrap.reconcile.rules.verdict import Gap, lost_redundancy
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer, answering_nodes

FORGOTTEN_SECONDS = 60
"""How long servers refuse a node after ``CLUSTER FORGET``, unless `cluster-blacklist-ttl` says otherwise."""


class _Repair(NamedTuple):
    """What to do about a fault, and when it can be done."""

    text: str
    turn: Turn


def identities(evidence: Evidence) -> Iterator[Finding]:
    """Find different nodes with the same id, and nodes that the user gave twice, by two addresses."""
    nodes = answering_nodes(evidence.views)
    first: dict[str, str] = {}
    for name, view in nodes.items():
        other = first.setdefault(view.id, name)
        if other == name:
            continue
        if view.run == nodes[other].run:
            yield Finding(name, "same-server", f"is the same server as {other}, under another address", "give it once")
            continue
        keys = {each: sum(nodes[each].keys.values()) for each in (name, other)}
        words = f"has the same node id as {other}: the nodes.conf of one of them is a copy"
        repair = (
            "stop the server with the copy, move all files in its folder to another place, start it again, and add it "
            "to the cluster"
        )
        line = f"{name} has {plural(keys[name], 'key')}, and {other} has {keys[other]}"
        yield Finding(name, "same-node-id", words, repair, "nodes.conf", (line,))


def not_formed(evidence: Evidence) -> Finding | None:
    """Find out whether all external servers that answer are new, so that only `form` can help them."""
    nodes = answering_nodes(evidence.views)
    if evidence.cluster or not nodes or not all(view.blank and not view.keys for view in nodes.values()):
        return None
    words = "there is no cluster yet: every server is empty, and knows no other one"
    return Finding("", "not-formed", words, f"form one: {evidence.repair_command()}", turn=Turn.START)


def strangers(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes that the members know, but that do not belong to the cluster."""
    nodes = answering_nodes(evidence.views)
    if len(nodes) < len(evidence.views):
        # An unknown id may be that of a member that did not answer.
        return
    ids = {view.id for view in nodes.values()}
    # `slots` and `replication` report dead nodes that own slots, or that a member follows.
    needed = {peer.id for view in nodes.values() for peer in view.peers.values() if peer.slots}
    needed |= {view.myself.primary or "" for view in nodes.values()}
    ports = {where.meet.port for where in evidence.nodes.values()}
    joined: dict[str, Peer] = {}
    for name, view in nodes.items():
        for peer in view.peers.values():
            if peer.id in ids or peer.handshake or (peer.faults and peer.id in needed):
                continue
            if peer.faults:
                yield _lost_node(evidence, name, peer, ports)
            else:
                joined[peer.id] = peer
    if joined:
        yield _merged(evidence, list(joined.values()))


def _lost_node(evidence: Evidence, name: str, lost: Peer, member_ports: Collection[int]) -> Finding:
    """The finding for a dead node that the member `name` still knows."""
    # The id may be the one that a member had before it lost its data.
    if "noaddr" in lost.flags or lost.address.port in member_ports:
        forget = evidence.repair_command()
        turn = Turn.START
    else:
        forget = evidence.call(f"CLUSTER FORGET {lost.id}")
        turn = Turn.FIRST
    words = f"the nodes still know a node that is gone: {short_id(lost.id)}"
    line = f"{name} knows {short_id(lost.id)} at {lost.address} ({','.join(sorted(lost.flags))})"
    return Finding("", "lost-node", words, f"make every node forget it: {forget}", evidence=(line,), turn=turn)


def _merged(evidence: Evidence, strangers: Sequence[Peer]) -> Finding:
    """The finding for nodes of another cluster that were told to meet this one, so that both are one cluster now.

    For each slot, the primary with the higher config epoch has won. The other one has deleted its keys of the slot. So
    the cluster with more slots is kept, and the nodes of the other one are removed from it: they hand over their slots
    with all keys, and are reset.
    """
    theirs = expand(pair for peer in strangers for pair in peer.slots)
    others = sorted(str(peer.address) for peer in strangers)
    words = f"{plural(len(others), 'node')} of another cluster joined: {listing(others, 3)}"
    if theirs:
        words += f"; the keys that this cluster had in {slots_text(theirs)} are lost"
    repair = f"separate the clusters, which resets the nodes that joined: {evidence.command('remove-node', *others)}"
    if 2 * len(theirs) > SLOTS:
        ours = (str(where.meet) for where in evidence.nodes.values())
        leave = shlex.join(["valkey-bootstrap", "remove-node", "-c", others[0], *ours])
        again = f"then form this one again: {evidence.repair_command()}"
        repair = f"leave the other cluster, which has most slots: `{leave}`; {again}"
    return Finding("", "foreign-node", words, repair, turn=Turn.STOP)


def unknown(evidence: Evidence, agreement: Agreement, blamed: Collection[str]) -> Iterator[Finding]:
    """Find nodes that other nodes do not know."""
    nodes = answering_nodes(evidence.views)
    alone = {name for name, view in nodes.items() if view.alone}
    for doubt in agreement.of("unknown"):
        if doubt.node in blamed or doubt.about in blamed:
            continue
        mutual = nodes[doubt.node].id not in nodes[doubt.about].peers
        if mutual and (doubt.node in alone, doubt.node) < (doubt.about in alone, doubt.about):
            # One meeting introduces both. It is reported for the node that knows no other one.
            continue
        if doubt.node in alone:
            node = doubt.node
            words = "knows no other node"
        else:
            node = doubt.about
            words = "not all nodes know it"
        if not evidence.cluster and doubt.node in alone and not one_cluster(evidence.views):
            add = evidence.command("add-node", "-c", doubt.about, doubt.node, at=doubt.about)
            repair = _Repair(f"add it to the cluster: {add}", Turn.GROW)
        else:
            repair = _introduce_again(evidence, doubt.node)
        yield Finding(node, "unknown", words, repair.text, evidence=(f"{doubt.node} {doubt.text}",), turn=repair.turn)


def _introduce_again(evidence: Evidence, unaware: str) -> _Repair:
    """Return how to introduce a node to the node `unaware`, which may have been told to forget it."""
    seconds = int(evidence.setting(unaware, "cluster-blacklist-ttl") or FORGOTTEN_SECONDS)
    meet = evidence.repair_command("--timeout", str(2 * seconds))
    return _Repair(f"introduce it again, which can take {seconds} seconds if it was forgotten: {meet}", Turn.START)


def other_cluster(evidence: Evidence, agreement: Agreement) -> Finding | None:
    """Find out whether the user gave nodes of two complete clusters. If they met, one would lose its keys."""
    nodes = answering_nodes(evidence.views)
    for doubt in agreement.of("unknown"):
        one, other = nodes[doubt.node], nodes[doubt.about]
        if not (one.peers.keys() & other.peers.keys() or unowned_slots({"": one}) or unowned_slots({"": other})):
            words = f"{doubt.node} and {doubt.about} belong to different clusters"
            return Finding("", "two-clusters", words, "give only addresses of one cluster")
    return None


def handshakes(evidence: Evidence, blamed: Collection[str]) -> Iterator[Finding]:
    """Find handshakes that do not end: the node reported them both times that it was asked."""
    before = answering_nodes(evidence.before)
    # Earlier findings blame these nodes already. That is not repeated for every node that tries to reach them.
    blamed_addresses = {where.meet for name, where in evidence.nodes.items() if name in blamed}
    for name, view in answering_nodes(evidence.views).items():
        if name not in before or name in blamed:
            continue
        earlier = {peer.address for peer in before[name].peers.values() if peer.handshake}
        pending = {peer.address for peer in view.peers.values() if peer.handshake}
        for address in sorted((pending & earlier) - blamed_addresses):
            lines = (str(d) for d in evidence.dials if d.address.host == address.host and d.outcome != "open")
            words = f"cannot finish the handshake with {address}"
            repair = f"check that it can reach {address} and the bus port there, and that it can be reached from there"
            yield Finding(name, "handshake", words, repair, evidence=tuple(lines))


def slots(evidence: Evidence, agreement: Agreement, explained: Collection[str]) -> Iterator[Finding]:
    """Find what is wrong with slots. Other findings say why the `explained` nodes do not answer."""
    nodes = answering_nodes(evidence.views)
    owners = [peer for peer in _lines_of_silent(nodes) if peer.slots]
    # Slots of nodes that did not answer this tool. If the other nodes reach the owner, nothing is wrong with its slots.
    absent = expand({pair for peer in owners for pair in peer.slots}) & unowned(nodes)
    yield from _slots_down(evidence, owners, absent, explained)
    yield from _uncovered(evidence, absent)
    yield from _claimed_twice(evidence)
    yield from _half_moved(evidence, {doubt.node for doubt in agreement.of("open")})


def _lines_of_silent(nodes: Mapping[str, NodeView]) -> list[Peer]:
    """Return what these nodes report about all others."""
    ids = {view.id for view in nodes.values()}
    return [peer for view in nodes.values() for peer in view.peers.values() if peer.id not in ids]


def _uncovered(evidence: Evidence, absent: frozenset[int]) -> Iterator[Finding]:
    nodes = answering_nodes(evidence.views)
    missing = unowned(nodes, answering_nodes(evidence.before)) - absent
    if missing and not _may_return(evidence):
        repair = f"give them to a primary: {evidence.repair_command()}"
        if not evidence.cluster and missing & expand(unowned_slots(nodes)) - evidence.holders.keys():
            # Their owner may be a server that all nodes have forgotten.
            repair = f"{repair}; if another server still has their keys, add its address"
        yield Finding("", "slots-uncovered", f"no primary has {slots_text(missing)}", repair, turn=Turn.START)


def _claimed_twice(evidence: Evidence) -> Iterator[Finding]:
    nodes = answering_nodes(evidence.views)
    for (one, other), both in claimed_twice(nodes, answering_nodes(evidence.before)).items():
        if nodes[one].id in nodes[other].peers or nodes[other].id in nodes[one].peers:
            # They are one server, or one is a copy, or they belong to one cluster and are not connected. When they are,
            # the one that was replaced gives the slots up: it has the lower config epoch.
            continue
        give_up = "CLUSTER DELSLOTSRANGE " + " ".join(f"{first} {last}" for first, last in merge(both))
        repair = (
            f"decide whose keys count: {evidence.call(give_up, node=other)} keeps those of {one}, and "
            f"{evidence.call(give_up, node=one)} those of {other}"
        )
        yield Finding("", "slots-twice", f"{one} and {other} both claim {slots_text(both)}", repair)


def removal(evidence: Evidence) -> str:
    """Return how to remove the external nodes that do not answer. It is "" if `remove-node` would refuse that."""
    nodes = answering_nodes(evidence.views)
    lines = _lines_of_silent(nodes)
    lost = {peer.id: peer for peer in lines}
    names = sorted({evidence.silent_at(peer) for peer in lost.values()})
    down = names and {*names} == evidence.views.keys() - nodes.keys() and all(peer.faults for peer in lines)
    # The replicas of a dead primary have to take over first.
    followed = any(view.myself.primary in lost for view in nodes.values())
    if evidence.cluster or not down or followed or _split(nodes):
        return ""
    if len(names) == 1:
        advice = "if it is gone for good, remove it"
    else:
        advice = f"if {listing(names)} are gone for good, remove them"
    if any(peer.slots for peer in lines):
        command = evidence.command("remove-node", *names, "--lose-data")
        return f"{advice}, and give up the keys that no other node has: {command}"
    return f"{advice}: {evidence.command('remove-node', *names)}"


def _split(nodes: Mapping[str, NodeView]) -> bool:
    """Return whether most owners of slots do not answer.

    If only the network is split, the other side has the majority: it goes on, and replaces the primaries on this side.
    """
    owners = {peer.id for view in nodes.values() for peer in view.peers.values() if peer.slots}
    return 2 * len(owners - {view.id for view in nodes.values()}) > len(owners)


def _may_return(evidence: Evidence) -> bool:
    """Return whether a node that does not answer may own slots that no other node has, and come back with their keys.

    This is so even if all other nodes have forgotten it. Only a node that they show as a replica owns none.
    """
    nodes = answering_nodes(evidence.views)
    if len(nodes) == len(evidence.views):
        return False
    lines = [peer for view in nodes.values() for peer in view.peers.values()]
    replicas = {evidence.silent_at(peer) for peer in lines if peer.role == "replica"}
    return not evidence.views.keys() - nodes.keys() <= replicas


def _slots_down(
    evidence: Evidence, silent: Collection[Peer], absent: frozenset[int], explained: Collection[str]
) -> Iterator[Finding]:
    """Find slots of nodes that do not answer this tool, and that other nodes report as failing."""
    # A node that some nodes still reach is not down.
    alive = {peer.id for peer in silent if not peer.faults}
    # A node that does not know the address of another one shows it without a host.
    lines = sorted(silent, key=lambda peer: bool(peer.address.host))
    down = {peer.id: peer for peer in lines if peer.id not in alive}
    for peer in down.values():
        name = evidence.silent_at(peer)
        if name in explained:
            continue
        theirs = expand(peer.slots) & absent
        if not theirs:
            continue
        repairs = list(_replace_owner(evidence, peer, name))
        # While other nodes do not answer, there is no advice: they may have the keys, and are reported themselves.
        if not repairs:
            continue
        words = f"{name or _address_or_id(peer)}, which does not answer, has {slots_text(theirs)}"
        choices = "; or ".join(repair.text for repair in repairs)
        yield Finding("", "slots-down", words, choices, turn=max(repair.turn for repair in repairs))


def _address_or_id(peer: Peer) -> str:
    if peer.address.host:
        return str(peer.address)
    return short_id(peer.id)


def _replace_owner(evidence: Evidence, owner: Peer, name: str) -> Iterator[_Repair]:
    """Yield what can be done about a dead primary. Its `name` is "" if it is none of the nodes that were asked."""
    nodes = answering_nodes(evidence.views)
    silent = evidence.views.keys() - nodes.keys()
    # Without a host, its server has lost all data, and has another node id now.
    if owner.address.host:
        if name:
            yield _Repair(evidence.start_again, evidence.if_managed(Turn.START))
        else:
            yield _Repair("start it again", Turn.FIRST)
    following = [each for each, view in nodes.items() if view.myself.primary == owner.id]
    if following:
        yield _take_over(evidence, best_copy(following, nodes), only_owner_silent=bool(name) and silent == {name})
    elif not silent:
        forget = evidence.call(f"CLUSTER FORGET {owner.id}")
        yield _Repair(f"if its data is lost, make every node forget it: {forget}", Turn.FIRST)


def _take_over(evidence: Evidence, replica: str, *, only_owner_silent: bool) -> _Repair:
    """Return how a replica takes over the slots of its dead primary."""
    nodes = answering_nodes(evidence.views)
    # `valkey-bootstrap failover` refuses to work if anything else is wrong.
    if only_owner_silent:
        takeover = evidence.command("failover", replica)
        turn = Turn.START
    else:
        takeover = evidence.call("CLUSTER FAILOVER TAKEOVER", node=replica)
        turn = Turn.FIRST
    if nodes[replica].synced:
        words = f"let its replica take over, without the writes that it has not received: {takeover}"
    else:
        # The replica was restarted since then. An empty server at the old address would make it empty, too.
        words = f"before you replace it, let {replica} take over, which has the keys of its last start: {takeover}"
    if _split(nodes) and not evidence.cluster:
        words = f"if it does not answer on other machines either (the network may be split), {words}"
    return _Repair(words, turn)


def _half_moved(evidence: Evidence, holders: Collection[str]) -> Iterator[Finding]:
    """Find slots whose move was interrupted.

    Both primaries may report the same slot as open. The finding is then for the one that gives the slot away.
    """
    nodes = answering_nodes(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    # A replica repeats the open slots of its primary.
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
            repair = f"finish the move, unless a command is still at work on it: {evidence.repair_command()}"
            lines = tuple(_describe_opening(each, names) for each in mine)
            yield Finding(name, "open-slots", words, repair, evidence=lines, turn=Turn.START)


def _describe_opening(opening: Opening, names: Mapping[str, str]) -> str:
    """Return text such as ``migrating slot 7 to valkey1``. `names` has the name of each node id."""
    other = names.get(opening.other, short_id(opening.other))
    preposition = "to" if opening.direction == "migrating" else "from"
    return f"{opening.direction} slot {opening.slot} {preposition} {other}"


def epochs(evidence: Evidence) -> Iterator[Finding]:
    nodes = answering_nodes(evidence.views)
    words = "is a replica, but other nodes show it as a primary without slots: they know it with a higher config epoch"
    for holder, replica, leader in trapped_replicas(nodes):
        known = nodes[holder].peers[nodes[replica].id].epoch
        own = nodes[leader].epoch
        repair = f"raise the epoch of its primary: {evidence.repair_command()}"
        line = f"{holder} knows it with epoch {known}, and its primary with {own}"
        yield Finding(replica, "epoch-trap", words, repair, "config epoch", (line,), turn=Turn.START)


def topology(evidence: Evidence, agreement: Agreement) -> Iterator[Finding]:
    """Find topologies that a single failure can break: too few primaries, or a replica on its primary's machine."""
    layout = agreement.layout
    if layout is None:
        return
    serving = [shard for shard in layout.shards if shard.slots]
    # A primary that does not answer is missing here, but it still counts.
    if 0 < len(serving) < FAILOVER_PRIMARIES and len(answering_nodes(evidence.views)) == len(evidence.views):
        words = "there is no automatic failover: that needs 3 primaries"
        repair = "use 3 primaries or more, with replicas"
        if evidence.cluster:
            _, flags = failover_needs([len(shard.replicas) for shard in serving])
            repair += f": `valkey-bootstrap scale {evidence.cluster} {flags}`"
        yield Finding("", "few-primaries", words, repair, level="warning", turn=evidence.if_managed(Turn.GROW))
    hosts = _hosts(evidence)
    if len(set(hosts.values())) < 2:
        return
    for shard in serving:
        for replica in shard.replicas:
            if hosts.get(replica) is not None and hosts.get(replica) == hosts.get(shard.primary):
                words = f"is on the same machine as its primary {shard.primary}: {hosts[replica]}"
                repair = _move_apart(evidence, layout, shard, replica, hosts)
                yield Finding(replica, "shares-host", words, repair, level="warning")


def _move_apart(evidence: Evidence, layout: Layout, shard: Shard, replica: str, hosts: Mapping[str, str]) -> str:
    """Return how to move a replica away from its primary's machine. Replicas stay as evenly spread as before."""

    def follow(name: str, primary: str) -> str:
        return evidence.call(f"CLUSTER REPLICATE {answering_nodes(evidence.views)[primary].id}", node=name)

    away = [each for each in layout.shards if each.slots and hosts.get(each.primary) != hosts[replica]]
    for other in sorted(away, key=lambda each: len(each.replicas)):
        if len(other.replicas) < len(shard.replicas):
            return f"make it a replica of {other.primary}: {follow(replica, other.primary)}"
        for each in other.replicas:
            if hosts.get(each) != hosts[replica]:
                exchange = f"{follow(replica, other.primary)}, then {follow(each, shard.primary)}"
                return f"exchange it with {each}, a replica of {other.primary}: {exchange}"
    return "add a replica on another machine: no present one could take its place"


def redundancy(evidence: Evidence, agreement: Agreement) -> Iterator[Finding]:
    """Find primaries that have lost their replicas, and nodes that could replace the lost replicas."""
    for gap in lost_redundancy(evidence.views, agreement):
        if gap.node in evidence.barred:
            # The replica connects again and again, which looks like copying. `replication` reports the cause.
            continue
        repair = _restore_redundancy(evidence, gap)
        yield Finding(gap.node, "redundancy", gap.text, repair.text, level="warning", turn=repair.turn)


def _restore_redundancy(evidence: Evidence, gap: Gap) -> _Repair:
    if gap.spare == gap.node:
        return _Repair(f"make it a replica again: {evidence.repair_command()}", Turn.START)
    if gap.spare:
        primary_id = answering_nodes(evidence.views)[gap.primary].id
        replicate = evidence.call(f"CLUSTER REPLICATE {primary_id}", node=gap.spare)
        return _Repair(f"make {gap.spare} a replica of {gap.primary}: {replicate}", Turn.FIRST)
    if not gap.primary:
        return _Repair(f"wait until it is done: {evidence.command('wait')}", Turn.WAIT)
    # External servers are started by other means.
    new = () if evidence.cluster else ("HOST:PORT",)
    return _Repair(f"add a replica: {evidence.command('add-node', *new, '--replica-of', gap.primary)}", Turn.GROW)


def _hosts(evidence: Evidence) -> Mapping[str, str]:
    """Node name -> its machine: the declared one, or for external servers the host of its address."""
    if evidence.places:
        return {name: place.host for name, place in evidence.places.items()}
    return {name: where.meet.host for name, where in evidence.nodes.items()}
