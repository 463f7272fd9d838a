"""Finds wrong ports and addresses by comparing announced addresses, published container ports and probe results."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding, PortProbe
from valkey_bootstrap.doctor.repair_actions import CompleteFormation
from valkey_bootstrap.doctor.rules.unresponsive import report_bad_certificate, report_protected_mode
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_config import ANNOUNCE_HOSTNAME
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET
from valkey_bootstrap.reconcile.rules.commands import Meet
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthReport, find_loopback_announcers
from valkey_bootstrap.reconcile.rules.views import NodeView, responding_servers
from valkey_bootstrap.runtimes.server_state import OUTCOME_PHRASES, Server
from valkey_bootstrap.text import listing, mid_sentence, short_id

_NODE_ID_LENGTH = 40

ANNOUNCE_IP = "cluster-announce-ip"

_REMAP_ADVICE = "map addresses in your clients: add `--client LIBRARY` to this command to see how"


def check_connectivity(evidence: Evidence, report: HealthReport) -> tuple[Finding, ...]:
    """Find addresses announced to nodes or clients that do not reach the right node."""
    nodes = responding_servers(evidence.views)
    unreachable = {node for _, node in attribute_link_issues(report.issues_of("link", "unknown"))}
    # A node that flags another as failing is itself working. Whether a node responds to this tool is irrelevant here.
    unreachable |= {issue.about for issue in report.issues_of("flag")}
    primary_ids = {nodes[issue.node].primary for issue in report.issues_of("replication")}
    unreplicated = {name for name, view in nodes.items() if view.id in primary_ids}
    analyzer = _ProbeAnalyzer(evidence, {name: nodes[name].id for name in nodes}, unreachable, unreplicated)
    findings = tuple(analyzer.findings())
    if unreachable or unreplicated:
        findings += tuple(check_loopback_in_containers(evidence))
    return findings


def check_loopback_in_containers(evidence: Evidence) -> Iterator[Finding]:
    """Find separate containers that announce a loopback address. Only probes from inside them would show it."""
    for name in filter(evidence.announces_own_loopback, evidence.servers):
        finding = _loopback_finding(name, evidence.setting(name, ANNOUNCE_IP))
        yield replace(finding, repair=_own_address_repair(evidence, name, evidence.servers[name].addresses[0]))


def _own_address_repair(evidence: Evidence, node: str, host: str) -> str:
    command = evidence.config_command(f"CONFIG SET {ANNOUNCE_IP} {host}", nodes=[node])
    return f"announce its own address: {command}"


def _loopback_finding(node: str, host: str, *observed: str) -> Finding:
    message = f"announces {host}, which points every other node back to itself"
    return Finding(node, "announced-loopback", message, setting=ANNOUNCE_IP, evidence=observed)


def attribute_link_issues(issues: Iterable[HealthIssue]) -> Iterator[tuple[HealthIssue, str]]:
    """Yield each issue between two nodes, paired with whichever of the two is missing more connections."""
    pair_issues = [issue for issue in issues if issue.about]
    missing_links = Counter(
        name for pair in {frozenset((issue.node, issue.about)) for issue in pair_issues} for name in pair
    )
    for issue in pair_issues:
        yield issue, max((issue.about, issue.node), key=lambda name: missing_links[name])


def check_self_meet(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes that use 127.0.0.1 as their own address, because they were told to meet themselves there."""
    nodes = responding_servers(evidence.views)
    for name, known_address in find_loopback_announcers(nodes).items():
        if evidence.announces_own_loopback(name):
            continue  # the setting is the cause, and it overrides any MEET
        node = nodes[name]
        others = [other for other, view in nodes.items() if other != name and node.id in view.peers]
        if not others or evidence.announced.get(name, known_address) != known_address:
            continue
        peer = nodes[others[0]].peers[node.id]
        meet = evidence.call_command(*Meet(others[0], name, peer.address, peer.bus_port).command, nodes=[others[0]])
        message = f"announces itself to clients as {node.listed[node.id]}, but other nodes know it at {known_address}"
        yield Finding(name, "met-itself", message, f"have another node meet it again: {meet}")


def describe_one_way_links(evidence: Evidence, node: str) -> Iterator[str]:
    """Describe each bus link from this node that has no link in the opposite direction (CLUSTER LINKS)."""
    views = responding_servers(evidence.views)
    if node not in views:
        return
    for name, details in evidence.details.items():
        if details.links.get(views[node].id) == {"from"}:
            yield f"{node} is connected to the bus port of {name}, but {name} has no connection back to {node}"


