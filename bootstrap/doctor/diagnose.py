"""Finds out from the evidence what is wrong with a cluster, and which node causes it.

Each rule finds one kind of fault. If nodes report a fault that no rule explains, the finding repeats their report. So
an unhealthy cluster is never called healthy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.doctor.advice import with_advice
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.needs import Complete, Direct, Need
from valkey_bootstrap.doctor.rules import (
    copies,
    full_copies,
    membership,
    not_answering,
    refusals,
    replication_and_settings,
    shape,
    slot_owners,
)
from valkey_bootstrap.doctor.rules.reachability import connections, lacking_more, met_themselves, one_way
from valkey_bootstrap.doctor.rules.users import differing_users
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.reconcile.rules.agreement import Agreement, Doubt, DoubtKind
from valkey_bootstrap.reconcile.rules.placeholder import never_met
from valkey_bootstrap.reconcile.rules.verdict import judge
from valkey_bootstrap.reconcile.rules.views import Silent, answering_nodes

EVIDENCE_LINES = 3
"""How many lines of evidence a finding shows. The others are only counted."""


def diagnose(evidence: Evidence) -> tuple[Finding, ...]:
    """Find everything that is wrong with a cluster. The result is empty if nothing is wrong.

    Errors come before warnings. What a repair settles is not reported.
    """
    advised = [with_advice(finding, evidence) for finding in merge(_find(evidence))]
    return tuple(sorted(advised, key=lambda finding: (finding.level == "warning", finding.turn)))


def _find(evidence: Evidence) -> list[Finding]:
    agreement = judge(evidence.views, evidence.announced, evidence.refusals, evidence.before)

    # 1. What is wrong with single servers, and with the way to them. Three causes explain everything else.
    found = [*not_answering.ended(evidence), *not_answering.silence(evidence), *membership.identities(evidence)]
    not_formed = membership.not_formed(evidence)
    if not_formed:
        return [*found, not_formed]
    found += [*connections(evidence, agreement), *met_themselves(evidence)]
    found += replication_and_settings.encryption(evidence)
    if evidence.cluster and evidence.finishing and never_met(evidence.views):
        # All other faults of these servers follow from that.
        words = "the creation of this cluster was interrupted"
        return [*found, Finding("", "unfinished", words, needs=(Complete("finish it"),))]
    two_clusters = membership.other_cluster(evidence, agreement)
    if two_clusters:
        # What these nodes say of each other is right.
        return [*found, two_clusters]

    # 2. What is wrong with the cluster that these servers form.
    found += membership.handshakes(evidence, {finding.node for finding in found})
    found += slot_owners.without_identity(evidence)
    apart = {finding.node for finding in found if finding.level == "error"}
    explained = {finding.node for finding in found if finding.cause not in ("silent", "no-answer")}
    failing = list(full_copies.failing_copies(evidence))
    stuck = {finding.node for finding in failing}
    found = [finding for finding in found if not (finding.cause == "loading" and finding.node in stuck)]
    found += [
        *failing,
        *copies.differing_copies(evidence),
        *copies.last_copies(evidence, agreement),
        *refusals.refused_writes(evidence),
        *membership.strangers(evidence),
        *slot_owners.slots(evidence, agreement, explained),
        *membership.epochs(evidence),
        *replication_and_settings.replication(evidence, agreement, stuck),
        *replication_and_settings.early_timeouts(evidence),
        *replication_and_settings.saving(evidence),
        *replication_and_settings.host_names(evidence),
        *replication_and_settings.settings(evidence),
        *replication_and_settings.no_failover(evidence),
        *replication_and_settings.versions(evidence),
        *shape.topology(evidence, agreement),
        *shape.redundancy(evidence, agreement, stuck),
    ]
    found += membership.unknown(evidence, agreement, apart)
    if not any(finding.setting == "ACL" for finding in found):
        # Otherwise the difference is known to do harm, and has its own repair.
        found += differing_users(evidence)

    # 3. What the nodes report, and no rule has explained.
    return [*found, *_unexplained(evidence, agreement, found)]


def merge(found: Iterable[Finding]) -> Iterator[Finding]:
    """Merge findings with the same node, cause and text into one finding, which has the evidence of all of them."""
    alike: dict[tuple[str, str, str], list[Finding]] = {}
    for finding in found:
        alike.setdefault((finding.node, finding.cause, finding.text), []).append(finding)
    for findings in alike.values():
        lines = tuple(dict.fromkeys(line for finding in findings for line in finding.evidence))
        more = len(lines) - EVIDENCE_LINES
        if more > 1:
            lines = (*lines[:EVIDENCE_LINES], f"and {more} more like that")
        yield replace(findings[0], evidence=lines)


class _Wording(NamedTuple):
    """How a doubt is reported if no rule explains it."""

    cause: str
    text: str  # if another node reports it
    need: Need


# Rules explain the other kinds of doubts.
_UNEXPLAINED: Mapping[DoubtKind, _Wording] = {
    "belief": _Wording(
        cause="views-differ",
        text="other nodes show it in a wrong role",
        need=Complete("make them agree; if that does not help, look for `Ignore stale message` in the logs"),
    ),
    "link": _Wording(
        cause="no-link",
        text="it and other nodes do not reach each other",
        need=Direct("check whether it is overloaded, and whether the bus ports of all nodes can be reached"),
    ),
    "address": _Wording(
        cause="announced-other",
        text="is announced at another address than planned",
        need=Direct("correct the address that it announces"),
    ),
    "state": _Wording(cause="not-ok", text="", need=Complete("take the steps that are missing")),
}


_SLOT_CAUSES = ("slots-uncovered", "slots-twice", "slots-down", "open-slots", "identity-lost")


def _unexplained(evidence: Evidence, agreement: Agreement, found: Collection[Finding]) -> list[Finding]:
    """Make findings of silent nodes, missing links and other doubts that no finding explains."""
    nodes = answering_nodes(evidence.views)
    errors = [finding for finding in found if finding.level == "error"]
    # A node that does not know a primary cannot show the roles of its replicas correctly.
    unknown = {nodes[finding.node].id for finding in errors if finding.cause == "unknown"}
    blamed = {each.node for each in errors} | {name for name, view in nodes.items() if view.myself.primary in unknown}
    blamed_addresses = {where.meet for name, where in evidence.nodes.items() if name in blamed}
    down = {name: view for name, view in evidence.views.items() if isinstance(view, Silent)}
    apart = list(_disconnected(evidence, agreement, blamed, "link" if down else "flag"))
    # `not_answering.silence` explains every refused login.
    silent = [name for name, view in down.items() if name not in blamed and view.code != "login"]
    blamed |= {finding.node for finding in apart}
    wrong_slots = any(finding.cause in _SLOT_CAUSES for finding in errors)

    def is_explained(doubt: Doubt) -> bool:
        if blamed & {doubt.node, doubt.about}:
            return True
        if doubt.kind == "state":
            return bool(errors or apart)
        if doubt.kind == "belief":
            # It may be about a slot that went to a node that does not answer, or about one that is reported.
            return bool(down or (wrong_slots and nodes[doubt.about].myself.slots))
        return doubt.peer is not None and doubt.peer.handshake and doubt.peer.address in blamed_addresses

    return [
        *(Finding(name, "silent", down[name].reason, see_log(name)) for name in silent),
        *apart,
        *(_repeat_doubt(evidence, doubt) for doubt in agreement.of(*_UNEXPLAINED) if not is_explained(doubt)),
    ]


def _repeat_doubt(evidence: Evidence, doubt: Doubt) -> Finding:
    wording = _UNEXPLAINED[doubt.kind]
    if not doubt.about:
        return Finding(doubt.node, wording.cause, doubt.text, needs=(wording.need,))
    seen = (f"{doubt.node} {doubt.text}",)
    finding = Finding(doubt.about, wording.cause, wording.text, evidence=seen, needs=(wording.need,))
    if doubt.kind == "address":
        return evidence.restart_if_managed(finding, "restores the address that it announces")
    return finding


def _disconnected(evidence: Evidence, agreement: Agreement, blamed: set[str], *kinds: DoubtKind) -> Iterator[Finding]:
    """Find nodes that are not connected to others, for which no other finding names a cause.

    Of two nodes that do not reach each other, the one that lacks more connections is reported.
    """
    doubts = [doubt for doubt in agreement.of("link", *kinds) if not {doubt.node, doubt.about} & blamed]
    wording = _UNEXPLAINED["link"]
    for doubt, node in lacking_more(doubts):
        lines = (f"{doubt.node} {doubt.text}", *one_way(evidence, node))
        yield Finding(node, wording.cause, wording.text, evidence=lines, needs=(wording.need,))
