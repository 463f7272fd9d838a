"""Discovers the primary, replicas and peers of an external Sentinel. Only `doctor` and `cli` use this.

Servers and Sentinels often have different credentials, so each node is tried with and without the supplied ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.modes import SENTINEL_ADMIN, ModeInfo
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.connections.all_nodes import MAX_ATTEMPTS, open_clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Access, Deployment, external_deployment
from valkey_bootstrap.reconcile.health_checkers.base import HealthChecker
from valkey_bootstrap.reconcile.health_checkers.replication import ReplicationHealthChecker
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import as_map, mode_of, parse_info
from valkey_bootstrap.text import listing

_IDENTITY_COMMANDS: tuple[Command, ...] = (("INFO", "server"), ("INFO", "replication"))


class _NodeIdentity(NamedTuple):
    """A node's `INFO` fields, and the credentials that it accepted."""

    credentials: Credentials
    info: Mapping[str, str]

    @property
    def is_sentinel(self) -> bool:
        return bool(self.info) and mode_of(self.info) == "sentinel"


@dataclass(frozen=True, slots=True)
class SentinelSeeds(Deployment):
    """User-supplied addresses, at least one of which belongs to a Sentinel. `nodes` is still empty."""

    identities: Mapping[Address, _NodeIdentity | None] = field(default_factory=dict, repr=False, compare=False)

    def as_single_server(self) -> Deployment:
        """Return a deployment of only the first Sentinel, with the credentials that it accepted."""
        address = Address.parse(self.name)
        identity = self.identities[address]
        assert identity is not None, "the seeds are named by a Sentinel that answers"
        node = _make_node(0, address, address, sentinel=False)
        return Deployment(self.name, None, self.access.with_login(identity.credentials), (node,))


@dataclass(frozen=True, slots=True)
class ExternalSentinels(Deployment):
    """External Sentinels and the servers that they monitor under one name. Nodes are named by their addresses."""

    primary_name: str = ""
    accepted: Mapping[str, Credentials] = field(default_factory=dict, repr=False, compare=False)  # by node
    aliases: Mapping[Address, str] = field(default_factory=dict, compare=False)  # other addresses of the nodes

    @property
    def logins(self) -> Mapping[str, Credentials]:
        return {name: self.accepted.get(name, self.credentials) for name in self.names}

    @property
    def discovery(self) -> ModeInfo:
        accepted = [self.accepted[name] for name in self.sentinels if name in self.accepted]
        requires_auth = any(login.password and login.user != SENTINEL_ADMIN for login in accepted)
        return ModeInfo("sentinel", self.primary_name, sentinel_auth=requires_auth)

    @property
    def topology(self) -> HealthChecker:
        return ReplicationHealthChecker(self.nodes, self.primary_name, self.aliases)


async def find_sentinel_seeds(seeds: Sequence[Address], access: Access) -> SentinelSeeds | None:
    """Return the seeds with their identities, or None if none is a Sentinel that this tool can access."""
    access = external_deployment("", access, ()).access
    identities = await _identify_nodes(seeds, access)
    sentinels = [seed for seed, identity in identities.items() if identity and identity.is_sentinel]
    if not sentinels:
        return None
    return SentinelSeeds(str(sentinels[0]), None, access, (), identities)


async def _identify_nodes(addresses: Iterable[Address], access: Access) -> dict[Address, _NodeIdentity | None]:
    """Query each node's identity. It is None for a node that does not respond, or rejects all credentials."""
    by_name = {str(address): address for address in addresses}

    async def identify(name: str) -> _NodeIdentity | None:
        for credentials in _credentials_to_try(access.credentials):
            try:
                replies = await _run_with_retries(by_name[name], access.with_login(credentials), _IDENTITY_COMMANDS)
            except Unreachable as error:
                if error.code == "login-failed":
                    continue
                raise
            return _NodeIdentity(
                credentials, parse_info("\n".join(reply for reply in replies if isinstance(reply, str)))
            )
        return None

    identities, _ = await run_per_node(by_name, identify)
    return {address: identities.get(name) for name, address in by_name.items()}


