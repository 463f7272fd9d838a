"""Selects the findings that waiting cannot resolve, so that a command can fail long before its deadline."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.planning.server_config import ANNOUNCE_HOSTNAME
from valkey_bootstrap.reconcile.rules.replication_views import server_views
from valkey_bootstrap.reconcile.rules.views import PollFailure, cluster_views, responding_servers

PERMANENT_CAUSES = frozenset({
    "replica-login", "replica-forbidden", "password-differs", "login-refused", "acl-forbidden", "no-cluster-mode",
    "protected-mode", "tls-differs", "tls-one-side", "certificate-expired", "certificate-name", "certificate-authority",
    "announced-loopback", "announced-address-differs", "announced-port-differs", "announce-host-unresolvable",
    "announce-host-elsewhere", "not-bound", "bus-port-blocked", "bus-port-not-published", "data-port-blocked",
    "data-port-not-published", "sentinel-login",
})  # fmt: skip
"""The causes that persist until a setting, a user or a firewall is changed."""


def find_permanent_failures(
    evidence: Evidence, findings: Sequence[Finding], awaited: Collection[str] | None = None
) -> list[Finding]:
    """Return the findings that permanently disconnect nodes or lock clients out, or [] while waiting may still help.

    An address that only clients need, or that only this machine cannot reach, does not disconnect nodes. With
    `awaited`, only causes that block one of those nodes count.
    """
    if any(isinstance(view, PollFailure) and view.code == "busy" for view in evidence.views.values()):
        return []  # for example, a server that is loading its data
    disconnected = _find_disconnected_nodes(evidence, awaited or evidence.views.keys())

    def is_permanent(finding: Finding) -> bool:
        if finding.setting == ANNOUNCE_HOSTNAME:
            return finding.cause == "no-hostname"
        return finding.cause in PERMANENT_CAUSES and finding.level == "error" and finding.node in disconnected

    permanent = list(filter(is_permanent, findings))
    if not permanent:
        return []
    # The repair of the first finding becomes the hint, and a repaired link may delete the last copy of the keys.
    return [*(finding for finding in findings if finding.cause == "last-copy"), *permanent]


def _find_disconnected_nodes(evidence: Evidence, awaited: Collection[str]) -> set[str]:
    """Return the nodes that are missing a connection to a peer. As in findings, "" stands for the whole cluster."""
    nodes = responding_servers(evidence.views)
    ports = {name: view.port for name, view in server_views(nodes).items()}
    ports |= {name: view.myself.address.port for name, view in cluster_views(nodes).items()}
    unlinked = evidence.unlinked_replicas
    disconnected: set[str] = set()
    for issue in evidence.check_converged().issues_of(
        "unknown", "link", "flag", "replication", "silent", "mode", "sentinel"
    ):
        if issue.node not in awaited:
            continue
        primary = unlinked.get(issue.node, "") if issue.kind == "replication" else ""
        # A replica that is attached to its primary is just syncing, which can take a long time.
        if not primary or ports[issue.node] not in nodes[primary].attached:
            disconnected |= {issue.node, issue.about or primary}
    return disconnected
