"""Finds addresses advertised by Sentinels at which clients on this machine do not reach the right node."""

from __future__ import annotations

from collections.abc import Iterator

from valkey_bootstrap.doctor.evidence import Finding, Level, NodeDetails, PortProbe
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, monitored_instances
from valkey_bootstrap.doctor.rules.single_container import PUBLISH_ADVICE, announce_host_advice
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.field_values import looks_like_ipv4
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, failed_polls
from valkey_bootstrap.runtimes.server_state import OUTCOME_PHRASES

_SINGLE_HOST_ADVICE = (
    "publish each node's port on the same host port, and choose a HOST that reaches these ports from here and from"
    " the containers; set `replica-announce-ip HOST` and `replicaof HOST PORT` on the servers, and write new Sentinel"
    " files with `sentinel announce-ip HOST` and `sentinel monitor {name} HOST PORT QUORUM`; if HOST is a name, start"
    " these files with `sentinel resolve-hostnames yes` and `sentinel announce-hostnames yes`"
)

_UNRESOLVED = "Failed to resolve hostname"
"""Logged by a Sentinel when a hostname does not resolve. The Sentinel blocks while it waits for DNS."""

_CLOCK_TOLERANCE_SECONDS = 2
"""The tolerance when comparing the age of a Sentinel's report with a server's uptime."""