def _credentials_to_try(credentials: Credentials) -> Iterator[Credentials]:
    """Yield credentials to try. Sentinels rarely share their servers' users; a node without a password rejects one."""
    yield credentials
    if credentials.username:
        yield replace(credentials, user=DEFAULT_USER)
    if credentials.user:
        yield replace(credentials, user=SENTINEL_ADMIN)  # as in the image, or in a group of another state directory
        yield replace(credentials, user=None, password=None, password_file="")


async def _run_with_retries(address: Address, access: Access, commands: Sequence[Command]) -> Sequence[Reply]:
    """Run commands on a dedicated connection, retrying on timeouts: a Sentinel blocked on DNS responds late."""
    name = str(address)
    async with open_clients(access.connect, {name: address}) as clients:
        for _ in range(MAX_ATTEMPTS - 1):
            try:
                return await clients.run(name, *commands)
            except Unreachable as error:
                if error.code != "no-answer":
                    raise
        return await clients.run(name, *commands)


class _ReportedNode(NamedTuple):
    """A node as a Sentinel lists it."""

    address: Address
    id: str  # a server's `run_id` or a Sentinel's `myid`; "" if the Sentinel has not learned it yet
    sentinel: bool


async def discover_monitored(seeds: SentinelSeeds, primary_name: str | None = None) -> ExternalSentinels:
    """Return all nodes that the Sentinels know under `primary_name`, which is optional if they monitor one primary.

    Raises:
        UsageError: the Sentinels do not monitor that name, monitor nothing, or monitor several and none was chosen.
    """
    access = seeds.access
    identities = dict(seeds.identities)
    name = await _choose_primary_name(seeds, primary_name)
    listed: list[_ReportedNode] = []
    own_ids: dict[Address, str] = {}
    # Query the seeds and then their peers: a Sentinel that cannot authenticate to the primary finds no replicas.
    for _ in ("seeds", "peers"):
        pending = {
            address: node
            for address, node in identities.items()
            if node and node.is_sentinel and address not in own_ids
        }
        for address, (own_id, known) in (await _query_sentinels(pending, access, name)).items():
            own_ids[address] = own_id
            listed += known
        identities |= await _identify_nodes(
            dict.fromkeys(node.address for node in listed if node.address not in identities), access
        )
    own_ids |= {
        address: node.info.get("run_id", "") for address, node in identities.items() if node and not node.is_sentinel
    }

    names = _node_names(identities, own_ids, listed)
    sentinels = {node.address for node in listed if node.sentinel}
    sentinels |= {address for address, node in identities.items() if node and node.is_sentinel}
    announced = {names[node.address]: node.address for node in reversed(listed)}
    addresses = sorted(
        (address for address in identities if names[address] == str(address)), key=lambda address: address in sentinels
    )
    nodes = tuple(
        _make_node(index, address, announced.get(str(address), address), sentinel=address in sentinels)
        for index, address in enumerate(addresses)
    )
    accepted = {str(address): node.credentials for address, node in identities.items() if node}
    aliases = _primary_aliases(identities, names) | names
    return ExternalSentinels(seeds.name, None, access, nodes, name, accepted, aliases)


async def _choose_primary_name(seeds: SentinelSeeds, requested: str | None) -> str:
    first = Address.parse(seeds.name)
    identity = seeds.identities[first]
    assert identity is not None, "the seeds are named by a Sentinel that answers"
    [reply] = await _run_with_retries(first, seeds.access.with_login(identity.credentials), [("SENTINEL", "MASTERS")])
    if not isinstance(reply, list):
        hint = "specify a user that can run `SENTINEL` with --user and --password-file"
        raise NodeFailed(f"{first} rejected `SENTINEL MASTERS`: {reply}", code="refused", hint=hint)
    names = sorted(str(as_map(entry).get("name")) for entry in reply)
    if requested in names or (requested is None and len(names) == 1):
        return requested or names[0]
    if not names:
        hint = "add `sentinel monitor NAME HOST PORT QUORUM` to its configuration file and restart it"
        raise UsageError(f"the Sentinel {first} is not monitoring any primary", code="no-such-cluster", hint=hint)
    hint = f"choose one, for example with --primary-name {names[0]}"
    if requested is None:
        raise UsageError(f"the Sentinel {first} monitors {listing(names, 12)}", code="which-cluster", hint=hint)
    message = f'the Sentinel {first} does not monitor "{requested}", only {listing(names, 12)}'
    raise UsageError(message, code="no-such-cluster", hint=f"{hint}, and use the same name in your clients")


