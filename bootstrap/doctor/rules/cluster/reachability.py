"""Finds wrong ports and addresses by comparing announced addresses, published container ports and probe results."""

from __future__ import annotations

import ipaddress
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding, PortProbe
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
)
from valkey_bootstrap.doctor.rules.unresponsive import certificate, protected
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.configuration import ANNOUNCE_HOSTNAME
from valkey_bootstrap.planning.spec import BUS_OFFSET
from valkey_bootstrap.planning.text import listing, mid_sentence, short_id
from valkey_bootstrap.reconcile.rules.commands import Meet
from valkey_bootstrap.reconcile.rules.convergence import HealthIssue, HealthReport, met_at_loopback
from valkey_bootstrap.reconcile.rules.views import NodeView, responding_servers
from valkey_bootstrap.runtimes.servers import OUTCOME_WORDS, Server

_ID_LENGTH = 40

ANNOUNCE_IP = "cluster-announce-ip"

_MAP_ADDRESSES = "let clients map addresses: add `--client LIBRARY` to this command to see how"


def connections(evidence: Evidence, agreement: HealthReport) -> tuple[Finding, ...]:
    """Find addresses announced to nodes or clients that do not reach the right node."""
    nodes = responding_servers(evidence.views)
    missing = {node for _, node in lacking_more(agreement.of("link", "unknown"))}
    # A node that flags another as failing is itself working. Whether a node responds to this tool is irrelevant here.
    missing |= {each.about for each in agreement.of("flag")}
    lacking = {nodes[each.node].myself.primary for each in agreement.of("replication")}
    unreplicated = {name for name, view in nodes.items() if view.id in lacking}
    return tuple(_Connections(evidence, {name: nodes[name].id for name in nodes}, missing, unreplicated).findings())


def lacking_more(doubts: Iterable[HealthIssue]) -> Iterator[tuple[HealthIssue, str]]:
    """Yield each issue between two nodes, paired with whichever of the two is missing more connections."""
    among = [doubt for doubt in doubts if doubt.about]
    lacking = Counter(name for pair in {frozenset((each.node, each.about)) for each in among} for name in pair)
    for doubt in among:
        yield doubt, max((doubt.about, doubt.node), key=lambda name: lacking[name])


