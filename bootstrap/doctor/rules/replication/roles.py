"""Checks the responding servers for wrong roles, broken replication links and refused writes."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Finding, Level, NodeDetails
from valkey_bootstrap.doctor.repair_actions import AwaitFailover, Configure, Wait
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules.error_replies import explain_error_reply
from valkey_bootstrap.doctor.rules.full_sync import is_sync_active, last_replication_errors, sync_progress
from valkey_bootstrap.doctor.rules.server_health import check_replica_auth, link_failure_lines
from valkey_bootstrap.reconcile.rules.replication_health import syncing_replicas
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import PollFailure
from valkey_bootstrap.text import listing, plural


def failover_risk_level(evidence: ReplicationEvidence) -> Level:
    """Return the level of a finding that affects only failover.

    `status` still reports a managed deployment as healthy in that case. For external Sentinels, the doctor is the only
    check.
    """
    return "warning" if evidence.cluster else "error"


def check_roles(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find a missing primary, a second primary, and replicas of the wrong server."""
    servers = evidence.responding_servers
    primary = evidence.primary
    if primary is None:
        yield from _check_missing_primary(evidence)
        return
    for name, view in servers.items():
        if primary in (name, view.follows):
            continue
        replicaof = evidence.replicaof_commands(primary, [name]) + evidence.config_file_hint
        if not evidence.cluster and _is_failing_over(evidence):
            cause = "wrong-primary" if view.follows else "two-primaries"
            wait = AwaitFailover("wait until the Sentinels have finished it")
            yield Finding(name, cause, f"is not replicating {primary}: a failover is in progress", needs=(wait,))
        elif view.follows is None:
            message = f"is a second primary alongside {primary}: writes to it will be lost"
            advice = f"discard its own writes and make it a replica of {primary}"
            observed = (f"it has {plural(view.key_count, 'key')}", *_describe_sentinel_support(evidence, primary))
            action = evidence.start_or_manual(advice, f"{advice}: {replicaof}")
            yield Finding(name, "two-primaries", message, setting="replicaof", evidence=observed, needs=(action,))
        else:
            action = evidence.start_or_manual("point it at its primary", f"point it at its primary: {replicaof}")
            message = f"replicates {view.follows} instead of {primary}"
            yield Finding(name, "wrong-primary", message, setting="replicaof", needs=(action,))


def _is_failing_over(evidence: ReplicationEvidence) -> bool:
    """Return whether a Sentinel has promoted a replica and is reconfiguring the other servers."""
    primaries = [name for name, view in evidence.responding_servers.items() if view.follows is None]
    return any("promoted" in report.faults for name in primaries for report in evidence.sentinel_reports(name).values())


def _describe_sentinel_support(evidence: ReplicationEvidence, primary: str) -> Iterator[str]:
    sentinels = [name for name, view in evidence.responding_sentinels.items() if view.named == primary]
    if sentinels:
        yield f"{primary} is the primary according to {listing(sentinels, 3)}"


def find_lost_primary(evidence: ReplicationEvidence) -> str:
    """Return the unresponsive server that Sentinels or replicas consider the primary, or "" if there is none."""
    reported_primaries = [view.named for view in evidence.responding_sentinels.values()]
    reported_primaries += [view.follows for view in evidence.responding_servers.values()]
    return next((name for name in reported_primaries if name and isinstance(evidence.views.get(name), PollFailure)), "")


def predict_primary(evidence: ReplicationEvidence) -> str:
    """Return the server that will be the primary after the usual repairs. At least one server must respond."""
    servers = evidence.responding_servers
    known = evidence.primary or evidence.chosen_primary or find_lost_primary(evidence)
    reported_primaries = [view.named for view in evidence.responding_sentinels.values() if view.named in servers]
    return known or next(filter(None, reported_primaries), None) or freshest_replica(list(servers), servers)