def check_advertised_addresses(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find working nodes that clients on this machine cannot reach at the advertised address."""
    failed = {probe.node: probe for probe in evidence.probes if probe.outcome != "open"}
    for name, view in evidence.views.items():
        is_unconnected = isinstance(view, PollFailure) and view.code in ("unreachable", "no-connection")
        is_hidden = is_unconnected and not evidence.cluster and evidence.is_reachable_by_sentinels(name)
        if name in failed and (is_hidden or isinstance(view, NodeView)):
            yield _report_unreachable(evidence, name, failed[name])
        elif is_hidden and not evidence.probes:
            yield _report_unreachable(evidence, name, None)
        elif not evidence.cluster and _is_different_server(evidence, name):
            message = (
                f"Sentinels announce {evidence.advertised_address(name)}, which points to a different server from here"
            )
            yield Finding(name, "leads-elsewhere", message, _address_advice(evidence), "monitor")


def _report_unreachable(evidence: ReplicationEvidence, name: str, probe: PortProbe | None) -> Finding:
    server = evidence.servers.get(name)
    address = probe.address if probe else evidence.advertised_address(name)
    cause = "announced-unreachable"
    message = "Sentinels announce an address for it that is unreachable from this machine"
    if probe is not None and probe.outcome == "unresolvable":
        cause = "announce-host-unresolvable"
        message = "Sentinels announce a hostname for it that this machine cannot resolve"
    elif server is not None and address.host in server.addresses:
        cause = "announced-container-address"
        message = "Sentinels announce its container's address, which is unreachable from this machine"
    observed = str(probe) if probe else f"{address} {OUTCOME_PHRASES['unreachable']}"
    return Finding(
        name, cause, message, _address_advice(evidence), evidence=(observed,), level=_unreachable_level(evidence, name)
    )


def _unreachable_level(evidence: ReplicationEvidence, name: str) -> Level:
    """Return the severity of an unreachable address.

    Most clients query only the Sentinels that they are configured with, and a deployment may be meant for containers
    only. Both cases are warnings.
    """
    if name in evidence.sentinels or (evidence.cluster and not evidence.nodes[name].routed):
        return "warning"
    return "error"


def _address_advice(evidence: ReplicationEvidence) -> str:
    if evidence.cluster:
        return "run the clients in the deployment's network, or make the node reachable at that address from here"
    advice = _SINGLE_HOST_ADVICE.format(name=evidence.primary_name)
    sentinels = evidence.responding_sentinels
    advertised = [instance.address for view in sentinels.values() for instance in monitored_instances(view).values()]
    if not all(address.loopback for address in advertised):
        return advice
    # The nodes share one container or machine.
    reached_at = [evidence.nodes[name].control for name in sentinels]
    for address in reached_at:
        if not address.loopback:
            return f"{announce_host_advice(address.host)}; for other servers, {advice}"
    return PUBLISH_ADVICE


def _is_different_server(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether all Sentinels have seen a different run id at this address since this server started."""
    server = evidence.responding_servers.get(name)
    reports = [report for report in evidence.sentinel_reports(name).values() if report.run and not report.faults]
    if server is None or not reports:
        return False
    uptime = evidence.details.get(name, NodeDetails()).info_int("uptime_in_seconds")
    return all(
        report.run != server.run_id and report.report_age + _CLOCK_TOLERANCE_SECONDS < uptime for report in reports
    )


def check_vanished_hostnames(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find external nodes whose hostnames disappeared with their containers, which stalls the Sentinels."""
    if evidence.cluster:
        return
    unresponsive = list(failed_polls(evidence.views))
    hosts = {
        name: evidence.advertised_address(name).host
        for name in unresponsive
        if not evidence.is_reachable_by_sentinels(name)
    }
    down = [name for name, host in hosts.items() if _is_hostname(host)]
    logs = "\n".join(map(evidence.log, evidence.sentinels))
    logged = [name for name in down if f"{_UNRESOLVED} '{hosts[name]}'" in logs]
    stalled = [name for name, view in evidence.responding_sentinels.items() if view.tilt]
    if not (logged or stalled):
        return
    # Replicas also stall while resolving their primary's name, so they may only appear to be down.
    reported_primaries = {view.named for view in evidence.responding_sentinels.values()}
    for name in logged or [node for node in down if node in reported_primaries] or down:
        message = f"its hostname {hosts[name]} disappeared with it: Sentinels stall on DNS lookups and do not fail over"
        repair = (
            "start it again; to prevent this, give all nodes fixed IP addresses or one hostname that always resolves"
        )
        observed = [f"{node} is in TILT mode" for node in stalled]
        if logged:
            observed.append(f"{_UNRESOLVED} '{hosts[name]}'")
        yield Finding(name, "name-vanished", message, repair, "resolve-hostnames", tuple(observed))


def _is_hostname(host: str) -> bool:
    return not (looks_like_ipv4(host) or ":" in host or host == "localhost")


def check_managed_announcements(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find managed servers that would make Sentinels advertise an address other than the planned one."""
    if not (evidence.cluster and evidence.sentinels):
        return
    for name in evidence.responding_servers:
        port = evidence.setting(name, "replica-announce-port")
        if not port or {"replica-announce-ip", "replica-announce-port"} & evidence.recorded_settings.keys():
            continue
        announced = Address(evidence.setting(name, "replica-announce-ip"), int(port))
        planned = evidence.nodes[name].handed_out
        if announced != planned:
            message = f"announces {announced} instead of {planned}"
            finding = Finding(name, "announced-other", message, setting="replica-announce-ip", level="warning")
            yield evidence.restart_if_managed(finding, "restores its announced address")


def check_external_announcements(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find working external replicas that Sentinels cannot reach at their announced address."""
    if evidence.cluster:
        return
    replicas = [replica for view in evidence.responding_sentinels.values() for replica in view.replicas.values()]
    down = [replica.address for replica in replicas if "disconnected" in replica.faults]
    for name, view in evidence.responding_servers.items():
        host = evidence.setting(name, "replica-announce-ip")
        port = int(evidence.setting(name, "replica-announce-port") or 0)
        if view.link != "up" or evidence.sentinel_reports(name) or not (host or port):
            continue
        for address in down:
            if address == Address(host or address.host, port or view.port):
                message = f"announces {address}, where the Sentinels cannot reach it"
                repair = "correct its `replica-announce-ip` and `replica-announce-port`, and restart it"
                yield Finding(name, "announced-other", message, repair)