def met_themselves(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes that use 127.0.0.1 as their own address, because they were told to meet themselves there."""
    nodes = responding_servers(evidence.views)
    for name, known in met_at_loopback(nodes).items():
        node = nodes[name]
        others = [each for each, view in nodes.items() if each != name and node.id in view.peers]
        if not others or evidence.announced.get(name, known) != known:
            continue
        peer = nodes[others[0]].peers[node.id]
        meet = evidence.call(*Meet(others[0], name, peer.address, peer.bus_port).command, nodes=[others[0]])
        words = f"sends clients to {node.listed[node.id]} for itself, but other nodes know it at {known}"
        yield Finding(name, "met-itself", words, f"let another node introduce it again: {meet}")


def one_way(evidence: Evidence, node: str) -> Iterator[str]:
    """Describe each bus link from this node that has no link in the opposite direction (CLUSTER LINKS)."""
    views = responding_servers(evidence.views)
    if node not in views:
        return
    for name, details in evidence.details.items():
        if details.links and details.links.get(views[node].id) == frozenset({"from"}):
            yield f"{node} is connected to the bus port of {name}, but {name} is not connected to that of {node}"


class _OwnPort(NamedTuple):
    """The port on which a probed server listens."""

    number: int  # 0 if it is not known
    announce_setting: str  # the setting that announces another port


@dataclass(frozen=True, slots=True)
class _Connections:
    """Explains probes that failed or reached the wrong server."""

    evidence: Evidence
    ids: Mapping[str, str]  # of the responding nodes
    missing: Collection[str]  # the nodes that other nodes cannot reach
    unreplicated: Collection[str]  # the primaries that a replica is not connected to

    def findings(self) -> Iterator[Finding]:
        down = {name for name, server in self.evidence.servers.items() if server.state != "running"}
        off_network = self.evidence.off_network
        views = self.evidence.views.items()
        standalone = {name for name, view in views if isinstance(view, NodeView) and not view.cluster_mode}
        # Nothing is known about nodes outside this set, not even whether their servers are running.
        known = {*self.evidence.servers, *self.ids}
        known |= {dial.node for dial in self.evidence.dials if dial.outcome == "open"}
        for dial in self.evidence.dials:
            # A server that does not run has no open port, and one without cluster mode has no bus port. Other rules
            # report both.
            if dial.node in down | standalone or dial.node not in known:
                continue
            if {dial.node, dial.source} & off_network:
                continue
            # A firewall may block the bus port of an external server for this machine. That is only a fault if
            # connections between nodes are missing, too.
            elsewhere = dial.port == "bus" and not dial.source and dial.node not in self.evidence.servers
            if elsewhere and dial.node not in self.missing:
                continue
            finding = self._not_its_own(dial) or self._explain_outcome(dial)
            if finding:
                yield finding

    def _explain_outcome(self, dial: PortProbe) -> Finding | None:
        if dial.outcome != "open":
            return self._explain_failure(dial)
        # A bus port does not identify its node.
        if dial.port == "bus" and dial.node in self.missing:
            return self._other_port(dial)
        return self._led_elsewhere(dial)

    def _explain_failure(self, dial: PortProbe) -> Finding:
        if dial.address.loopback and dial.source:
            return self._loopback(dial)
        if dial.outcome == "unresolvable":
            return self._unresolvable(dial)
        found = self._stale(dial) or self._other_port(dial)
        if found is None and (self._only_from_here(dial) or not dial.among_servers):
            found = self._for_clients(dial)
        return found or self._not_bound(dial) or self._moved(dial) or self._blocked(dial)

    def _own_port(self, dial: PortProbe) -> _OwnPort:
        if dial.port == "bus":
            tls = self.evidence.setting(dial.node, "tls-cluster") == "yes"
            data_port = self._data_port(dial.node, tls=tls)
            bus_port = data_port + BUS_OFFSET if data_port else 0
            return _OwnPort(bus_port, "cluster-announce-bus-port")
        # Nodes announce their TLS ports to TLS clients (`shouldReturnTlsInfo`).
        if self.evidence.credentials.tls:
            return _OwnPort(self._data_port(dial.node, tls=True), "cluster-announce-tls-port")
        return _OwnPort(self._data_port(dial.node, tls=False), "cluster-announce-port")

    def _data_port(self, node: str, *, tls: bool) -> int:
        setting = "tls-port" if tls else "port"
        return int(self.evidence.setting(node, setting) or 0)

    def _only_from_here(self, dial: PortProbe) -> bool:
        """Return whether external servers can use an address that this machine cannot reach, as in another network."""
        external = not dial.source and dial.node not in self.evidence.servers and not dial.address.loopback
        # A refused connection has reached the server's machine.
        works = dial.node not in self.missing and dial.node not in self.unreplicated
        return external and works and dial.outcome != "refused"

    def _not_its_own(self, dial: PortProbe) -> Finding | None:
        """Report a managed local process that announces an address other than its own to its peers."""
        host = dial.address.host
        where = self.evidence.nodes.get(dial.node)
        server = self.evidence.servers.get(dial.node)
        if not self.evidence.cluster or where is None or server is None or server.container:
            return None
        if self.evidence.setting(dial.node, ANNOUNCE_IP) != host or host == where.meet.host:
            return None
        # A restart would not help: the server has stored the address in its nodes.conf.
        return self._announces_wrong(dial, where.meet.host)

    def _announces_wrong(self, dial: PortProbe, host: str) -> Finding:
        words = f"announces {dial.address.host} to the other nodes, but it runs at {host}"
        command = self.evidence.change(f"CONFIG SET cluster-announce-ip {host}", nodes=[dial.node])
        return Finding(
            dial.node, "announced-address-differs", words, f"announce its own address: {command}", ANNOUNCE_IP
        )

    def _announcing(self, dial: PortProbe, finding: Finding, *, otherwise: str = "") -> Finding:
        """Add the repair to a finding about a wrong address or hostname. `alternative` is another way to fix it."""
        evidence = self.evidence
        if evidence.cluster and otherwise and evidence.announced.get(dial.node) == dial.address:
            # This is the name that it should announce.
            return replace(finding, repair=otherwise)
        if evidence.cluster:
            return evidence.restart_if_managed(finding, "restores the address that it announces")
        change = partial(evidence.change, nodes=[dial.node])
        own_address = self._own_address(dial)
        if self._is_hostname(dial):
            call = change(f"CONFIG SET {ANNOUNCE_HOSTNAME}", last="<NAME>")
            repair = f"announce a <NAME> that leads to it everywhere: {call}"
        elif own_address:
            repair = f"announce its own address: {change(f'CONFIG SET {ANNOUNCE_IP} {own_address}')}"
        else:
            call = change(f"CONFIG SET {ANNOUNCE_IP}", last="<ADDRESS>")
            repair = f"announce an <ADDRESS> at which all nodes reach it: {call}"
        return replace(finding, repair="; or ".join(filter(None, (otherwise, repair))))

    def _own_address(self, dial: PortProbe) -> str:
        """Return an address, other than the probed one, at which nodes reach an external server, or "" if unknown."""
        server = self.evidence.servers.get(dial.node)
        if server is not None and server.container:
            return next((host for host in server.addresses if host != dial.address.host), "")
        where = self.evidence.nodes.get(dial.node)
        if where is None or dial.node not in self.ids or where.meet.host == dial.address.host:
            return ""
        all_local = all(each.meet.loopback for each in self.evidence.nodes.values())
        return where.meet.host if all_local or not where.meet.loopback else ""

    def _other_port(self, dial: PortProbe) -> Finding | None:
        """Report a server on this machine that announces a port on which it is not reachable."""
        server = self.evidence.servers.get(dial.node)
        own = self._own_port(dial)
        if server is not None and server.container:
            return _of_container(self.evidence, dial, server, own)
        local = server is not None or dial.address.loopback
        announced = dial.address.port
        setting = own.announce_setting
        if not local or self.evidence.setting(dial.node, setting) != str(announced) or announced == own.number:
            return None
        words = f"announces {_port_text(dial)}, on which it does not listen"
        repair = f"announce its own port: {self.evidence.change(f'CONFIG SET {setting} 0', nodes=[dial.node])}"
        return Finding(dial.node, "announced-port-differs", words, repair, setting, (str(dial),))

    def _led_elsewhere(self, dial: PortProbe) -> Finding | None:
        """Report a probe that connected, but reached the wrong server or was then rejected."""
        said = dial.contact.answer
        if said.startswith("-DENIED"):
            line = f"{dial.address}, tested from {dial.vantage}, answers {said[1:].split()[0]}"
            return protected(self.evidence, dial.node, line)
        if said.startswith("-CERTIFICATE"):
            words = mid_sentence(said.partition(" ")[2])
            return certificate(self.evidence, dial.node, f"{dial.address}: {words}, tested from {dial.vantage}")
        if dial.node not in self.ids or len(said) != _ID_LENGTH or said == self.ids[dial.node]:
            return None
        if dial.address.loopback and dial.source:
            return self._loopback(dial)
        return self._other_server(dial, said)

    def _other_server(self, dial: PortProbe, reached_id: str) -> Finding:
        stranger = f"a node of another cluster ({short_id(reached_id)})"
        other = next((name for name, node_id in self.ids.items() if node_id == reached_id), stranger)
        host = dial.address.host
        lines = (f"{dial.address} is {other}, tested from {dial.vantage}",)
        if _ip(host) is None:
            words = f"announces {host}, which leads to another server"
            setting = ANNOUNCE_HOSTNAME if self._is_hostname(dial) else ANNOUNCE_IP
            finding = Finding(dial.node, "announce-host-elsewhere", words, setting=setting, evidence=lines)
            return self._announcing(dial, finding, otherwise=f"make {host} resolve to this node everywhere")
        words = f"its address {dial.address} leads to another server"
        return self._announcing(dial, Finding(dial.node, "leads-elsewhere", words, setting=ANNOUNCE_IP, evidence=lines))

    def _loopback(self, dial: PortProbe) -> Finding:
        words = f"announces {dial.address.host}, where every other node only reaches itself"
        finding = Finding(dial.node, "announced-loopback", words, setting=ANNOUNCE_IP, evidence=(str(dial),))
        return self._announcing(dial, finding)

    def _unresolvable(self, dial: PortProbe) -> Finding:
        words = f"announces {dial.address.host}, which cannot be resolved everywhere"
        otherwise = f"make {dial.address.host} known to all nodes and clients"
        setting = ANNOUNCE_IP
        if self._is_hostname(dial):
            # Only clients are sent to host names.
            setting = ANNOUNCE_HOSTNAME
            otherwise = f"{_MAP_ADDRESSES}; or {otherwise}"
        finding = Finding(dial.node, "announce-host-unresolvable", words, setting=setting, evidence=(str(dial),))
        return self._announcing(dial, finding, otherwise=otherwise)

    def _for_clients(self, dial: PortProbe) -> Finding:
        server = self.evidence.servers.get(dial.node)
        ip = _ip(dial.address.host)
        inside = server is not None and dial.address.host in server.addresses
        cause = "announced-container-address" if inside or (ip and ip.is_private) else "announced-unreachable"
        what = "its container's address" if inside else dial.address.host
        words = f"sends clients to {what}, which {OUTCOME_WORDS[dial.outcome]} from here"
        repair = "announce another address to clients (`cluster-announce-client-ipv4`, Valkey 8.1 or newer)"
        return Finding(dial.node, cause, words, f"{repair}; or {_MAP_ADDRESSES}", ANNOUNCE_IP, (str(dial),))

    def _not_bound(self, dial: PortProbe) -> Finding | None:
        """Report a server that does not listen on the address that it announces."""
        server = self.evidence.servers.get(dial.node)
        translated = server is not None and server.container and dial.address.host not in server.addresses
        bind = self.evidence.setting(dial.node, "bind")
        bound = [word.removeprefix("-") for word in bind.split()]
        everywhere = not {"*", "0.0.0.0", "::*", "::"}.isdisjoint(bound)  # noqa: S104
        if dial.outcome != "refused" or not bound or everywhere or translated or dial.address.host in bound:
            return None
        # Prefer non-loopback addresses, the only ones that other machines can reach.
        bound.sort(key=lambda host: Address(host, dial.address.port).loopback)
        if dial.address.loopback or not Address(bound[0], dial.address.port).loopback:
            command = self.evidence.change(f"CONFIG SET cluster-announce-ip {bound[0]}", nodes=[dial.node])
            repair = f"announce the address that it listens on: {command}"
        else:
            # CONFIG SET would bind only the data port, not the bus port. The server would fail to start with an address
            # that its machine does not have, such as a router's.
            repair = (
                f"write `bind {bind} {dial.address.host}` in its configuration file, or `bind *` if its machine has no "
                "such address, and restart it"
            )
        words = f"does not listen on {dial.address.host}, which it announces: it is bound to {listing(bound)}"
        return Finding(dial.node, "not-bound", words, repair, "bind", (str(dial),))

    def _blocked(self, dial: PortProbe) -> Finding:
        why = {
            "silent": "a firewall drops what is sent there",
            "refused": "nothing listens there, or a firewall rejects them",
            "unreachable": "no route leads there",
        }.get(dial.outcome, "it cannot be reached")
        cause = "bus-port-blocked" if dial.port == "bus" else "data-port-blocked"
        words = f"its {dial.port} port {dial.address} {OUTCOME_WORDS[dial.outcome]}: {why}"
        repair = f"open {dial.address} for the other nodes in the firewall, and check that the server listens there"
        lines = [f"tested from {dial.vantage}"]
        if dial.port == "bus":
            lines += one_way(self.evidence, dial.node)
        return Finding(dial.node, cause, words, repair, evidence=tuple(lines))

    def _stale(self, dial: PortProbe) -> Finding | None:
        """Report an address that the node had before it was restarted."""
        if not dial.among_servers:
            return None
        node = responding_servers(self.evidence.views).get(dial.node)
        now = self.evidence.addresses_now(dial.node)
        if node is None or not now or dial.address.host in now or self._is_hostname(dial):
            return None
        return self._introduce(dial)

    def _introduce(self, dial: PortProbe) -> Finding:
        words = "moved to another address, and the other nodes still look for it at the old one"
        need = CompleteFormation("give it a fixed address if it can move again, and introduce it")
        return Finding(dial.node, "stale-address", words, setting=ANNOUNCE_IP, evidence=(str(dial),), needs=(need,))

    def _moved(self, dial: PortProbe) -> Finding | None:
        """Report an external server that responds at a different address from the one its peers know."""
        where = self.evidence.nodes.get(dial.node)
        if self.evidence.cluster or where is None or dial.node not in self.ids or _ip(dial.address.host) is None:
            return None
        node_id = self.ids[dial.node]
        known = dial.address.host
        others = [
            view.peers.get(node_id)
            for name, view in responding_servers(self.evidence.views).items()
            if name != dial.node
        ]
        reached = any(peer and peer.address.host == known and peer.connected and not peer.faults for peer in others)
        # A loopback address is reachable only from the server's own machine.
        local = where.meet.loopback and not all(each.meet.loopback for each in self.evidence.nodes.values())
        now = where.bus if dial.port == "bus" else where.meet
        if reached or local or now == dial.address:
            return None
        if self.evidence.setting(dial.node, ANNOUNCE_IP) == known != now.host:
            return self._announces_wrong(dial, where.meet.host)
        return self._introduce(dial)

    def _is_hostname(self, dial: PortProbe) -> bool:
        return self.evidence.setting(dial.node, ANNOUNCE_HOSTNAME) == dial.address.host


def _port_text(dial: PortProbe) -> str:
    if dial.port == "bus":
        return f"bus port {dial.address.port}"
    return f"port {dial.address.port}"


def _of_container(evidence: Evidence, dial: PortProbe, server: Server, own_port: _OwnPort) -> Finding | None:
    """Report a container port that is not published, or is published under a different number."""
    host, port = dial.address.host, dial.address.port
    everything = [place for places in server.published.values() for place in places]
    if host in server.addresses or any(place.port == port for place in everything):
        return None
    setting = own_port.announce_setting
    seen_as = (str(dial), f"{server.container} publishes {_published(server.published)}")
    published = server.published.get(own_port.number)
    if published:
        words = f"announces {_port_text(dial)}, but is published as {published[0].port}"
        change = evidence.change(f"CONFIG SET {setting} {published[0].port}", nodes=[dial.node])
        repair = f"announce the published port: {change}"
        return Finding(dial.node, "announced-port-differs", words, repair, setting, seen_as)
    # Ports can be published only when a container is created. Recreating it would lose any data outside volumes.
    repair = f"publish {port} when you create the container"
    if server.addresses:
        own = evidence.change(f"CONFIG SET cluster-announce-ip {server.addresses[0]}", nodes=[dial.node])
        repair = f"announce the container's own address, if clients are on this machine: {own}; or {repair}"
    if dial.port == "bus":
        words = f"announces the bus port {dial.address}, which is not published"
        return Finding(dial.node, "bus-port-not-published", words, repair, setting, seen_as)
    words = f"announces {dial.address}, but that port is not published"
    return Finding(dial.node, "data-port-not-published", words, repair, setting, seen_as)


def _published(published: Mapping[int, tuple[Address, ...]]) -> str:
    pairs = [f"{place} -> {port}" for port, places in sorted(published.items()) for place in places]
    return ", ".join(pairs) or "nothing"


def _ip(host: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    """Parse an IP address. Return None for a hostname."""
    try:
        return ipaddress.ip_address(host)
    except ValueError:
        return None
