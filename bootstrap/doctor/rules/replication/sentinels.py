"""Finds problems that prevent responding Sentinels from performing a failover."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from functools import partial

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, Configure, ManualAction, RepairAction, Wait
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, SentinelAccess, monitored_instances
from valkey_bootstrap.doctor.rules.replication.monitor_commands import (
    sentinel_monitor_commands,
    sentinel_remove_commands,
)
from valkey_bootstrap.doctor.rules.replication.roles import failover_risk_level
from valkey_bootstrap.planning.modes import majority
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue
from valkey_bootstrap.reconcile.rules.replication_health import check_replication_converged
from valkey_bootstrap.reconcile.rules.replication_views import SentinelView
from valkey_bootstrap.text import listing, plural, short_id

INCOMPLETE_DISCOVERY_CAUSES = (
    "sentinel-login",
    "sentinel-no-link",
    "sentinel-not-ready",
    "sentinel-forbidden",
    "same-node-id",
)
"""The causes that can prevent a Sentinel from discovering all nodes."""

_DEFAULT_REPLICA_PRIORITY = "100"

_FAILOVER_SECONDS = 10
"""How long Sentinels may take to promote a replica once they have flagged its primary. They usually need about 1 s."""


def check_sentinels(evidence: ReplicationEvidence, faulty: Collection[str]) -> Iterator[Finding]:
    """Find the first fault of each Sentinel, ignoring its reports about the `faulty` nodes."""
    issues = check_replication_converged(evidence.views).issues_of("sentinel")
    # If two Sentinels share an id, their peers list only one of them at a time and flip between the two.
    counts = Counter(evidence.sentinel_ids.values())
    faulty = {*faulty, *(name for name, sentinel_id in evidence.sentinel_ids.items() if counts[sentinel_id] > 1)}
    for name, sentinel in evidence.responding_sentinels.items():
        if name not in faulty:
            own_issues = [issue for issue in issues if issue.node == name and issue.about and issue.about not in faulty]
            yield from _find_first_fault(evidence, sentinel, own_issues, faulty)


def _find_first_fault(
    evidence: ReplicationEvidence, sentinel: SentinelView, issues: Collection[HealthIssue], faulty: Collection[str]
) -> Iterator[Finding]:
    name = sentinel.id
    primary = evidence.primary
    instances = monitored_instances(sentinel)
    unreachable = [issue.about for issue in issues if issue.about in instances and instances[issue.about].faults]
    unreachable = [node for node in unreachable if {"s_down", "disconnected"}.intersection(instances[node].faults)]

    # Case 1: it monitors no server, or the wrong one.
    if sentinel.leader is None:
        yield _report_wrong_primary(evidence, sentinel, f"is not monitoring {evidence.primary_name}")
    elif primary is not None and sentinel.named != primary:
        yield _report_wrong_primary(
            evidence, sentinel, f"sends clients to {sentinel.named}, but {primary} is the primary"
        )

    # Case 2: it is in TILT mode, and does not trust its clock.
    elif sentinel.tilt:
        message = "is in TILT mode after a stall and does not participate in failovers"
        action = evidence.rewrite_config_or(name, Wait("wait until it has run for 30 s without a stall"))
        yield Finding(name, "sentinel-tilt", message, needs=(action,))

    # Case 3: it cannot reach nodes that the doctor can.
    elif unreachable:
        observed = tuple(
            f"it reports {instances[node].address} as {','.join(instances[node].faults)}" for node in unreachable
        )
        manual_advice = "check the firewall and the TLS settings; in a container, 127.0.0.1 cannot reach other nodes"
        message = f"cannot reach {listing(unreachable, 3)}"
        yield Finding(
            name,
            "sentinel-no-link",
            message,
            evidence=observed,
            needs=(evidence.rewrite_config_or(name, manual_advice),),
        )

    # Case 4: its view of the nodes is stale. It discovers them through the primary.
    elif issues and primary not in faulty:
        yield _report_not_ready(evidence, sentinel, issues)


def _report_not_ready(
    evidence: ReplicationEvidence, sentinel: SentinelView, issues: Collection[HealthIssue]
) -> Finding:
    name = sentinel.id
    advice: str | Wait = Wait("wait up to 10 s for it to poll all nodes")
    if evidence.waited_for_sentinels:
        advice = (
            "waiting will not help: see its log, and check that all Sentinels monitor the primary at one address and"
            " that each node announces a unique address (`replica-announce-ip`, `sentinel announce-ip`)"
        )
        if sentinel.leader and "failover_in_progress" in sentinel.leader.faults:
            advice = "check its log to see which failover step is stuck; it aborts after its `failover-timeout`"
    message = "responds, but is not ready for a failover"
    observed = tuple(f"it {issue.text}" for issue in issues)
    return Finding(
        name, "sentinel-not-ready", message, evidence=observed, needs=(evidence.rewrite_config_or(name, advice),)
    )


def _report_wrong_primary(evidence: ReplicationEvidence, sentinel: SentinelView, message: str) -> Finding:
    name = sentinel.id
    primary = evidence.primary
    advice = "add a `sentinel monitor` line for the primary to its configuration file and restart it"
    if primary is not None and not evidence.cluster:
        # All of them must forget the wrong server first, or they would relearn it from each other.
        misled = [peer for peer, view in evidence.responding_sentinels.items() if view.named != primary]
        commands = (sentinel_remove_commands(evidence, misled), sentinel_monitor_commands(evidence, misled, primary))
        advice = f"make {listing(misled, 3)} monitor {primary}: {', then '.join(filter(None, commands))}"
    action = evidence.rewrite_config_or(name, advice)
    return Finding(name, "sentinel-misled", message, setting="monitor", needs=(action,))


def check_duplicate_ids(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find Sentinels that share a `myid`. Each takes the other's hello messages for its own, and peers see only one."""
    finding = partial(Finding, cause="same-node-id", setting="myid")
    repair = "delete the `sentinel myid` line from its configuration file, and start it again"
    name_by_id: dict[str, str] = {}
    for name, sentinel_id in evidence.sentinel_ids.items():
        other = name_by_id.setdefault(sentinel_id, name)
        if other != name:
            message = f"has the same ID as {other}: one configuration file is a copy of the other"
            yield finding(name, text=message, needs=(evidence.rewrite_config_or(name, f"stop it, {repair}"),))
    # The doctor sees such a Sentinel only if the user passes its address, but each one connects to the servers.
    server = evidence.primary or min(evidence.sentinel_access, default="")
    connections = evidence.sentinel_access.get(server, SentinelAccess()).connections
    for sentinel_id, name in name_by_id.items():
        views = [
            view for view in evidence.responding_sentinels.values() if evidence.sentinel_ids.get(view.id) == sentinel_id
        ]
        expected = sum(_count_expected_connections(view, server) for view in views)
        connected = sum(sentinel_id.startswith(prefix) for prefix in connections)
        if connected > expected > 0 and not evidence.cluster:
            message = "another Sentinel has the same ID: one configuration file is a copy of the other"
            observed = (f"{server} has connections from {connected} Sentinels with ID {short_id(sentinel_id)}",)
            yield finding(
                name, text=message, repair=f"stop all other Sentinels with this ID, {repair}", evidence=observed
            )


