"""Finds problems that prevent responding Sentinels from performing a failover."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from functools import partial

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, Configure, ManualAction, RepairAction, Wait
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, SentinelAccess, watched_by
from valkey_bootstrap.doctor.rules.replication.monitoring import monitor_commands, remove_commands
from valkey_bootstrap.doctor.rules.replication.roles import unready_level
from valkey_bootstrap.planning.modes import majority
from valkey_bootstrap.planning.text import listing, plural, short_id
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue
from valkey_bootstrap.reconcile.rules.replication_health import agree_replicated
from valkey_bootstrap.reconcile.rules.replication_views import SentinelView

UNINFORMED = ("sentinel-login", "sentinel-no-link", "sentinel-not-ready", "sentinel-forbidden", "same-node-id")
"""The causes that can prevent a Sentinel from discovering all nodes."""

_USUAL_PRIORITY = "100"

_FAILOVER_SECONDS = 10
"""How long Sentinels may take to promote a replica once they have flagged its primary. They usually need about 1 s."""


def faulty_sentinels(evidence: ReplicationEvidence, blamed: Collection[str]) -> Iterator[Finding]:
    """Find the first fault of each Sentinel, ignoring its reports about the `faulty` nodes."""
    doubts = agree_replicated(evidence.views).of("sentinel")
    # If two Sentinels share an id, their peers list only one of them at a time and flip between the two.
    counts = Counter(evidence.sentinel_ids.values())
    blamed = {*blamed, *(name for name, own_id in evidence.sentinel_ids.items() if counts[own_id] > 1)}
    for name, sentinel in evidence.answering_sentinels.items():
        if name not in blamed:
            own = [doubt for doubt in doubts if doubt.node == name and doubt.about and doubt.about not in blamed]
            yield from _first_fault(evidence, sentinel, own, blamed)


def _first_fault(
    evidence: ReplicationEvidence, sentinel: SentinelView, doubts: Collection[HealthIssue], blamed: Collection[str]
) -> Iterator[Finding]:
    name = sentinel.id
    primary = evidence.primary
    watched = watched_by(sentinel)
    cut_off = [doubt.about for doubt in doubts if doubt.about in watched and watched[doubt.about].faults]
    cut_off = [each for each in cut_off if {"s_down", "disconnected"}.intersection(watched[each].faults)]

    # Case 1: it monitors no server, or the wrong one.
    if sentinel.leader is None:
        yield _watches_other(evidence, sentinel, f"does not watch {evidence.primary_name}")
    elif primary is not None and sentinel.named != primary:
        yield _watches_other(evidence, sentinel, f"sends clients to {sentinel.named}, but {primary} is the primary")

    # Case 2: it is in TILT mode, and does not trust its clock.
    elif sentinel.tilt:
        words = "is in TILT mode after a stall, and takes no part in failovers"
        need = evidence.rewrite_or(name, Wait("wait until it has run for 30 s without a stall"))
        yield Finding(name, "sentinel-tilt", words, needs=(need,))

    # Case 3: it cannot reach nodes that the doctor can.
    elif cut_off:
        seen = tuple(f"it reports {watched[each].address} as {','.join(watched[each].faults)}" for each in cut_off)
        by_hand = "check the firewall and the TLS settings; in a container, 127.0.0.1 leads to no other node"
        words = f"does not reach {listing(cut_off, 3)}"
        yield Finding(name, "sentinel-no-link", words, evidence=seen, needs=(evidence.rewrite_or(name, by_hand),))

    # Case 4: its view of the nodes is stale. It discovers them through the primary.
    elif doubts and primary not in blamed:
        yield _not_ready(evidence, sentinel, doubts)


def _not_ready(evidence: ReplicationEvidence, sentinel: SentinelView, doubts: Collection[HealthIssue]) -> Finding:
    name = sentinel.id
    advice: str | Wait = Wait("wait until it has asked all nodes, up to 10 s")
    if evidence.waited_for_sentinels:
        advice = (
            "waiting does not help: see its log, and check that all Sentinels monitor the primary at one address, and"
            " that each node announces an address of its own (`replica-announce-ip`, `sentinel announce-ip`)"
        )
        if sentinel.leader and "failover_in_progress" in sentinel.leader.faults:
            advice = "see in its log which step of the failover hangs; it gives up after its `failover-timeout`"
    words = "answers, but is not ready for a failover"
    seen = tuple(f"it {doubt.text}" for doubt in doubts)
    return Finding(name, "sentinel-not-ready", words, evidence=seen, needs=(evidence.rewrite_or(name, advice),))


def _watches_other(evidence: ReplicationEvidence, sentinel: SentinelView, words: str) -> Finding:
    name = sentinel.id
    primary = evidence.primary
    by_hand = "write a line `sentinel monitor` for the primary in its configuration file, and restart it"
    if primary is not None and not evidence.cluster:
        # All of them must forget the wrong server first, or they would relearn it from each other.
        misled = [each for each, view in evidence.answering_sentinels.items() if view.named != primary]
        commands = (remove_commands(evidence, misled), monitor_commands(evidence, misled, primary))
        by_hand = f"let {listing(misled, 3)} watch {primary}: {', then '.join(filter(None, commands))}"
    need = evidence.rewrite_or(name, by_hand)
    return Finding(name, "sentinel-misled", words, setting="monitor", needs=(need,))


def same_ids(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find Sentinels that share a `myid`. Each takes the other's hello messages for its own, and peers see only one."""
    finding = partial(Finding, cause="same-node-id", setting="myid")
    repair = "delete the line `sentinel myid` from its configuration file, and start it again"
    first: dict[str, str] = {}
    for name, own_id in evidence.sentinel_ids.items():
        other = first.setdefault(own_id, name)
        if other != name:
            words = f"has the same id as {other}: the configuration file of one of them is a copy"
            yield finding(name, text=words, needs=(evidence.rewrite_or(name, f"stop it, {repair}"),))
    # The doctor sees such a Sentinel only if the user passes its address, but each one connects to the servers.
    server = evidence.primary or min(evidence.sentinel_access, default="")
    connections = evidence.sentinel_access.get(server, SentinelAccess()).connections
    for own_id, name in first.items():
        known = [view for view in evidence.answering_sentinels.values() if evidence.sentinel_ids.get(view.id) == own_id]
        expected = sum(_connections_expected(view, server) for view in known)
        connected = sum(own_id.startswith(prefix) for prefix in connections)
        if connected > expected > 0 and not evidence.cluster:
            words = "another Sentinel has the same id: the configuration file of one of them is a copy"
            seen = (f"{server} has connections from {connected} Sentinels with the id {short_id(own_id)}",)
            yield finding(name, text=words, repair=f"stop each other Sentinel with this id, {repair}", evidence=seen)


