"""Reports the health issues that no rule explains, so that an unhealthy cluster is never called healthy."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, RepairAction
from valkey_bootstrap.doctor.rules.cluster.reachability import lacking_more, one_way
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthIssueKind, HealthReport
from valkey_bootstrap.reconcile.rules.views import PollFailure, responding_servers


class _Wording(NamedTuple):
    """How to report a health issue that no rule explains."""

    cause: str
    text: str  # used if another node reports the issue
    need: RepairAction


# Rules explain all other kinds of issues.
_UNEXPLAINED: Mapping[HealthIssueKind, _Wording] = {
    "belief": _Wording(
        cause="views-differ",
        text="other nodes show it in a wrong role",
        need=CompleteFormation("make them agree; if that does not help, look for `Ignore stale message` in the logs"),
    ),
    "link": _Wording(
        cause="no-link",
        text="it and other nodes do not reach each other",
        need=ManualAction("check whether it is overloaded, and whether the bus ports of all nodes can be reached"),
    ),
    "address": _Wording(
        cause="announced-other",
        text="is announced at another address than planned",
        need=ManualAction("correct the address that it announces"),
    ),
    "state": _Wording(cause="not-ok", text="", need=CompleteFormation("take the steps that are missing")),
}


_SLOT_CAUSES = ("slots-uncovered", "slots-twice", "slots-down", "open-slots", "identity-lost")


def unexplained(evidence: Evidence, agreement: HealthReport, found: Collection[Finding]) -> list[Finding]:
    """Report unresponsive nodes, missing links and other health issues that no finding explains."""
    nodes = responding_servers(evidence.views)
    errors = [finding for finding in found if finding.level == "error"]
    # A node that does not know a primary cannot show the roles of its replicas correctly.
    unknown = {nodes[finding.node].id for finding in errors if finding.cause == "unknown"}
    blamed = {each.node for each in errors} | {name for name, view in nodes.items() if view.myself.primary in unknown}
    blamed_addresses = {where.meet for name, where in evidence.nodes.items() if name in blamed}
    down = {name: view for name, view in evidence.views.items() if isinstance(view, PollFailure)}
    apart = list(_disconnected(evidence, agreement, blamed, "link" if down else "flag"))
    # `processes.check_unresponsive_nodes` explains every authentication failure.
    silent = [name for name, view in down.items() if name not in blamed and view.code != "login"]
    blamed |= {finding.node for finding in apart}
    wrong_slots = any(finding.cause in _SLOT_CAUSES for finding in errors)

    def is_explained(doubt: HealthIssue) -> bool:
        if blamed & {doubt.node, doubt.about}:
            return True
        if doubt.kind == "state":
            return bool(errors or apart)
        if doubt.kind == "belief":
            # The issue may concern a slot that moved to an unresponsive node, or one that already has a finding.
            return bool(down or (wrong_slots and nodes[doubt.about].myself.slots))
        return doubt.peer is not None and doubt.peer.handshake and doubt.peer.address in blamed_addresses

    return [
        *(Finding(name, "silent", down[name].reason, see_log(name)) for name in silent),
        *apart,
        *(_repeat_doubt(evidence, doubt) for doubt in agreement.of(*_UNEXPLAINED) if not is_explained(doubt)),
    ]


def _repeat_doubt(evidence: Evidence, doubt: HealthIssue) -> Finding:
    wording = _UNEXPLAINED[doubt.kind]
    if not doubt.about:
        return Finding(doubt.node, wording.cause, doubt.text, needs=(wording.need,))
    seen = (f"{doubt.node} {doubt.text}",)
    finding = Finding(doubt.about, wording.cause, wording.text, evidence=seen, needs=(wording.need,))
    if doubt.kind == "address":
        return evidence.restart_if_managed(finding, "restores the address that it announces")
    return finding


def _disconnected(
    evidence: Evidence, agreement: HealthReport, blamed: set[str], *kinds: HealthIssueKind
) -> Iterator[Finding]:
    """Find disconnected nodes for which no other finding gives a cause.

    If two nodes cannot reach each other, the one that is missing more connections is reported.
    """
    doubts = [doubt for doubt in agreement.of("link", *kinds) if not {doubt.node, doubt.about} & blamed]
    wording = _UNEXPLAINED["link"]
    for doubt, node in lacking_more(doubts):
        lines = (f"{doubt.node} {doubt.text}", *one_way(evidence, node))
        yield Finding(node, wording.cause, wording.text, evidence=lines, needs=(wording.need,))