def _check_missing_primary(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Report that all servers are replicas, unless they wait for an unresponsive one, which has its own finding."""
    servers = evidence.responding_servers
    if not servers or find_lost_primary(evidence):
        return
    chosen = predict_primary(evidence)
    promote = f"promote {chosen}: {evidence.config_command('REPLICAOF NO ONE', nodes=[chosen])}"
    action = evidence.start_or_manual("promote the correct server", promote)
    observed = tuple(f"{name} replicates {view.follows}" for name, view in servers.items())
    yield Finding("", "no-primary", "all servers are replicas", setting="replicaof", evidence=observed, needs=(action,))


def check_replication_links(evidence: ReplicationEvidence, faulty: Collection[str]) -> Iterator[Finding]:
    """Find replicas that are disconnected from a working primary."""
    primary = evidence.primary
    if primary is None or primary in faulty:
        return
    for name, view in evidence.responding_servers.items():
        if name == primary or name in faulty or view.link == "up":
            continue
        if is_syncing(evidence, name):
            yield _report_still_syncing(evidence, name, primary)
            continue
        auth_finding = check_replica_auth(evidence, name, primary, link_failure_lines(evidence, name))
        if auth_finding is not None:
            yield replace(auth_finding, needs=(*auth_finding.needs, Wait("wait until it is in sync")))
            continue
        message = f"its replication link to {primary} is down"
        repair = f"see the logs of {name} and {primary}"
        finding = Finding(
            name, "replication-down", message, repair, evidence=last_replication_errors(evidence, name, primary)
        )
        yield evidence.restart_if_managed(finding, "restores its settings")


def is_syncing(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether a disconnected replica only needs more time. A rejected replica may also report a full sync."""
    if name in evidence.refused_replicas:
        return False
    sync = evidence.syncs.get(name)
    if sync is None:
        return evidence.responding_servers[name].copying or name in syncing_replicas(evidence.views)
    return sync_progress(evidence, name) == "advances" or is_sync_active(sync)


def _report_still_syncing(evidence: ReplicationEvidence, name: str, primary: str) -> Finding:
    message = f"has not completed a full sync from {primary} yet"
    if evidence.sentinels:
        message += ", but the Sentinels would promote it"
    return Finding(
        name, "no-copy", message, level=failover_risk_level(evidence), needs=(Wait("wait until it is in sync"),)
    )


def check_latent_auth_failures(evidence: ReplicationEvidence, faulty: Collection[str]) -> Iterator[Finding]:
    """Find a wrong `masterauth` that has no effect yet: on the primary, or on a replica that is still connected."""
    primary = evidence.primary
    if primary is None or primary in faulty:
        return
    for name, failure in evidence.auth_failures.items():
        if name in faulty or failure == "no-user":
            continue
        finding = check_replica_auth(evidence, name, primary, ())
        if finding is not None:
            when = "as a replica after a failover" if name == primary else "again if its link drops"
            yield replace(finding, text=f"would fail to authenticate {when}", level="warning")


def check_refused_writes(evidence: ReplicationEvidence) -> Iterator[Finding]:
    for name, reply in evidence.refusals.items():
        if reply.startswith("NOREPLICAS"):
            yield _report_too_few_in_sync(evidence, name, reply)
            continue
        finding = explain_error_reply(evidence, name, reply)
        if finding.cause == "memory-full" and finding.repair:
            finding = replace(finding, repair="delete keys, or add memory to its machine")
        yield finding


def _report_too_few_in_sync(evidence: ReplicationEvidence, name: str, reply: str) -> Finding:
    key = "min-replicas-to-write"
    message = "rejects writes: too few of its replicas are in sync"
    finding = Finding(name, "too-few-in-sync", message, setting=key, evidence=(reply,))
    replicas = len(evidence.nodes) - len(evidence.sentinels) - 1
    in_sync = evidence.details.get(name, NodeDetails()).info_int("min_slaves_good_slaves")
    if in_sync < replicas and int(evidence.setting(name, key) or 0) <= replicas:
        return replace(finding, needs=(Wait("wait until its replicas are in sync"),))
    # After a failover, one server is missing.
    value = str(max(replicas - 1, 0))
    action = Configure(
        "allow writes with its current replicas", key, value, evidence.nodes_with_same_setting(name, key)
    )
    return replace(finding, needs=(action,))