def _count_expected_connections(sentinel: SentinelView, server: str) -> int:
    """Count a Sentinel's expected connections to a server: one per monitored name, plus one per extra address."""
    return sentinel.monitored + max(0, sentinel.listed_servers.count(server) - 1)


def has_unknown_sentinels(evidence: ReplicationEvidence) -> bool:
    """Return whether a server has connections from more Sentinels than respond to the doctor."""
    sentinels = evidence.responding_sentinels.values()
    return any(
        len(access.connections) > sum(_count_expected_connections(view, server) for view in sentinels)
        for server, access in evidence.sentinel_access.items()
    )


def failover_advice(evidence: ReplicationEvidence, lost: str) -> str:
    """Advise how to have the Sentinels replace a lost primary. Return "" if they cannot, or should have by now."""
    promotable = {name for name, view in evidence.responding_servers.items() if view.priority and view.keys}
    absent = [name for name in evidence.sentinels if name not in evidence.responding_sentinels]
    for name, sentinel in evidence.responding_sentinels.items():
        primary = sentinel.leader
        candidates = promotable & {replica.name for replica in sentinel.replicas.values() if not replica.faults}
        if primary is None or primary.name != lost or sentinel.tilt or not candidates:
            continue
        has_votes = _count_voters(evidence, sentinel) >= _votes_needed(sentinel)
        if has_votes and primary.down_age <= _FAILOVER_SECONDS:
            detection = 0 if primary.down_age else int(sentinel.options.get("down-after-milliseconds", 0)) // 1000
            return f"wait up to {detection + _FAILOVER_SECONDS} s for the Sentinels to fail over"
        # A Sentinel refuses a forced failover during its own election, and may choose an empty replica.
        is_electing = "failover_in_progress" in primary.faults
        has_empty = any(not view.keys for view in evidence.responding_servers.values())
        if absent and not (has_votes or is_electing or has_empty):
            # A forced failover needs no votes and raises the epoch, so the other Sentinels accept it on their return.
            force = evidence.call_command("SENTINEL FAILOVER", evidence.primary_name, nodes=[name])
            return f"force a failover: {force}; then start {listing(absent, 3)} again"
    return ""