def _connections_expected(sentinel: SentinelView, server: str) -> int:
    """Count a Sentinel's expected connections to a server: one per monitored name, plus one per extra address."""
    return sentinel.monitored + max(0, sentinel.listed_servers.count(server) - 1)


def has_unknown_sentinels(evidence: ReplicationEvidence) -> bool:
    """Return whether a server has connections from more Sentinels than respond to the doctor."""
    sentinels = evidence.answering_sentinels.values()
    return any(
        len(access.connections) > sum(_connections_expected(view, server) for view in sentinels)
        for server, access in evidence.sentinel_access.items()
    )


def pending_failover(evidence: ReplicationEvidence, lost: str) -> str:
    """Advise how to have the Sentinels replace a lost primary. Return "" if they cannot, or should have by now."""
    promotable = {name for name, view in evidence.answering_servers.items() if view.priority and view.keys}
    absent = [name for name in evidence.sentinels if name not in evidence.answering_sentinels]
    for name, sentinel in evidence.answering_sentinels.items():
        leader = sentinel.leader
        candidates = promotable & {each.name for each in sentinel.replicas.values() if not each.faults}
        if leader is None or leader.name != lost or sentinel.tilt or not candidates:
            continue
        has_votes = _voters(evidence, sentinel) >= _votes_needed(sentinel)
        if has_votes and leader.down_age <= _FAILOVER_SECONDS:
            detection = 0 if leader.down_age else int(sentinel.options.get("down-after-milliseconds", 0)) // 1000
            return f"wait up to {detection + _FAILOVER_SECONDS} s for the Sentinels' failover"
        # A Sentinel refuses a forced failover during its own election, and may choose an empty replica.
        is_electing = "failover_in_progress" in leader.faults
        has_empty = any(not view.keys for view in evidence.answering_servers.values())
        if absent and not (has_votes or is_electing or has_empty):
            # A forced failover needs no votes and raises the epoch, so the other Sentinels accept it on their return.
            force = evidence.call("SENTINEL FAILOVER", evidence.primary_name, nodes=[name])
            return f"force a failover: {force}; then start {listing(absent, 3)} again"
    return ""