class _ListeningPort(NamedTuple):
    """The port on which a probed server listens."""

    number: int  # 0 if it is not known
    announce_setting: str  # the setting that announces another port


@dataclass(frozen=True, slots=True)
class _ProbeAnalyzer:
    """Explains probes that failed or reached the wrong server."""

    evidence: Evidence
    ids: Mapping[str, str]  # of the responding nodes
    unreachable: Collection[str]  # the nodes that other nodes cannot reach
    unreplicated: Collection[str]  # the primaries that a replica is not connected to

    def findings(self) -> Iterator[Finding]:
        down = self.evidence.not_running
        detached = self.evidence.detached_containers
        views = self.evidence.views.items()
        standalone = {name for name, view in views if isinstance(view, NodeView) and not view.cluster_mode}
        # Nothing is known about nodes outside this set, not even whether their servers are running.
        known = {*self.evidence.servers, *self.ids}
        known |= {probe.node for probe in self.evidence.probes if probe.outcome == "open"}
        for probe in self.evidence.probes:
            # A server that does not run has no open port, and one without cluster mode has no bus port. Other rules
            # report both.
            if probe.node in down | standalone or probe.node not in known:
                continue
            if probe.source in detached or self._is_outdated_handshake(probe):
                continue
            # A firewall may block the bus port of an external server for this machine. That is only a fault if
            # connections between nodes are missing, too.
            is_external_bus = probe.port == "bus" and not probe.source and probe.node not in self.evidence.servers
            if is_external_bus and probe.node not in self.unreachable:
                continue
            finding = self._check_announced_ip(probe) or self._explain_outcome(probe)
            if finding:
                yield finding

    def _is_outdated_handshake(self, probe: PortProbe) -> bool:
        """Return whether other nodes still try to meet a node at a loopback address, although it announces another."""
        view = self.evidence.views.get(probe.node)
        announces_other = self.evidence.setting(probe.node, ANNOUNCE_IP) not in ("", probe.address.host)
        if not (isinstance(view, NodeView) and probe.source and probe.address.loopback and announces_other):
            return False
        return not view.has_met_peers

    def _explain_outcome(self, probe: PortProbe) -> Finding | None:
        if probe.outcome != "open":
            return self._explain_failure(probe)
        # A bus port does not identify its node.
        if probe.port == "bus" and probe.node in self.unreachable:
            return None if self.evidence.announces_own_loopback(probe.node) else self._check_announced_port(probe)
        return self._check_reply(probe)

    def _explain_failure(self, probe: PortProbe) -> Finding:
        if probe.address.loopback and (probe.source or self.evidence.announces_own_loopback(probe.node)):
            return self._report_loopback(probe)
        if probe.outcome == "unresolvable":
            return self._report_unresolvable(probe)
        finding = self._check_stale_address(probe) or self._check_announced_port(probe)
        if finding is None and (self._is_reachable_only_by_peers(probe) or not probe.among_servers):
            finding = self._report_unreachable_by_clients(probe)
        return (
            finding
            or self._check_bind_address(probe)
            or self._check_moved_server(probe)
            or self._report_blocked_port(probe)
        )

    def _listening_port(self, probe: PortProbe) -> _ListeningPort:
        if probe.port == "bus":
            tls = self.evidence.setting(probe.node, "tls-cluster") == "yes"
            data_port = self._data_port(probe.node, tls=tls)
            bus_port = data_port + BUS_OFFSET if data_port else 0
            return _ListeningPort(bus_port, "cluster-announce-bus-port")
        # Nodes announce their TLS ports to TLS clients (`shouldReturnTlsInfo`).
        if self.evidence.credentials.tls:
            return _ListeningPort(self._data_port(probe.node, tls=True), "cluster-announce-tls-port")
        return _ListeningPort(self._data_port(probe.node, tls=False), "cluster-announce-port")

    def _data_port(self, node: str, *, tls: bool) -> int:
        setting = "tls-port" if tls else "port"
        return int(self.evidence.setting(node, setting) or 0)

    def _is_reachable_only_by_peers(self, probe: PortProbe) -> bool:
        """Return whether external servers can use an address that this machine cannot reach, as in another network."""
        external = not probe.source and probe.node not in self.evidence.servers and not probe.address.loopback
        # A refused connection has reached the server's machine.
        works = probe.node not in self.unreachable and probe.node not in self.unreplicated
        return external and works and probe.outcome != "refused"

    def _check_announced_ip(self, probe: PortProbe) -> Finding | None:
        """Report a managed local process that announces an address other than its own to its peers."""
        host = probe.address.host
        addresses = self.evidence.nodes.get(probe.node)
        server = self.evidence.servers.get(probe.node)
        if not self.evidence.cluster or addresses is None or server is None or server.container:
            return None
        if self.evidence.setting(probe.node, ANNOUNCE_IP) != host or host == addresses.meet.host:
            return None
        # A restart would not help: the server has stored the address in its nodes.conf.
        return self._report_wrong_announced_ip(probe, addresses.meet.host)

    def _report_wrong_announced_ip(self, probe: PortProbe, host: str) -> Finding:
        message = f"announces {probe.address.host} to the other nodes, but is running at {host}"
        repair = _own_address_repair(self.evidence, probe.node, host)
        return Finding(probe.node, "announced-address-differs", message, repair, ANNOUNCE_IP)

    def _with_announce_repair(self, probe: PortProbe, finding: Finding, *, alternative: str = "") -> Finding:
        """Add the repair to a finding about a wrong address or hostname. `alternative` is another way to fix it."""
        evidence = self.evidence
        if evidence.cluster and alternative and evidence.announced.get(probe.node) == probe.address:
            # This is the name that it should announce.
            return replace(finding, repair=alternative)
        if evidence.cluster:
            return evidence.restart_if_managed(finding, "restores its announced address")
        change = partial(evidence.config_command, nodes=[probe.node])
        own_address = self._find_working_address(probe)
        if self._is_hostname(probe):
            call = change(f"CONFIG SET {ANNOUNCE_HOSTNAME}", raw_arg="<NAME>")
            repair = f"announce a <NAME> that resolves to it everywhere: {call}"
        elif own_address:
            repair = _own_address_repair(evidence, probe.node, own_address)
        else:
            call = change(f"CONFIG SET {ANNOUNCE_IP}", raw_arg="<ADDRESS>")
            repair = f"announce an <ADDRESS> that all nodes can reach: {call}"
        return replace(finding, repair="; or ".join(filter(None, (alternative, repair))))

    def _find_working_address(self, probe: PortProbe) -> str:
        """Return an address, other than the probed one, at which nodes reach an external server, or "" if unknown."""
        server = self.evidence.servers.get(probe.node)
        if server is not None and server.container:
            return next((host for host in server.addresses if host != probe.address.host), "")
        addresses = self.evidence.nodes.get(probe.node)
        if addresses is None or probe.node not in self.ids or addresses.meet.host == probe.address.host:
            return ""
        all_local = all(other.meet.loopback for other in self.evidence.nodes.values())
        return addresses.meet.host if all_local or not addresses.meet.loopback else ""

    def _check_announced_port(self, probe: PortProbe) -> Finding | None:
        """Report a server on this machine that announces a port on which it is not reachable."""
        server = self.evidence.servers.get(probe.node)
        listening = self._listening_port(probe)
        if server is not None and server.container:
            return _check_published_port(self.evidence, probe, server, listening)
        local = server is not None or probe.address.loopback
        announced = probe.address.port
        setting = listening.announce_setting
        if not local or self.evidence.setting(probe.node, setting) != str(announced) or announced == listening.number:
            return None
        message = f"announces {_describe_port(probe)}, but is not listening on it"
        repair = f"announce its own port: {self.evidence.config_command(f'CONFIG SET {setting} 0', nodes=[probe.node])}"
        return Finding(probe.node, "announced-port-differs", message, repair, setting, (str(probe),))

    def _check_reply(self, probe: PortProbe) -> Finding | None:
        """Report a probe that connected, but reached the wrong server or was then rejected."""
        reply = probe.result.answer
        if reply.startswith("-DENIED"):
            line = f"{probe.address}, tested from {probe.origin}, responds with {reply[1:].split()[0]}"
            return report_protected_mode(self.evidence, probe.node, line)
        if reply.startswith("-CERTIFICATE"):
            message = mid_sentence(reply.partition(" ")[2])
            return report_bad_certificate(
                self.evidence, probe.node, f"{probe.address}: {message}, tested from {probe.origin}"
            )
        if probe.node not in self.ids or len(reply) != _NODE_ID_LENGTH or reply == self.ids[probe.node]:
            return None
        if probe.address.loopback and probe.source:
            return self._report_loopback(probe)
        return self._report_wrong_server(probe, reply)

    def _report_wrong_server(self, probe: PortProbe, reached_id: str) -> Finding:
        foreign_node = f"a node in another cluster ({short_id(reached_id)})"
        other = next((name for name, node_id in self.ids.items() if node_id == reached_id), foreign_node)
        host = probe.address.host
        lines = (f"{probe.address} is {other}, tested from {probe.origin}",)
        if _parse_ip(host) is None:
            message = f"announces {host}, which resolves to a different server"
            setting = ANNOUNCE_HOSTNAME if self._is_hostname(probe) else ANNOUNCE_IP
            finding = Finding(probe.node, "announce-host-elsewhere", message, setting=setting, evidence=lines)
            return self._with_announce_repair(
                probe, finding, alternative=f"make {host} resolve to this node everywhere"
            )
        message = f"its address {probe.address} points to a different server"
        addresses = self.evidence.nodes.get(probe.node)
        has_right_host = addresses is not None and addresses.meet.host == host
        wrong_port = self._check_announced_port(probe) if has_right_host and not self.evidence.cluster else None
        if wrong_port and wrong_port.cause == "announced-port-differs":
            return Finding(probe.node, "leads-elsewhere", message, wrong_port.repair, wrong_port.setting, lines)
        return self._with_announce_repair(
            probe, Finding(probe.node, "leads-elsewhere", message, setting=ANNOUNCE_IP, evidence=lines)
        )

    def _report_loopback(self, probe: PortProbe) -> Finding:
        return self._with_announce_repair(probe, _loopback_finding(probe.node, probe.address.host, str(probe)))

    def _report_unresolvable(self, probe: PortProbe) -> Finding:
        message = f"announces {probe.address.host}, which does not resolve everywhere"
        alternative = f"make {probe.address.host} resolvable for all nodes and clients"
        setting = ANNOUNCE_IP
        if self._is_hostname(probe):
            # Only clients are sent to host names.
            setting = ANNOUNCE_HOSTNAME
            alternative = f"{_REMAP_ADVICE}; or {alternative}"
        finding = Finding(probe.node, "announce-host-unresolvable", message, setting=setting, evidence=(str(probe),))
        return self._with_announce_repair(probe, finding, alternative=alternative)

    def _report_unreachable_by_clients(self, probe: PortProbe) -> Finding:
        server = self.evidence.servers.get(probe.node)
        ip = _parse_ip(probe.address.host)
        is_container_ip = server is not None and probe.address.host in server.addresses
        cause = "announced-container-address" if is_container_ip or (ip and ip.is_private) else "announced-unreachable"
        destination = "its container's address" if is_container_ip else probe.address.host
        message = f"sends clients to {destination}, which {OUTCOME_PHRASES[probe.outcome]} from here"
        if self.evidence.cluster and not self.evidence.nodes[probe.node].routed:
            # The cluster was created for clients in containers.
            return Finding(probe.node, cause, message, _REMAP_ADVICE, ANNOUNCE_IP, (str(probe),), level="warning")
        repair = "announce a different address to clients (`cluster-announce-client-ipv4`, Valkey 8.1 or newer)"
        return Finding(probe.node, cause, message, f"{repair}; or {_REMAP_ADVICE}", ANNOUNCE_IP, (str(probe),))

    def _check_bind_address(self, probe: PortProbe) -> Finding | None:
        """Report a server that does not listen on the address that it announces."""
        server = self.evidence.servers.get(probe.node)
        is_behind_nat = server is not None and server.container and probe.address.host not in server.addresses
        bind = self.evidence.setting(probe.node, "bind")
        bound = [entry.removeprefix("-") for entry in bind.split()]
        binds_all = not {"*", "0.0.0.0", "::*", "::"}.isdisjoint(bound)  # noqa: S104
        if probe.outcome != "refused" or not bound or binds_all or is_behind_nat or probe.address.host in bound:
            return None
        # Prefer non-loopback addresses, the only ones that other machines can reach.
        bound.sort(key=lambda host: Address(host, probe.address.port).loopback)
        if probe.address.loopback or not Address(bound[0], probe.address.port).loopback:
            command = self.evidence.config_command(f"CONFIG SET cluster-announce-ip {bound[0]}", nodes=[probe.node])
            repair = f"announce the address that it listens on: {command}"
        else:
            # CONFIG SET would bind only the data port, not the bus port. The server would fail to start with an address
            # that its machine does not have, such as a router's.
            repair = (
                f"set `bind {bind} {probe.address.host}` in its configuration file, or `bind *` if its machine has "
                "no such address, and restart it"
            )
        message = f"is not listening on its announced address {probe.address.host}: it is bound to {listing(bound)}"
        return Finding(probe.node, "not-bound", message, repair, "bind", (str(probe),))

    def _report_blocked_port(self, probe: PortProbe) -> Finding:
        reason = {
            "silent": "a firewall is dropping packets",
            "refused": "nothing is listening, or a firewall is blocking it",
            "unreachable": "no route to host",
        }.get(probe.outcome, "it cannot be reached")
        cause = "bus-port-blocked" if probe.port == "bus" else "data-port-blocked"
        message = f"its {probe.port} port {probe.address} {OUTCOME_PHRASES[probe.outcome]}: {reason}"
        repair = f"open {probe.address} to the other nodes in the firewall, and check that the server is listening"
        lines = [f"tested from {probe.origin}"]
        if probe.port == "bus":
            lines += describe_one_way_links(self.evidence, probe.node)
        return Finding(probe.node, cause, message, repair, evidence=tuple(lines))

    def _check_stale_address(self, probe: PortProbe) -> Finding | None:
        """Report an address that the node had before it was restarted."""
        if not probe.among_servers:
            return None
        node = responding_servers(self.evidence.views).get(probe.node)
        current_hosts = self.evidence.current_addresses(probe.node)
        if node is None or not current_hosts or probe.address.host in current_hosts or self._is_hostname(probe):
            return None
        return self._report_stale_address(probe)

    def _report_stale_address(self, probe: PortProbe) -> Finding:
        message = "has a new address, but the other nodes still use the old one"
        action = CompleteFormation("give it a fixed address if it might move again, and rejoin it to the cluster")
        return Finding(
            probe.node, "stale-address", message, setting=ANNOUNCE_IP, evidence=(str(probe),), needs=(action,)
        )

    def _check_moved_server(self, probe: PortProbe) -> Finding | None:
        """Report an external server that responds at a different address from the one its peers know."""
        addresses = self.evidence.nodes.get(probe.node)
        if (
            self.evidence.cluster
            or addresses is None
            or probe.node not in self.ids
            or _parse_ip(probe.address.host) is None
        ):
            return None
        node_id = self.ids[probe.node]
        known_host = probe.address.host
        others = [
            view.peers.get(node_id)
            for name, view in responding_servers(self.evidence.views).items()
            if name != probe.node
        ]
        reached = any(
            peer and peer.address.host == known_host and peer.connected and not peer.faults for peer in others
        )
        # A loopback address is reachable only from the server's own machine.
        local = addresses.meet.loopback and not all(other.meet.loopback for other in self.evidence.nodes.values())
        current = addresses.bus if probe.port == "bus" else addresses.meet
        if reached or local or current == probe.address:
            return None
        if self.evidence.setting(probe.node, ANNOUNCE_IP) == known_host != current.host:
            return self._report_wrong_announced_ip(probe, addresses.meet.host)
        return self._report_stale_address(probe)

    def _is_hostname(self, probe: PortProbe) -> bool:
        return self.evidence.setting(probe.node, ANNOUNCE_HOSTNAME) == probe.address.host