async def _query_sentinels(
    sentinels: Mapping[Address, _NodeIdentity], access: Access, name: str
) -> dict[Address, tuple[str, list[_ReportedNode]]]:
    """Return the id of each responding Sentinel, and the nodes that it lists."""
    commands = [("SENTINEL", "MYID"), *(("SENTINEL", kind, name) for kind in ("MASTER", "REPLICAS", "SENTINELS"))]
    by_name = {str(address): address for address in sentinels}

    async def query(node: str) -> tuple[str, list[_ReportedNode]]:
        address = by_name[node]
        own_id, primary, replicas, peers = await _run_with_retries(
            address, access.with_login(sentinels[address].credentials), commands
        )
        known = [*_parse_node_list([primary], sentinel=False), *_parse_node_list(replicas, sentinel=False)]
        return "" if isinstance(own_id, ServerError) else str(own_id), [*known, *_parse_node_list(peers, sentinel=True)]

    results, _ = await run_per_node(by_name, query)
    return {address: results[node] for node, address in by_name.items() if node in results}


def _parse_node_list(reply: Reply, *, sentinel: bool) -> Iterator[_ReportedNode]:
    if not isinstance(reply, list):
        return
    for fields in map(as_map, reply):
        port = str(fields.get("port", ""))
        # A peer whose address now belongs to another Sentinel is listed with port 0.
        if port.isdecimal() and int(port):
            yield _ReportedNode(Address(str(fields.get("ip", "")), int(port)), str(fields.get("runid", "")), sentinel)


def _node_names(
    identities: Mapping[Address, _NodeIdentity | None], own_ids: Mapping[Address, str], listed: Iterable[_ReportedNode]
) -> dict[Address, str]:
    """Map each address to a node name. A node with several addresses is named by the first at which it responds."""
    ids = {node.address: node.id for node in listed if node.id}
    ids |= {address: own_id for address, own_id in own_ids.items() if own_id}
    responding_first = sorted(identities, key=lambda address: identities[address] is None)
    by_id: dict[str, str] = {}
    by_run_id: dict[str, str] = {}
    names = {}
    for address in responding_first:
        names[address] = by_id.setdefault(ids.get(address, str(address)), str(address))
        identity = identities[address]
        if identity is not None and "run_id" in identity.info:
            # Sentinels with a copied configuration file have the same `myid`.
            names[address] = by_run_id.setdefault(identity.info["run_id"], str(address))
    return names


def _primary_aliases(
    identities: Mapping[Address, _NodeIdentity | None], names: Mapping[Address, str]
) -> dict[Address, str]:
    """Map each address that a connected replica replicates from to its primary. Only the replica may know that host."""
    infos = {names[address]: identity.info for address, identity in identities.items() if identity}
    primaries = {info.get("master_replid"): name for name, info in infos.items() if info.get("role") == "master"}
    aliases = {}
    for info in infos.values():
        port = info.get("master_port", "")
        if info.get("master_link_status") == "up" and info.get("master_replid") in primaries and port.isdecimal():
            aliases[Address(info.get("master_host", ""), int(port))] = primaries[info.get("master_replid")]
    return aliases


def _make_node(index: int, address: Address, announced: Address, *, sentinel: bool) -> Node:
    addresses = NodeAddresses(address, announced, address, announced, 0, announced)
    return Node(str(address), index, address.host, "", addresses, sentinel=sentinel)
