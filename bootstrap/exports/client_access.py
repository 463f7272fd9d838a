"""Collects what a client needs to use a cluster: addresses, an address map, credentials and CA certificates."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Protocol, runtime_checkable

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address, Audience, NodeAddresses
from valkey_bootstrap.planning.modes import ModeInfo, contacts_of
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile._compat_credentials import LegacyCredentialFields, takes_login_fields
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.nodes import Credentials

Remap = Mapping[Address, Address]
"""Address that a node announces -> address at which the client reaches this node."""

FIRST_NODES = 3
"""How many seed nodes a snippet lists. The client discovers the rest from any of them, and one may be down."""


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


class _Member(Addressed, Protocol):
    """A node of a deployment whose mode is known."""

    @property
    def name(self) -> str: ...

    @property
    def sentinel(self) -> bool: ...


@runtime_checkable
class _Observed(Protocol):
    """The members that `Status` adds to `Reachable`. Any other `Reachable` is assumed to be in cluster mode."""

    @property
    def nodes(self) -> Sequence[_Member]: ...

    @property
    def discovery(self) -> ModeInfo: ...

    @property
    def primary(self) -> _Member | None: ...


@takes_login_fields
@dataclass(frozen=True, slots=True)
class ClientAccess(LegacyCredentialFields):
    """The connection details that a client snippet needs.

    Args:
        addresses: the seed addresses, at least one. With Sentinels, these are the Sentinels' addresses. In
            ``standalone`` mode, the first one is the primary's.
        remap: announced address -> the address to connect to instead. Empty if clients reach the announced addresses.
        credentials: the user, TLS, and the password and certificate files. Snippets never contain the password itself.
            Without `password_file`, it is read from the environment variable VALKEY_PASSWORD.
        planned: whether the cluster does not exist yet. If so, snippets read the path of its CA file from the
            environment variable VALKEY_CA_FILE.
        elsewhere: whether the snippet runs without access to this machine's files, for example in a container.
        discovery: the mode of the servers, and how clients query the Sentinels.
    """

    addresses: tuple[Address, ...]
    remap: Remap = field(default_factory=dict)
    credentials: Credentials = field(default_factory=Credentials)
    planned: bool = False
    elsewhere: bool = False
    discovery: ModeInfo = field(default_factory=ModeInfo, repr=False)

    @property
    def own_authority(self) -> bool:
        """Whether clients must trust a custom CA rather than the system's CAs."""
        login = self.credentials
        return login.tls and (self.planned or bool(login.ca or login.ca_file))

    @property
    def files(self) -> tuple[str, ...]:
        """The paths of the local files that the snippet reads."""
        login = self.credentials
        files = []
        if login.user and login.password_file:
            files.append(login.password_file)
        if login.tls and login.ca_file:
            files.append(login.ca_file)
        return tuple(files)


def make_client_access(
    source: Plan | Reachable | Deployment, audience: Audience = "host", remap: Remap | None = None, *, primary: str = ""
) -> ClientAccess:
    """Return what a client needs to use a cluster, planned or running.

    `remap` maps announced addresses to ones that were probed successfully. If None, it is derived from the nodes'
    addresses.

    `primary` names the primary in ``standalone`` mode. It defaults to the primary of a `Status`, or else the first
    server.
    """
    discovery, contacts = _contacts_of(source, primary)
    found = [node.addresses.of(audience) for node in contacts]
    if None in found:
        raise UsageError(
            f'clients in containers cannot reach "{source.name}"',
            code="no-such-audience",
            hint="run the client on this machine (--audience host), or create the cluster with --audience both",
        )
    addresses = [address for address in found if address is not None]
    if discovery.mode == "standalone":
        # A standalone server never redirects clients.
        remap = {}
    elif remap is None:
        remap = address_map(source.nodes) if audience == "host" else {}
    elif remap and discovery.has_slots:
        addresses = list(remap.values())
    return ClientAccess(
        tuple(addresses[:FIRST_NODES]),
        remap,
        _credentials_of(source),
        planned=isinstance(source, Plan),
        elsewhere=audience == "network",
        discovery=discovery,
    )


def _contacts_of(source: Plan | Reachable | Deployment, primary: str) -> tuple[ModeInfo, Sequence[Addressed]]:
    """Return the deployment's mode, and the seed nodes for clients."""
    if isinstance(source, Plan):
        return source.spec.discovery, _first_nodes(source.spec.discovery, source.nodes, primary)
    if isinstance(source, Deployment):
        return source.discovery, _first_nodes(source.discovery, source.nodes, primary)
    if not isinstance(source, _Observed):
        return ModeInfo(), source.nodes
    if not primary and source.primary is not None:
        primary = source.primary.name
    return source.discovery, _first_nodes(source.discovery, source.nodes, primary)


def _first_nodes(discovery: ModeInfo, nodes: Sequence[_Member], primary: str) -> Sequence[_Member]:
    if discovery.mode == "standalone":
        return [next((node for node in nodes if node.name == primary), nodes[0])]
    return contacts_of(nodes)


def _credentials_of(source: Plan | Reachable | Deployment) -> Credentials:
    if isinstance(source, Plan):
        return Credentials(user=source.spec.user, tls=source.spec.tls)
    if isinstance(source, Deployment):
        return replace(source.access.credentials, password=None)
    return source.credentials


def login_arguments(login: Credentials) -> dict[str, Any]:
    """Return the authentication and TLS keyword arguments for redis-py and valkey-py."""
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
