"""Applies the rules to the evidence. Each mode has a list of rules, and both lists include `_shared_findings`.

Each rule detects one kind of fault. Anything that makes `status` unhealthy is either reported as an error here or is a
consequence of one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.planner import with_advice
from valkey_bootstrap.doctor.repair_actions import CompleteFormation
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules import error_replies, full_sync, server_health
from valkey_bootstrap.doctor.rules.cluster import (
    membership,
    reachability,
    redundancy,
    replica_sync,
    settings,
    slot_owners,
)
from valkey_bootstrap.doctor.rules.cluster import processes as cluster_processes
from valkey_bootstrap.doctor.rules.cluster.unexplained import unexplained
from valkey_bootstrap.doctor.rules.not_running import not_running, unusable_binary
from valkey_bootstrap.doctor.rules.replication import addresses, authentication, permissions, roles, sentinels
from valkey_bootstrap.doctor.rules.replication import data_loss as replicated_copies
from valkey_bootstrap.doctor.rules.replication import processes as replicated_processes
from valkey_bootstrap.doctor.rules.users import differing_users
from valkey_bootstrap.reconcile.rules.placeholder_primary import never_met

EVIDENCE_LINES = 3
"""How many lines of evidence a finding shows. The rest are only counted."""


def diagnose(evidence: Evidence) -> tuple[Finding, ...]:
    """Return all findings, errors first. Problems that the repair of another finding resolves are omitted."""
    found = _replicated_findings(evidence) if isinstance(evidence, ReplicationEvidence) else _cluster_findings(evidence)
    advised = [with_advice(finding, evidence) for finding in _merge(found)]
    return tuple(sorted(advised, key=lambda finding: (finding.level == "warning", finding.turn)))


def _shared_findings(evidence: Evidence, found: Sequence[Finding]) -> Iterator[Finding]:
    """Apply the rules that are common to all modes. `findings` holds the findings so far."""
    yield from unusable_binary(evidence)
    yield from server_health.early_timeouts(evidence)
    yield from server_health.saving(evidence)
    yield from server_health.versions(evidence)
    if not any(finding.setting == "ACL" for finding in found):
        # An ACL finding means that the difference is known to be harmful, and has its own repair.
        yield from differing_users(evidence)


def _cluster_findings(evidence: Evidence) -> list[Finding]:
    agreement = evidence.judge()

    # 1. Check the individual servers and their connectivity. Three root causes end the diagnosis early.
    found = [
        *cluster_processes.deleted_directories(evidence),
        *not_running(evidence, partial(cluster_processes.bring_back, evidence)),
        *cluster_processes.silence(evidence),
        *membership.identities(evidence),
    ]
    not_formed = membership.not_formed(evidence)
    if not_formed:
        return [*found, not_formed]
    found += [*reachability.connections(evidence, agreement), *reachability.met_themselves(evidence)]
    found += settings.encryption(evidence)
    if evidence.cluster and evidence.finishing and never_met(evidence.views):
        # All other faults of these servers are consequences of this one.
        words = "the creation of this cluster was interrupted"
        return [*found, Finding("", "unfinished", words, needs=(CompleteFormation("finish it"),))]
    two_clusters = membership.other_cluster(evidence, agreement)
    if two_clusters:
        # Nodes of separate clusters are not expected to know each other.
        return [*found, two_clusters]

    # 2. Check the cluster that these servers form.
    found += membership.handshakes(evidence, {finding.node for finding in found})
    found += slot_owners.without_identity(evidence)
    apart = _blamed(found)
    explained = {finding.node for finding in found if finding.cause not in ("silent", "no-answer")}
    failing = list(full_sync.failing_copies(evidence))
    stuck = {finding.node for finding in failing}
    found = [finding for finding in found if not (finding.cause == "loading" and finding.node in stuck)]
    found += [
        *failing,
        *replica_sync.differing_copies(evidence),
        *replica_sync.last_copies(evidence, agreement),
        *error_replies.refused_writes(evidence),
        *membership.strangers(evidence),
        *slot_owners.slots(evidence, agreement, explained),
        *membership.epochs(evidence),
        *replica_sync.unlinked_replicas(evidence, agreement, stuck),
        *settings.host_names(evidence),
        *settings.settings(evidence),
        *settings.no_failover(evidence),
        *redundancy.topology(evidence, agreement),
        *redundancy.redundancy(evidence, agreement, stuck),
        *membership.unknown(evidence, agreement, apart),
    ]
    found = [*found, *_shared_findings(evidence, found)]

    # 3. Report the health issues that no rule has explained.
    return [*found, *unexplained(evidence, agreement, found)]


def _replicated_findings(evidence: ReplicationEvidence) -> list[Finding]:
    # 1. Check the individual nodes and their connectivity.
    found = [*addresses.unusable_addresses(evidence), *addresses.vanished_names(evidence)]
    found += [
        *not_running(evidence, partial(replicated_processes.bring_back, evidence)),
        *replicated_processes.silence(evidence, explained={finding.node for finding in found}),
        *replicated_processes.deleted_files(evidence),
        *authentication.refused_logins(evidence),
    ]
    if any(finding.cause == "leads-elsewhere" for finding in found):
        # The servers at these addresses are not part of the deployment, so their reports are irrelevant.
        return found

    # 2. Check roles, replication and writes.
    found += [*roles.wrong_roles(evidence), *full_sync.failing_copies(evidence)]
    found += roles.unlinked_replicas(evidence, _blamed(found))
    found += roles.later_logins(evidence, _blamed(found))
    found += [*roles.refused_writes(evidence), *replicated_copies.last_copies(evidence)]

    # 3. Check that the Sentinels can fail over. Their reports about a faulty node are only symptoms of its fault.
    found += [*addresses.other_announcements(evidence), *addresses.unreachable_announcements(evidence)]
    found += authentication.refused_sentinels(evidence)
    found += [*sentinels.same_ids(evidence), *permissions.forbidden_sentinels(evidence)]
    found += permissions.renamed_commands(evidence)
    found += sentinels.faulty_sentinels(evidence, _blamed(found))
    found += sentinels.strangers(evidence)
    # A Sentinel discovers replicas and peers through the primary. Until it has, their counts are meaningless.
    if not any(finding.cause in sentinels.UNINFORMED for finding in found):
        found += [*sentinels.too_few(evidence), *sentinels.without_successor(evidence)]
    return [*found, *_shared_findings(evidence, found)]


def _blamed(found: Iterable[Finding]) -> set[str]:
    return {finding.node for finding in found if finding.level == "error"}


def _merge(found: Iterable[Finding]) -> Iterator[Finding]:
    """Merge findings with the same node, cause and text, combining their evidence."""
    alike: dict[tuple[str, str, str], list[Finding]] = {}
    for finding in found:
        alike.setdefault((finding.node, finding.cause, finding.text), []).append(finding)
    for findings in alike.values():
        lines = tuple(dict.fromkeys(line for finding in findings for line in finding.evidence))
        more = len(lines) - EVIDENCE_LINES
        if more > 1:
            lines = (*lines[:EVIDENCE_LINES], f"and {more} more like that")
        yield replace(findings[0], evidence=lines)