def too_few(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Check that some Sentinel can get the votes for a failover: its quorum, and a majority of those it knows."""
    watching = [view for view in evidence.answering_sentinels.values() if view.leader is not None]
    if not watching or any(_voters(evidence, view) >= _votes_needed(view) for view in watching):
        return
    best = max(watching, key=lambda view: _voters(evidence, view))
    known = len(best.others) + 1
    words = f"a failover needs {plural(_votes_needed(best), 'Sentinel')}"
    total = max(known, len(evidence.sentinels))
    if _votes_needed(best) <= total:
        # Other findings give the cause, and explain how to recover these Sentinels.
        words += f", but only {_voters(evidence, best)} of {total} can vote"
        back = (CompleteFormation("bring the other Sentinels back"),) if evidence.cluster else ()
        yield Finding("", "too-few-sentinels", words, level=unready_level(evidence), needs=back)
        return
    if evidence.primary is None:
        return
    names = [view.id for view in watching]
    needs: list[RepairAction] = [evidence.rewrite_or(name, "") for name in names]
    if not evidence.cluster:
        lower = evidence.call("SENTINEL SET", evidence.primary_name, "quorum", str(majority(known)), nodes=names)
        needs = [ManualAction(f"start more Sentinels, or lower the quorum: {lower}")]
    words += f", but there {'is' if known == 1 else 'are'} only {known}"
    yield Finding("", "too-few-sentinels", words, setting="quorum", level=unready_level(evidence), needs=tuple(needs))


def _votes_needed(sentinel: SentinelView) -> int:
    return max(sentinel.quorum, majority(len(sentinel.others) + 1))


def _voters(evidence: ReplicationEvidence, sentinel: SentinelView) -> int:
    """Return how many Sentinels, itself included, could vote for this one. A peer may have just exited."""
    peers = [name for name, peer in sentinel.others.items() if not (peer.faults or peer.refused)]
    return 1 + sum(name in evidence.answering_sentinels or evidence.works_for_sentinels(name) for name in peers)


def without_successor(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find a primary that has no replica that the Sentinels would promote."""
    primary = evidence.primary
    if primary is None or not evidence.answering_sentinels:
        return
    replicas = {name: view for name, view in evidence.answering_servers.items() if view.follows is not None}
    if replicas and not any(view.priority for view in replicas.values()):
        key = "replica-priority"
        need = Configure("let them be promoted", key, _USUAL_PRIORITY, tuple(replicas))
        words = "has no replica that Sentinels may promote"
        yield Finding(primary, "no-successor", words, setting=key, level=unready_level(evidence), needs=(need,))
    # If a managed deployment has no replicas, the user requested that.
    if not evidence.cluster and len(evidence.nodes) - len(evidence.sentinels) == 1:
        where = evidence.handed_out(primary)
        repair = (
            f"start a server with `replicaof {where.host} {where.port}`; if one runs, but has never got in, as with a"
            " wrong `masterauth`, give the doctor its address, too"
        )
        yield Finding(primary, "no-successor", "has no replica that Sentinels know", repair, level="warning")


def strangers(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find dead nodes that managed Sentinels still remember. Dead Sentinels count towards the majority."""
    for name, sentinel in evidence.answering_sentinels.items():
        listed = {**sentinel.replicas, **sentinel.others}
        gone = [each for each, watched in listed.items() if each not in evidence.nodes and watched.faults]
        if gone and evidence.cluster:
            words = f"remembers {listing(gone, 3)}, which is no node of this deployment"
            yield Finding(name, "lost-node", words, level="warning", needs=(evidence.rewrite_or(name, ""),))
