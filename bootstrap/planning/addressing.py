"""Determines the addresses at which clients, other nodes and this package reach a node.

A node behind address translation has several addresses (the "NAT problem"): one that it announces to clients, one that
the other nodes connect to, and one that this package connects to. On the loopback interface, all three are the same.

A container has the same port inside and outside, so its addresses differ only in the host. The strategy determines what
containers announce, and therefore which clients can follow the cluster's redirections:

==================  ===========================  ============================  =======================================
strategy            announced to clients         published ports               clients that can connect
==================  ===========================  ============================  =======================================
``fixed-address``   the container's own address  none needed                   a Linux host, containers on the network
``gateway``         the gateway of the network   data and bus, on the gateway  a Linux host, containers anywhere
``host-name``       a name of this machine       data and bus                  the host, containers that map the name
``client-address``  127.0.0.1, to clients only   data, on 127.0.0.1            the host
==================  ===========================  ============================  =======================================

The host is this machine. With ``--expose ADDRESS`` the last strategy uses that address instead of 127.0.0.1.
Other clients than those in the table need an address map; see `exports.client_access`.

`planning.announce_strategy` chooses the strategy, and `apply_strategy` applies it to one node.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Literal

from valkey_bootstrap.planning.ports import PortUse
from valkey_bootstrap.planning.spec_fields import BUS_OFFSET, MAX_PORT
from valkey_bootstrap.redaction import redact

LOOPBACK = "127.0.0.1"
ALL_INTERFACES = "0.0.0.0"  # noqa: S104 - the container's network, or `--bind`, limits who can connect
"""The wildcard address: all interfaces of a machine or a container."""
HOST_GATEWAY = "${host_gateway}"
"""The plan symbol for the address at which containers reach the engine host (Docker's ``host-gateway``)."""

Strategy = Literal["fixed-address", "gateway", "host-name", "client-address"]

Audience = Literal["host", "network"]
"""Where clients run: on this machine, or in containers on the servers' own network."""

_ADDRESS = re.compile(r"(?:\[(?P<six>[0-9A-Fa-f:.%]+)\]|(?P<host>[^\s:\[\]@/,]+)):(?P<port>\d{1,5})")


@dataclass(frozen=True, slots=True, order=True)
class Address:
    """A host, by name or address, and a TCP port; ``str()`` gives ``host:port``, IPv6 in brackets."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse ``host:port``. Raises `ValueError` for any other format, and for ports outside 1 to 65535."""
        match = _ADDRESS.fullmatch(text)
        if match is None or not 1 <= int(match["port"]) <= MAX_PORT:
            raise ValueError(redact(f"{text!r} is not HOST:PORT"))
        return cls(match["six"] or match["host"], int(match["port"]))

    @property
    def loopback(self) -> bool:
        """Whether the host is a loopback address or ``localhost``."""
        try:
            return ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    def __str__(self) -> str:
        if ":" in self.host:
            return f"[{self.host}]:{self.port}"
        return f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class NodeAddresses:
    """All the addresses of one node.

    Args:
        host: the address for clients on this machine.
        network: the address for clients on the servers' own network, None if they need an address map. Without
            containers it is the same as `host`.
        control: the address that this package itself connects to.
        meet: the address that the other nodes connect to. Its host is an IP literal, because ``CLUSTER MEET`` takes
            nothing else (`clusterStartHandshake`).
        bus_port: the port of the cluster bus at ``meet.host``, 0 for a node without cluster mode.
        announced: the address that redirections send clients to. None if the plan does not decide it, as for local
            processes and external servers.
    """

    host: Address
    network: Address | None
    control: Address
    meet: Address
    bus_port: int
    announced: Address | None = None

    @property
    def bus(self) -> Address:
        """The address at which the other nodes reach this node's cluster bus."""
        return Address(self.meet.host, self.bus_port)

    @property
    def handed_out(self) -> Address:
        """The address that other nodes advertise to clients for this node, outside cluster mode."""
        return self.announced or self.meet

    @property
    def outward(self) -> Address | None:
        """The address that a local process announces instead of its own. It may be unreachable from this machine."""
        if self.meet.loopback and self.announced != self.meet:
            return self.announced
        return None

    @property
    def routed(self) -> bool:
        """Whether clients on this machine can reach the announced address.

        They cannot if it is a container's own address (``fixed-address``) and this machine has no route to containers,
        as with Docker Desktop. This package then connects to a published port instead.
        """
        return self.announced in (None, self.host, self.control) or self.announced != self.meet

    def of(self, audience: Audience) -> Address | None:
        """Return the address for an audience, or None if the cluster does not serve it."""
        return self.host if audience == "host" else self.network

    @property
    def spellings(self) -> frozenset[str]:
        """Every ``host:port`` by which users can refer to this node, including ``localhost`` for 127.0.0.1."""
        known = {address for address in (self.host, self.network, self.control) if address is not None}
        local = {Address("localhost", address.port) for address in known if address.host == LOOPBACK}
        return frozenset(map(str, known | local))

    def as_dict(self) -> dict[str, str | None]:
        """Return the JSON form: ``host``, ``network``, ``announced`` and ``bus`` as ``host:port``."""
        return {
            "host": str(self.host),
            "network": str(self.network) if self.network else None,
            "announced": str(self.announced) if self.announced else None,
            "bus": str(self.bus) if self.bus_port else None,
        }


def local_addresses(port: int, announced: Address | None = None) -> NodeAddresses:
    """Return the addresses of a local process. It redirects clients to `announced`, by default to 127.0.0.1."""
    address = Address(LOOPBACK, port)
    client_address = announced or address
    return NodeAddresses(
        host=client_address,
        network=client_address,
        control=address,
        meet=address,
        bus_port=port + BUS_OFFSET,
        announced=announced,
    )


def external_addresses(address: Address, ip: str, bus_port: int | None = None) -> NodeAddresses:
    """Return the addresses of an external server. `address` is user-supplied; other nodes connect to `ip`."""
    meet = Address(ip, address.port)
    bus_port = bus_port or address.port + BUS_OFFSET
    return NodeAddresses(host=address, network=address, control=address, meet=meet, bus_port=bus_port)


@dataclass(frozen=True, slots=True)
class Announcement:
    """How the containers of a cluster announce themselves.

    Args:
        why: the human-readable reason for the strategy.
        name: the name that is announced instead of an address; required for ``host-name``.
        address: the address that `name` resolves to on this machine, or the value of ``--expose``.
        gateway: with ``host-name``, the engine host's address on which ports are published for containers.
        inside: the address that `name` resolves to inside containers, which may be `HOST_GATEWAY`.
        routed: False for a ``fixed-address`` that this machine cannot reach. Clients on this machine then cannot follow
            redirections, and this package connects to ports on 127.0.0.1.
        shared_namespace: whether all nodes share the network namespace of an infra container. Sentinels connect to the
            addresses that they advertise, so with ``client-address`` they must reach every node at 127.0.0.1.
        attached: whether the cluster belongs to a dev container, which is attached to its network to reach the nodes.
    """

    strategy: Strategy
    why: str
    name: str = ""
    address: str = ""
    gateway: str = ""
    inside: str = ""
    routed: bool = True
    shared_namespace: bool = field(default=False, repr=False)
    attached: bool = field(default=False, repr=False)

    @property
    def mapping(self) -> tuple[tuple[str, str], ...]:
        """The ``--add-host`` entry that containers need for the announced name. Empty if they need none."""
        if self.name in ("", self.inside):  # an address needs no mapping
            return ()
        if self.inside == HOST_GATEWAY:
            return ((self.name, "host-gateway"),)
        return ((self.name, self.inside),)


@dataclass(frozen=True, slots=True)
class Reachability:
    """The result of applying an announce strategy to one node.

    Args:
        settings: the server settings that control what the node announces.
        published, hosts: as in `plan.Container`.
        client_address: the address that is announced to clients, if the other nodes use a different one. The settings
            for it depend on the server; see `server_config.client_settings`.
    """

    addresses: NodeAddresses
    settings: tuple[tuple[str, str], ...]
    published: tuple[Address, ...] = ()
    hosts: tuple[tuple[str, str], ...] = ()
    client_address: Address | None = None


def lost_address_message(address: str) -> str:
    return f"the nodes use the address {address}, which this machine no longer has"


def lost_bind_address_warning(address: str) -> str:
    return (
        f"this machine no longer has the bind address {address}: the nodes still serve {LOOPBACK}, but cannot start"
        " again once they stop"
    )


def lost_address_hint(address: str) -> str:
    """Return the hint for a machine that no longer has the IP address that a cluster uses."""
    command = f"sudo ip address add {address}/32 dev lo"
    return f"if {address} is still free, add it back (on Linux with `{command}`)"


def served_audiences(announcement: Announcement, mode: str = "cluster") -> frozenset[str]:
    """Return the audiences that need no address map with this announcement: ``host``, ``network`` or both."""
    if mode == "standalone":
        # These servers never send a client to another address.
        return frozenset({"host", "network"})
    match announcement.strategy:
        case "client-address" if not announcement.address:
            # Containers can reach ports on the --expose address, but not those on 127.0.0.1.
            return frozenset({"host"})
        case "fixed-address" if not announcement.routed:
            return frozenset({"network"})
        case _:
            return frozenset({"host", "network"})


def ports_used(announcement: Announcement | None, *, publish: bool) -> PortUse:
    """Return which host ports a cluster uses. `announcement` is None for local processes."""
    if announcement is None or announcement.strategy in ("gateway", "host-name"):
        return "all"
    if announcement.attached or (announcement.strategy == "fixed-address" and not publish):
        return "none"
    return "data"


def apply_strategy(
    announcement: Announcement,
    node: str,
    port: int,
    container: str,
    gateway: str,
    *,
    publish: bool = True,
    tls: bool = False,
) -> Reachability:
    """Return a node's addresses, settings and published ports under an announce strategy.

    Containers on the cluster's network can resolve the name `node`, and `container` is its fixed address there. With
    `publish`, data ports are published on 127.0.0.1 even where the strategy does not need it.
    """
    internal = Address(container, port)
    match announcement.strategy:
        case "fixed-address":
            return _apply_fixed_address(announcement, node, internal, publish=publish and not announcement.attached)
        case "gateway":
            return _apply_gateway(Address(gateway, port), publish=publish, tls=tls)
        case "host-name":
            return _apply_host_name(announcement, port, tls=tls)
        case "client-address":
            return _apply_client_address(announcement, internal)


def _apply_fixed_address(announcement: Announcement, node: str, internal: Address, *, publish: bool) -> Reachability:
    local = Address(LOOPBACK, internal.port)
    addresses = NodeAddresses(
        host=local if publish else internal,
        network=Address(node, internal.port),
        control=internal if announcement.routed else local,
        meet=internal,
        bus_port=internal.port + BUS_OFFSET,
        announced=internal,
    )
    published = (local,) if publish else ()
    return Reachability(addresses, (("cluster-announce-ip", internal.host),), published)


def _apply_gateway(external: Address, *, publish: bool, tls: bool) -> Reachability:
    bus = Address(external.host, external.port + BUS_OFFSET)
    published = [external, bus]
    host = external
    if publish:
        host = Address(LOOPBACK, external.port)
        published.append(host)
    addresses = NodeAddresses(
        host=host, network=external, control=external, meet=external, bus_port=bus.port, announced=external
    )
    # These settings include the replica's own address: because of the address translation, a primary sees every replica
    # connect from the gateway.
    settings = _announce_settings(external.host, external.port, bus.port, tls=tls)
    return Reachability(addresses, settings, tuple(published))


def _apply_host_name(announcement: Announcement, port: int, *, tls: bool) -> Reachability:
    bus = port + BUS_OFFSET
    named = Address(announcement.name, port)
    control = Address(announcement.address, port)
    # CLUSTER MEET does not accept host names, so use the address that the name resolves to inside containers.
    meet = Address(announcement.inside, port)
    addresses = NodeAddresses(host=named, network=named, control=control, meet=meet, bus_port=bus, announced=named)
    published = tuple(dict.fromkeys((Address(announcement.gateway, port), Address(announcement.gateway, bus), control)))
    return Reachability(
        addresses, _announce_settings(announcement.name, port, bus, tls=tls), published, announcement.mapping
    )


def _apply_client_address(announcement: Announcement, internal: Address) -> Reachability:
    published = Address(announcement.address or LOOPBACK, internal.port)
    announced = Address(announcement.name or published.host, internal.port)
    addresses = NodeAddresses(
        host=published,
        network=published if announcement.address else None,
        control=published,
        meet=internal,
        bus_port=internal.port + BUS_OFFSET,
        announced=announced,
    )
    return Reachability(addresses, (("cluster-announce-ip", internal.host),), (published,), client_address=announced)


def _announce_settings(host: str, port: int, bus: int, *, tls: bool) -> tuple[tuple[str, str], ...]:
    port_setting = "cluster-announce-tls-port" if tls else "cluster-announce-port"
    return (
        ("cluster-announce-ip", host),
        (port_setting, str(port)),
        ("cluster-announce-bus-port", str(bus)),
        ("replica-announce-ip", host),
        ("replica-announce-port", str(port)),
    )
