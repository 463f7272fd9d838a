"""Finds what keeps Sentinels that answer from a failover."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.needs import Complete, Configure, Direct, Need, Wait
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence, watched_by
from valkey_bootstrap.doctor.rules.replicated.roles import unready_level
from valkey_bootstrap.planning.modes import majority
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.rules.agreement import Doubt
from valkey_bootstrap.reconcile.rules.replicated_agreement import agree_replicated
from valkey_bootstrap.reconcile.rules.replicated_views import SentinelView

UNINFORMED = ("sentinel-login", "sentinel-no-link", "sentinel-not-ready")
"""The causes with which a Sentinel may not know all nodes."""

_USUAL_PRIORITY = "100"


def faulty_sentinels(evidence: ReplicatedEvidence, blamed: Collection[str]) -> Iterator[Finding]:
    """Find the first fault of each Sentinel. What it reports about the `blamed` nodes does not count."""
    doubts = agree_replicated(evidence.views).of("sentinel")
    for name, sentinel in evidence.answering_sentinels.items():
        if name not in blamed:
            own = [doubt for doubt in doubts if doubt.node == name and doubt.about and doubt.about not in blamed]
            yield from _first_fault(evidence, sentinel, own, blamed)


def _first_fault(
    evidence: ReplicatedEvidence, sentinel: SentinelView, doubts: Collection[Doubt], blamed: Collection[str]
) -> Iterator[Finding]:
    name = sentinel.id
    primary = evidence.primary
    watched = watched_by(sentinel)
    cut_off = [doubt.about for doubt in doubts if doubt.about in watched and watched[doubt.about].faults]
    cut_off = [each for each in cut_off if {"s_down", "disconnected"}.intersection(watched[each].faults)]

    # Case 1: it watches no server, or the wrong one.
    if sentinel.leader is None:
        yield _watches_other(evidence, sentinel, f"does not watch {evidence.primary_name}")
    elif primary is not None and sentinel.named != primary:
        yield _watches_other(evidence, sentinel, f"sends clients to {sentinel.named}, but {primary} is the primary")

    # Case 2: it distrusts its clock.
    elif sentinel.tilt:
        words = "is in TILT mode after a stall, and takes no part in failovers"
        need = evidence.rewrite_or(name, Wait("wait until it has run for 30 s without a stall"))
        yield Finding(name, "sentinel-tilt", words, needs=(need,))

    # Case 3: it does not reach nodes that the doctor reaches.
    elif cut_off:
        seen = tuple(f"it reports {watched[each].address} as {','.join(watched[each].faults)}" for each in cut_off)
        by_hand = "check the firewall and the TLS settings; in a container, 127.0.0.1 leads to no other node"
        words = f"does not reach {listing(cut_off, 3)}"
        yield Finding(name, "sentinel-no-link", words, evidence=seen, needs=(evidence.rewrite_or(name, by_hand),))

    # Case 4: its picture of the nodes is old. It learns of them from the primary.
    elif doubts and primary not in blamed:
        need = evidence.rewrite_or(name, Wait("wait until it has asked all nodes, up to 10 s"))
        seen = tuple(f"it {doubt.text}" for doubt in doubts)
        yield Finding(
            name, "sentinel-not-ready", "answers, but is not ready for a failover", "", "", seen, needs=(need,)
        )


def _watches_other(evidence: ReplicatedEvidence, sentinel: SentinelView, words: str) -> Finding:
    name = sentinel.id
    primary = evidence.primary
    by_hand = "write a line `sentinel monitor` for the primary in its configuration file, and restart it"
    if primary is not None and not evidence.cluster:
        where = evidence.handed_out(primary)
        quorum = max(view.quorum for view in evidence.answering_sentinels.values())
        arguments = (evidence.primary_name, where.host, str(where.port), str(quorum))
        commands = evidence.call("SENTINEL MONITOR", *arguments, nodes=[name])
        if sentinel.leader is not None:
            commands = f"{evidence.call('SENTINEL REMOVE', evidence.primary_name, nodes=[name])}, then {commands}"
        by_hand = f"let it watch {primary}: {commands}; then set its `auth-pass` and its timeouts again"
    need = evidence.rewrite_or(name, by_hand)
    return Finding(name, "sentinel-misled", words, setting="monitor", needs=(need,))


def too_few(evidence: ReplicatedEvidence) -> Iterator[Finding]:
    """Find out whether any Sentinel could get the votes for a failover: its quorum, and a majority of all it knows."""
    watching = [view for view in evidence.answering_sentinels.values() if view.leader is not None]
    if not watching or any(_voters(evidence, view) >= _votes_needed(view) for view in watching):
        return
    best = max(watching, key=lambda view: _voters(evidence, view))
    known = len(best.others) + 1
    words = f"a failover needs {plural(_votes_needed(best), 'Sentinel')}"
    total = max(known, len(evidence.sentinels))
    if _votes_needed(best) <= total:
        # Other findings say why, and how these Sentinels come back.
        words += f", but only {_voters(evidence, best)} of {total} can vote"
        back = (Complete("bring the other Sentinels back"),) if evidence.cluster else ()
        yield Finding("", "too-few-sentinels", words, level=unready_level(evidence), needs=back)
        return
    if evidence.primary is None:
        return
    names = [view.id for view in watching]
    needs: list[Need] = [evidence.rewrite_or(name, "") for name in names]
    if not evidence.cluster:
        lower = evidence.call("SENTINEL SET", evidence.primary_name, "quorum", str(majority(known)), nodes=names)
        needs = [Direct(f"start more Sentinels, or lower the quorum: {lower}")]
    words += f", but there {'is' if known == 1 else 'are'} only {known}"
    yield Finding("", "too-few-sentinels", words, setting="quorum", level=unready_level(evidence), needs=tuple(needs))


def _votes_needed(sentinel: SentinelView) -> int:
    return max(sentinel.quorum, majority(len(sentinel.others) + 1))


def _voters(evidence: ReplicatedEvidence, sentinel: SentinelView) -> int:
    """Return how many Sentinels, itself included, could vote for this one. A peer may have ended a moment ago."""
    peers = [name for name, peer in sentinel.others.items() if not (peer.faults or peer.refused)]
    return 1 + sum(name in evidence.answering_sentinels or evidence.works_for_sentinels(name) for name in peers)


def without_successor(evidence: ReplicatedEvidence) -> Iterator[Finding]:
    """Find a primary from which the Sentinels would let no replica take over."""
    primary = evidence.primary
    if primary is None or not evidence.answering_sentinels:
        return
    replicas = {name: view for name, view in evidence.answering_servers.items() if view.follows is not None}
    if replicas and not any(view.priority for view in replicas.values()):
        key = "replica-priority"
        need = Configure("let them be promoted", key, _USUAL_PRIORITY, tuple(replicas))
        words = "has no replica that Sentinels may promote"
        yield Finding(primary, "no-successor", words, setting=key, level=unready_level(evidence), needs=(need,))
    # For a deployment of this tool, that was asked for.
    if not evidence.cluster and len(evidence.nodes) - len(evidence.sentinels) == 1:
        where = evidence.handed_out(primary)
        repair = (
            f"start a server with `replicaof {where.host} {where.port}`; if one runs, but has never got in, as with a"
            " wrong `masterauth`, give the doctor its address, too"
        )
        yield Finding(primary, "no-successor", "has no replica that Sentinels know", repair, level="warning")


def strangers(evidence: ReplicatedEvidence) -> Iterator[Finding]:
    """Find dead nodes that the Sentinels of this tool remember. Dead Sentinels count for the majority."""
    for name, sentinel in evidence.answering_sentinels.items():
        listed = {**sentinel.replicas, **sentinel.others}
        gone = [each for each, watched in listed.items() if each not in evidence.nodes and watched.faults]
        if gone and evidence.cluster:
            words = f"remembers {listing(gone, 3)}, which is no node of this deployment"
            yield Finding(name, "lost-node", words, level="warning", needs=(evidence.rewrite_or(name, ""),))