def check_quorum(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Check that some Sentinel can get the votes for a failover: its quorum, and a majority of those it knows."""
    monitoring = [view for view in evidence.responding_sentinels.values() if view.leader is not None]
    if not monitoring or any(_count_voters(evidence, view) >= _votes_needed(view) for view in monitoring):
        return
    best = max(monitoring, key=lambda view: _count_voters(evidence, view))
    known = len(best.others) + 1
    message = f"a failover needs {plural(_votes_needed(best), 'Sentinel')}"
    total = max(known, len(evidence.sentinels))
    if _votes_needed(best) <= total:
        # Other findings give the cause, and explain how to recover these Sentinels.
        message += f", but only {_count_voters(evidence, best)} of {total} can vote"
        recovery = (CompleteFormation("bring the other Sentinels back"),) if evidence.cluster else ()
        yield Finding("", "too-few-sentinels", message, level=failover_risk_level(evidence), needs=recovery)
        return
    if evidence.primary is None:
        return
    names = [view.id for view in monitoring]
    actions: list[RepairAction] = [evidence.rewrite_config_or(name, "") for name in names]
    if not evidence.cluster:
        lower_quorum = evidence.call_command(
            "SENTINEL SET", evidence.primary_name, "quorum", str(majority(known)), nodes=names
        )
        actions = [ManualAction(f"start more Sentinels, or lower the quorum: {lower_quorum}")]
    message += f", but there {'is' if known == 1 else 'are'} only {known}"
    yield Finding(
        "", "too-few-sentinels", message, setting="quorum", level=failover_risk_level(evidence), needs=tuple(actions)
    )


def _votes_needed(sentinel: SentinelView) -> int:
    return max(sentinel.quorum, majority(len(sentinel.others) + 1))


def _count_voters(evidence: ReplicationEvidence, sentinel: SentinelView) -> int:
    """Return how many Sentinels, itself included, could vote for this one. A peer may have just exited."""
    peers = [name for name, peer in sentinel.others.items() if not (peer.faults or peer.refused)]
    return 1 + sum(name in evidence.responding_sentinels or evidence.is_reachable_by_sentinels(name) for name in peers)


def check_promotable_replicas(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find a primary that has no replica that the Sentinels would promote."""
    primary = evidence.primary
    if primary is None or not evidence.responding_sentinels:
        return
    replicas = {name: view for name, view in evidence.responding_servers.items() if view.follows is not None}
    if replicas and not any(view.priority for view in replicas.values()):
        key = "replica-priority"
        action = Configure("allow its replicas to be promoted", key, _DEFAULT_REPLICA_PRIORITY, tuple(replicas))
        message = "has no replica that Sentinels can promote"
        yield Finding(
            primary, "no-successor", message, setting=key, level=failover_risk_level(evidence), needs=(action,)
        )
    # If a managed deployment has no replicas, the user requested that.
    if not evidence.cluster and len(evidence.nodes) - len(evidence.sentinels) == 1:
        addr = evidence.advertised_address(primary)
        repair = (
            f"start a server with `replicaof {addr.host} {addr.port}`; if one is running but never connected, as with a"
            " wrong `masterauth`, also pass its address to the doctor"
        )
        yield Finding(primary, "no-successor", "has no replica known to the Sentinels", repair, level="warning")


def check_stale_entries(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find dead nodes that managed Sentinels still remember. Dead Sentinels count towards the majority."""
    for name, sentinel in evidence.responding_sentinels.items():
        instances = {**sentinel.replicas, **sentinel.others}
        stale = [node for node, instance in instances.items() if node not in evidence.nodes and instance.faults]
        if stale and evidence.cluster:
            message = f"still lists {listing(stale, 3)}, which is not part of this deployment"
            yield Finding(name, "lost-node", message, level="warning", needs=(evidence.rewrite_config_or(name, ""),))
