"""Decides which findings waiting cannot cure, so that a command ends long before its deadline."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.planning.configuration import ANNOUNCE_HOSTNAME
from valkey_bootstrap.reconcile.rules.agreement import agree
from valkey_bootstrap.reconcile.rules.replicated_agreement import judge_replicated
from valkey_bootstrap.reconcile.rules.replicated_views import servers_of
from valkey_bootstrap.reconcile.rules.views import Silent, Views, answering_nodes

LASTING = frozenset({
    "replica-login", "replica-forbidden", "password-differs", "login-refused", "acl-forbidden", "no-cluster-mode",
    "protected-mode", "tls-differs", "tls-one-side", "certificate-expired", "certificate-name", "certificate-authority",
    "announced-loopback", "announced-address-differs", "announced-port-differs", "announce-host-unresolvable",
    "announce-host-elsewhere", "not-bound", "bus-port-blocked", "bus-port-not-published", "data-port-blocked",
    "data-port-not-published", "sentinel-login",
})  # fmt: skip
"""The causes that stay until a setting, a user or a firewall is changed."""


def lasting(evidence: Evidence, findings: Iterable[Finding]) -> list[Finding]:
    """Return the findings that keep nodes apart for good, or clients out. It is empty as long as waiting may help.

    An address that only clients need, or that only this machine cannot reach, keeps no nodes apart.
    """
    if any(isinstance(view, Silent) and view.code == "busy" for view in evidence.views.values()):
        return []  # for example a server that loads its data
    apart = _nodes_apart(evidence.views)

    def lasts(finding: Finding) -> bool:
        if finding.setting == ANNOUNCE_HOSTNAME:
            return finding.cause == "no-hostname"
        return finding.cause in LASTING and finding.level == "error" and finding.node in apart

    return list(filter(lasts, findings))


def lasting_replicated(evidence: Evidence, findings: Iterable[Finding], awaited: Collection[str]) -> list[Finding]:
    """Do what `lasting` does, without cluster mode. Only causes count that hold up one of the `awaited` nodes."""
    servers = servers_of(evidence.views)
    apart = set()
    for doubt in judge_replicated(evidence.views, {}).of("silent", "replication", "sentinel"):
        if doubt.node in awaited:
            other = servers[doubt.node].follows if doubt.kind == "replication" else doubt.about
            apart |= {doubt.node, other}
    return [each for each in findings if each.cause in LASTING and each.level == "error" and each.node in apart]


def _nodes_apart(views: Views) -> set[str]:
    """Return the nodes that lack a connection to another one. As in findings, "" stands for the whole cluster."""
    nodes = answering_nodes(views)
    names = {view.id: name for name, view in nodes.items()}
    apart: set[str] = set()
    if len(nodes) < len(views):
        apart.add("")
    for doubt in agree(views).of("unknown", "link", "flag", "replication", "silent", "mode"):
        primary = ""
        if doubt.kind == "replication":
            primary = names.get(nodes[doubt.node].myself.primary or "", "")
        # A replica that its primary knows is only copying data, which may take long.
        if not primary or nodes[doubt.node].myself.address.port not in nodes[primary].attached:
            apart |= {doubt.node, doubt.about or primary}
    return apart