def _describe_port(probe: PortProbe) -> str:
    if probe.port == "bus":
        return f"bus port {probe.address.port}"
    return f"port {probe.address.port}"


def _check_published_port(
    evidence: Evidence, probe: PortProbe, server: Server, listening: _ListeningPort
) -> Finding | None:
    """Report a container port that is not published, or is published under a different number."""
    host, port = probe.address.host, probe.address.port
    bindings = [binding for addresses in server.published.values() for binding in addresses]
    if host in server.addresses or any(binding.port == port for binding in bindings):
        return None
    setting = listening.announce_setting
    observed = (str(probe), f"{server.container} publishes {_format_port_mappings(server.published)}")
    published = server.published.get(listening.number)
    if published:
        message = f"announces {_describe_port(probe)}, but is published as {published[0].port}"
        change = evidence.config_command(f"CONFIG SET {setting} {published[0].port}", nodes=[probe.node])
        repair = f"announce the published port: {change}"
        return Finding(probe.node, "announced-port-differs", message, repair, setting, observed)
    # Ports can be published only when a container is created. Recreating it would lose any data outside volumes.
    repair = f"publish {port} when you create the container"
    if server.addresses:
        command = evidence.config_command(f"CONFIG SET cluster-announce-ip {server.addresses[0]}", nodes=[probe.node])
        repair = f"announce the container's own address, if clients are on this machine: {command}; or {repair}"
    if probe.port == "bus":
        message = f"announces the bus port {probe.address}, which is not published"
        return Finding(probe.node, "bus-port-not-published", message, repair, setting, observed)
    message = f"announces {probe.address}, but that port is not published"
    return Finding(probe.node, "data-port-not-published", message, repair, setting, observed)


def _format_port_mappings(published: Mapping[int, tuple[Address, ...]]) -> str:
    pairs = [f"{address} -> {port}" for port, addresses in sorted(published.items()) for address in addresses]
    return ", ".join(pairs) or "nothing"


def _parse_ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address. Return None for a hostname."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
