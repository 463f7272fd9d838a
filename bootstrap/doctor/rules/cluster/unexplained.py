"""Reports the health issues that no rule explains, so that an unhealthy cluster is never called healthy."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, RepairAction
from valkey_bootstrap.doctor.rules.cluster.reachability import attribute_link_issues, describe_one_way_links
from valkey_bootstrap.errors import log_hint
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthIssueKind, HealthReport
from valkey_bootstrap.reconcile.rules.views import failed_polls, responding_servers


class _FindingTemplate(NamedTuple):
    """How to report a health issue that no rule explains."""

    cause: str
    text: str  # used if another node reports the issue
    action: RepairAction


# Rules explain all other kinds of issues.
_TEMPLATES: Mapping[HealthIssueKind, _FindingTemplate] = {
    "belief": _FindingTemplate(
        cause="views-differ",
        text="other nodes show it in the wrong role",
        action=CompleteFormation("make them agree; if that does not help, look for `Ignore stale message` in the logs"),
    ),
    "link": _FindingTemplate(
        cause="no-link",
        text="has no working link to some nodes",
        action=ManualAction("check whether it is overloaded, and whether every node's bus port is reachable"),
    ),
    "address": _FindingTemplate(
        cause="announced-other",
        text="is announced at a different address than planned",
        action=ManualAction("correct its announced address"),
    ),
    "state": _FindingTemplate(cause="not-ok", text="", action=CompleteFormation("complete the remaining steps")),
}


_SLOT_CAUSES = ("slots-uncovered", "slots-twice", "slots-down", "open-slots", "identity-lost")


def report_unexplained_issues(evidence: Evidence, report: HealthReport, findings: Collection[Finding]) -> list[Finding]:
    """Report unresponsive nodes, missing links and other health issues that no finding explains."""
    nodes = responding_servers(evidence.views)
    errors = [finding for finding in findings if finding.level == "error"]
    # A node that does not know a primary cannot show the roles of its replicas correctly.
    unknown = {nodes[finding.node].id for finding in errors if finding.cause == "unknown"}
    faulty = {error.node for error in errors} | {name for name, view in nodes.items() if view.primary in unknown}
    faulty_addresses = {addresses.meet for name, addresses in evidence.nodes.items() if name in faulty}
    down = failed_polls(evidence.views)
    link_findings = list(_check_disconnected_nodes(evidence, report, faulty, "link" if down else "flag"))
    # `processes.check_unresponsive_nodes` explains every authentication failure.
    unresponsive = [name for name, view in down.items() if name not in faulty and view.code != "login"]
    faulty |= {finding.node for finding in link_findings}
    has_slot_errors = any(finding.cause in _SLOT_CAUSES for finding in errors)

    def is_explained(issue: HealthIssue) -> bool:
        if faulty & {issue.node, issue.about}:
            return True
        if issue.kind == "state":
            return bool(errors or link_findings)
        if issue.kind == "belief":
            # The issue may concern a slot that moved to an unresponsive node, or one that already has a finding.
            return bool(down or (has_slot_errors and nodes[issue.about].slots))
        return issue.peer is not None and issue.peer.handshake and issue.peer.address in faulty_addresses

    return [
        *(Finding(name, "silent", down[name].reason, log_hint(name)) for name in unresponsive),
        *link_findings,
        *(_report_issue(evidence, issue) for issue in report.issues_of(*_TEMPLATES) if not is_explained(issue)),
    ]


def _report_issue(evidence: Evidence, issue: HealthIssue) -> Finding:
    template = _TEMPLATES[issue.kind]
    if not issue.about:
        return Finding(issue.node, template.cause, issue.text, needs=(template.action,))
    observed = (f"{issue.node} {issue.text}",)
    finding = Finding(issue.about, template.cause, template.text, evidence=observed, needs=(template.action,))
    if issue.kind == "address":
        return evidence.restart_if_managed(finding, "restores its announced address")
    return finding


def _check_disconnected_nodes(
    evidence: Evidence, report: HealthReport, faulty: set[str], *kinds: HealthIssueKind
) -> Iterator[Finding]:
    """Find disconnected nodes for which no other finding gives a cause.

    If two nodes cannot reach each other, the one that is missing more connections is reported.
    """
    issues = [issue for issue in report.issues_of("link", *kinds) if not {issue.node, issue.about} & faulty]
    template = _TEMPLATES["link"]
    for issue, node in attribute_link_issues(issues):
        lines = (f"{issue.node} {issue.text}", *describe_one_way_links(evidence, node))
        yield Finding(node, template.cause, template.text, evidence=lines, needs=(template.action,))
