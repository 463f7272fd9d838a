"""Selects the findings that waiting cannot resolve, so that a command can fail long before its deadline."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.planning.configuration import ANNOUNCE_HOSTNAME
from valkey_bootstrap.reconcile.rules.replication_views import ServerView
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, responding_servers

LASTING = frozenset({
    "replica-login", "replica-forbidden", "password-differs", "login-refused", "acl-forbidden", "no-cluster-mode",
    "protected-mode", "tls-differs", "tls-one-side", "certificate-expired", "certificate-name", "certificate-authority",
    "announced-loopback", "announced-address-differs", "announced-port-differs", "announce-host-unresolvable",
    "announce-host-elsewhere", "not-bound", "bus-port-blocked", "bus-port-not-published", "data-port-blocked",
    "data-port-not-published", "sentinel-login",
})  # fmt: skip
"""The causes that persist until a setting, a user or a firewall is changed."""


def lasting(evidence: Evidence, findings: Sequence[Finding], awaited: Collection[str] | None = None) -> list[Finding]:
    """Return the findings that permanently disconnect nodes or lock clients out, or [] while waiting may still help.

    An address that only clients need, or that only this machine cannot reach, does not disconnect nodes. With
    `awaited`, only causes that block one of those nodes count.
    """
    if any(isinstance(view, PollFailure) and view.code == "busy" for view in evidence.views.values()):
        return []  # for example, a server that is loading its data
    apart = _nodes_apart(evidence, awaited or evidence.views.keys())

    def lasts(finding: Finding) -> bool:
        if finding.setting == ANNOUNCE_HOSTNAME:
            return finding.cause == "no-hostname"
        return finding.cause in LASTING and finding.level == "error" and finding.node in apart

    permanent = list(filter(lasts, findings))
    if not permanent:
        return []
    # The repair of the first finding becomes the hint, and a repaired link may delete the last copy of the keys.
    return [*(finding for finding in findings if finding.cause == "last-copy"), *permanent]


def _nodes_apart(evidence: Evidence, awaited: Collection[str]) -> set[str]:
    """Return the nodes that are missing a connection to a peer. As in findings, "" stands for the whole cluster."""
    nodes = responding_servers(evidence.views)
    unlinked = evidence.unlinked
    apart: set[str] = set()
    for doubt in evidence.agree().of("unknown", "link", "flag", "replication", "silent", "mode", "sentinel"):
        if doubt.node not in awaited:
            continue
        primary = unlinked.get(doubt.node, "") if doubt.kind == "replication" else ""
        # A replica that is attached to its primary is just syncing, which can take a long time.
        if not primary or _port_of(nodes[doubt.node]) not in nodes[primary].attached:
            apart |= {doubt.node, doubt.about or primary}
    return apart


def _port_of(view: NodeView) -> int:
    return view.port if isinstance(view, ServerView) else view.myself.address.port
