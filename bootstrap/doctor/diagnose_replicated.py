"""Finds out from the evidence what is wrong with a primary, its replicas and its Sentinels.

Every doubt of `judge_replicated`, by which `status` goes, leads to an error here, or follows from one.
"""

from __future__ import annotations

from collections.abc import Iterable

from valkey_bootstrap.doctor.diagnose import merge
from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence
from valkey_bootstrap.doctor.rules.full_copies import failing_copies
from valkey_bootstrap.doctor.rules.replicated import addresses, logins, processes, roles, sentinels
from valkey_bootstrap.doctor.rules.replication_and_settings import early_timeouts, saving
from valkey_bootstrap.doctor.rules.users import differing_users


def diagnose_replicated(evidence: ReplicatedEvidence) -> tuple[Finding, ...]:
    """Find everything that is wrong, errors first. The findings have `needs`, of which the caller makes a plan."""
    # 1. What is wrong with single nodes, and with the way to them.
    found = [*addresses.unusable_addresses(evidence), *addresses.vanished_names(evidence)]
    found += processes.not_answering(evidence, explained={finding.node for finding in found})
    found += [*processes.deleted_files(evidence), *logins.refused_logins(evidence)]
    if any(finding.cause == "leads-elsewhere" for finding in found):
        # What the servers at these addresses report says nothing about the deployment.
        return _in_order(found)

    # 2. What is wrong with the roles of the servers, with their copies, and with writes.
    found += [*roles.wrong_roles(evidence), *failing_copies(evidence)]
    found += roles.unlinked_replicas(evidence, _blamed(found))
    found += roles.later_logins(evidence, _blamed(found))
    found += [*roles.refused_writes(evidence), *saving(evidence), *early_timeouts(evidence)]
    if not any(finding.setting == "ACL" for finding in found):
        found += differing_users(evidence)

    # 3. What keeps the Sentinels from a failover. What they report about a node with a fault follows from that fault.
    found += [*addresses.other_announcements(evidence), *logins.refused_sentinels(evidence)]
    found += sentinels.faulty_sentinels(evidence, _blamed(found))
    found += sentinels.strangers(evidence)
    # A Sentinel finds the replicas and its peers through the primary. Until then, their numbers say nothing.
    if not any(finding.cause in sentinels.UNINFORMED for finding in found):
        found += [*sentinels.too_few(evidence), *sentinels.without_successor(evidence)]
    return _in_order(found)


def _blamed(found: Iterable[Finding]) -> set[str]:
    return {finding.node for finding in found if finding.level == "error"}


def _in_order(found: Iterable[Finding]) -> tuple[Finding, ...]:
    return tuple(sorted(merge(found), key=lambda finding: finding.level == "warning"))
