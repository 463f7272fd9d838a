"""Collects what a client needs to use a cluster: addresses, an address map, the login and trusted certificates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address, Audience, NodeAddresses
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.login_fields import LoginFields, takes_login_fields
from valkey_bootstrap.reconcile.nodes import Credentials

Remap = Mapping[Address, Address]
"""Address that a node announces -> address at which the client reaches this node."""

FIRST_NODES = 3
"""How many nodes an example program names. The client learns the others from any of these, and one may be down."""


class Addressed(Protocol):
    """A node, planned or running."""

    @property
    def addresses(self) -> NodeAddresses: ...


class Reachable(Protocol):
    """A running cluster, for example a `Status`, with its nodes in the order of their indexes."""

    @property
    def name(self) -> str: ...

    @property
    def nodes(self) -> Sequence[Addressed]: ...

    @property
    def credentials(self) -> Credentials: ...


@takes_login_fields
@dataclass(frozen=True, slots=True)
class ClientAccess(LoginFields):
    """What an example program for a client needs to know.

    Args:
        addresses: the addresses of some nodes, at least one.
        remap: announced address -> the address to connect to instead. Empty if clients reach the announced addresses.
        credentials: the user, TLS, and the files with the password and the certificates. No program contains the
            password itself. Without `password_file`, it is read from the variable VALKEY_PASSWORD.
        planned: whether the cluster does not exist yet. Then programs read the path of the file with its certificates
            from the variable VALKEY_CA_FILE.
        elsewhere: whether the program runs in a place without the files of this machine, such as a container.
    """

    addresses: tuple[Address, ...]
    remap: Remap = field(default_factory=dict)
    credentials: Credentials = field(default_factory=Credentials)
    planned: bool = False
    elsewhere: bool = False

    @property
    def own_authority(self) -> bool:
        """Whether clients have to trust other authorities than those of the system."""
        login = self.credentials
        return login.tls and (self.planned or bool(login.ca or login.ca_file))

    @property
    def files(self) -> tuple[str, ...]:
        """The paths of the files on this machine that the program reads."""
        login = self.credentials
        files = []
        if login.user and login.password_file:
            files.append(login.password_file)
        if login.tls and login.ca_file:
            files.append(login.ca_file)
        return tuple(files)


def make_client_access(
    source: Plan | Reachable | Deployment, audience: Audience = "host", remap: Remap | None = None
) -> ClientAccess:
    """Return what a client needs to use a cluster, planned or running.

    `remap` leads from announced addresses to those that were tried and work. None derives it from the nodes' addresses.
    """
    found = [node.addresses.of(audience) for node in source.nodes]
    if None in found:
        raise UsageError(
            f'clients in containers cannot reach "{source.name}"',
            code="no-such-audience",
            hint="run the client on this machine (--audience host), or create the cluster with --audience both",
        )
    addresses = [address for address in found if address is not None]
    if remap is None:
        remap = address_map(source.nodes) if audience == "host" else {}
    elif remap:
        addresses = list(remap.values())
    return ClientAccess(
        tuple(addresses[:FIRST_NODES]),
        remap,
        _credentials_of(source),
        planned=isinstance(source, Plan),
        elsewhere=audience == "network",
    )


def _credentials_of(source: Plan | Reachable | Deployment) -> Credentials:
    if isinstance(source, Plan):
        return Credentials(user=source.spec.user, tls=source.spec.tls)
    if isinstance(source, Deployment):
        return replace(source.access.credentials, password=None)
    return source.credentials


def login_arguments(login: Credentials) -> dict[str, Any]:
    """Return the keyword arguments of redis-py and valkey-py for a login and for TLS."""
    found: dict[str, Any] = {}
    if login.tls:
        found["ssl"] = True
        if login.ca_file:
            found["ssl_ca_certs"] = login.ca_file
        elif login.ca:
            found["ssl_ca_data"] = login.ca
        own = {"ssl_certfile": login.certificate, "ssl_keyfile": login.key, "ssl_password": login.key_password}
        found |= {name: value for name, value in own.items() if value}
    if login.username is not None:
        found["username"] = login.username
    if login.password is not None:
        found["password"] = login.password
    return found


def address_map(nodes: Sequence[Addressed]) -> Remap:
    """Return the address map for clients on this machine: only for announced addresses that they cannot reach."""
    pairs = [(node.addresses.announced, node.addresses.host) for node in nodes if not node.addresses.routed]
    return {announced: host for announced, host in pairs if announced is not None}
