"""Finds addresses advertised by Sentinels at which clients on this machine do not reach the right node."""

from __future__ import annotations

from collections.abc import Iterator

from valkey_bootstrap.doctor.evidence import Finding, Level, NodeDetails, PortProbe
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.field_values import looks_like_an_address
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure
from valkey_bootstrap.runtimes.servers import OUTCOME_WORDS

_ONE_HOST = (
    "publish each node's port under its own number, and choose a HOST that leads to these ports both from here and from"
    " the containers; give the servers `replica-announce-ip HOST` and `replicaof HOST PORT`, and the Sentinels new"
    " files with `sentinel announce-ip HOST` and `sentinel monitor {name} HOST PORT QUORUM`; if HOST is a name, begin"
    " these with `sentinel resolve-hostnames yes` and `sentinel announce-hostnames yes`"
)

_UNRESOLVED = "Failed to resolve hostname"
"""Logged by a Sentinel when a hostname does not resolve. The Sentinel blocks while it waits for DNS."""

_CLOCK_SECONDS = 2
"""The tolerance when comparing the age of a Sentinel's report with a server's uptime."""


def unusable_addresses(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find working nodes that clients on this machine cannot reach at the advertised address."""
    failed = {dial.node: dial for dial in evidence.dials if dial.outcome != "open"}
    for name, view in evidence.views.items():
        is_unconnected = isinstance(view, PollFailure) and view.code in ("unreachable", "no-connection")
        is_hidden = is_unconnected and not evidence.cluster and evidence.works_for_sentinels(name)
        if name in failed and (is_hidden or isinstance(view, NodeView)):
            yield _unreachable(evidence, name, failed[name])
        elif is_hidden and not evidence.dials:
            yield _unreachable(evidence, name, None)
        elif not evidence.cluster and _is_another_server(evidence, name):
            words = f"Sentinels hand out {evidence.handed_out(name)}, which leads to another server from here"
            yield Finding(name, "leads-elsewhere", words, _repair(evidence), "monitor")


def _unreachable(evidence: ReplicationEvidence, name: str, dial: PortProbe | None) -> Finding:
    server = evidence.servers.get(name)
    address = dial.address if dial else evidence.handed_out(name)
    cause = "announced-unreachable"
    words = "Sentinels hand out an address for it that does not work on this machine"
    if dial is not None and dial.outcome == "unresolvable":
        cause = "announce-host-unresolvable"
        words = "Sentinels hand out a name for it that this machine cannot resolve"
    elif server is not None and address.host in server.addresses:
        cause = "announced-container-address"
        words = "Sentinels hand out its container's address, which does not work on this machine"
    seen = str(dial) if dial else f"{address} {OUTCOME_WORDS['unreachable']}"
    return Finding(name, cause, words, _repair(evidence), evidence=(seen,), level=_level(evidence, name))


def _level(evidence: ReplicationEvidence, name: str) -> Level:
    """Return the severity of an unreachable address.

    Most clients query only the Sentinels that they are configured with, and a deployment may be meant for containers
    only. Both cases are warnings.
    """
    if name in evidence.sentinels or (evidence.cluster and not evidence.nodes[name].routed):
        return "warning"
    return "error"


def _repair(evidence: ReplicationEvidence) -> str:
    if evidence.cluster:
        return "run the clients in the deployment's network, or make that address lead to the node from here"
    return _ONE_HOST.format(name=evidence.primary_name)


def _is_another_server(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether all Sentinels have seen a different run id at this address since this server started."""
    server = evidence.answering_servers.get(name)
    reports = [each for each in evidence.reports_on(name).values() if each.run and not each.faults]
    if server is None or not reports:
        return False
    uptime = evidence.details.get(name, NodeDetails()).number("uptime_in_seconds")
    return all(each.run != server.run_id and each.report_age + _CLOCK_SECONDS < uptime for each in reports)


def vanished_names(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find external nodes whose hostnames disappeared with their containers, which stalls the Sentinels."""
    if evidence.cluster:
        return
    silent = [name for name, view in evidence.views.items() if isinstance(view, PollFailure)]
    hosts = {name: evidence.handed_out(name).host for name in silent if not evidence.works_for_sentinels(name)}
    down = [name for name, host in hosts.items() if _is_name(host)]
    logs = "\n".join(map(evidence.log, evidence.sentinels))
    logged = [name for name in down if f"{_UNRESOLVED} '{hosts[name]}'" in logs]
    stalled = [name for name, view in evidence.answering_sentinels.items() if view.tilt]
    if not (logged or stalled):
        return
    # Replicas also stall while resolving their primary's name, so they may only appear to be down.
    named = {view.named for view in evidence.answering_sentinels.values()}
    for name in logged or [each for each in down if each in named] or down:
        words = f"its name {hosts[name]} has gone with it: Sentinels stall while they look for it, and do not fail over"
        repair = "start it again; for the future, give all nodes fixed IP addresses, or one name that always resolves"
        seen = [f"{each} is in TILT mode" for each in stalled]
        if logged:
            seen.append(f"{_UNRESOLVED} '{hosts[name]}'")
        yield Finding(name, "name-vanished", words, repair, "resolve-hostnames", tuple(seen))


def _is_name(host: str) -> bool:
    return not (looks_like_an_address(host) or ":" in host or host == "localhost")


def other_announcements(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find managed servers that would make Sentinels advertise an address other than the planned one."""
    if not (evidence.cluster and evidence.sentinels):
        return
    for name in evidence.answering_servers:
        port = evidence.setting(name, "replica-announce-port")
        if not port or {"replica-announce-ip", "replica-announce-port"} & evidence.recorded.keys():
            continue
        announced = Address(evidence.setting(name, "replica-announce-ip"), int(port))
        planned = evidence.nodes[name].handed_out
        if announced != planned:
            words = f"announces {announced} instead of {planned}"
            finding = Finding(name, "announced-other", words, setting="replica-announce-ip", level="warning")
            yield evidence.restart_if_managed(finding, "restores the address that it announces")


def unreachable_announcements(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find working external replicas that Sentinels cannot reach at their announced address."""
    if evidence.cluster:
        return
    listed = [each for view in evidence.answering_sentinels.values() for each in view.replicas.values()]
    down = [each.address for each in listed if "disconnected" in each.faults]
    for name, view in evidence.answering_servers.items():
        host = evidence.setting(name, "replica-announce-ip")
        port = int(evidence.setting(name, "replica-announce-port") or 0)
        if view.link != "up" or evidence.reports_on(name) or not (host or port):
            continue
        for address in down:
            if address == Address(host or address.host, port or view.port):
                words = f"announces {address}, at which the Sentinels do not reach it"
                repair = "correct its `replica-announce-ip` and `replica-announce-port`, and restart it"
                yield Finding(name, "announced-other", words, repair)
