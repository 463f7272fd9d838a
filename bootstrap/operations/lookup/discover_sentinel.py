"""Discovers the primary, replicas and peers of an external Sentinel. Only the doctor uses this.

Servers and Sentinels often have different credentials, so each node is tried with and without the supplied ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.modes import ModeInfo
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import TRIES, open_clients
from valkey_bootstrap.reconcile.deployment import Access, Deployment, deployment_of_others
from valkey_bootstrap.reconcile.health_checkers.base import HealthChecker
from valkey_bootstrap.reconcile.health_checkers.replication import ReplicationHealthChecker
from valkey_bootstrap.reconcile.nodes import Credentials, Reply, ServerError, Unreachable
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import as_map, mode_of, parse_info

_WHO: tuple[Command, ...] = (("INFO", "server"), ("INFO", "replication"))


class _Answer(NamedTuple):
    """A node's `INFO` fields, and the credentials that it accepted."""

    login: Credentials
    info: Mapping[str, str]

    @property
    def is_sentinel(self) -> bool:
        return bool(self.info) and mode_of(self.info) == "sentinel"


@dataclass(frozen=True, slots=True)
class SentinelSeeds(Deployment):
    """User-supplied addresses, at least one of which belongs to a Sentinel. `nodes` is still empty."""

    answers: Mapping[Address, _Answer | None] = field(default_factory=dict, repr=False, compare=False)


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
        locked = any(self.accepted[name].password for name in self.sentinels if name in self.accepted)
        return ModeInfo("sentinel", self.primary_name, sentinel_auth=locked)

    @property
    def topology(self) -> HealthChecker:
        return ReplicationHealthChecker(self.nodes, self.primary_name, self.aliases)


async def find_sentinel_seeds(seeds: Sequence[Address], access: Access) -> SentinelSeeds | None:
    """Return the seeds with their identities, or None if none is a Sentinel that this tool can access."""
    access = deployment_of_others("", access, ()).access
    answers = await _introduce(seeds, access)
    sentinels = [seed for seed, answer in answers.items() if answer and answer.is_sentinel]
    if not sentinels:
        return None
    return SentinelSeeds(str(sentinels[0]), None, access, (), answers)


async def _introduce(addresses: Iterable[Address], access: Access) -> dict[Address, _Answer | None]:
    """Query each node's identity. It is None for a node that does not respond, or rejects all credentials."""
    by_name = {str(address): address for address in addresses}

    async def ask(name: str) -> _Answer | None:
        for login in _logins_to_try(access.credentials):
            try:
                replies = await _run(by_name[name], access.with_login(login), _WHO)
            except Unreachable as error:
                if error.code == "login-failed":
                    continue
                raise
            return _Answer(login, parse_info("\n".join(reply for reply in replies if isinstance(reply, str))))
        return None

    found, _ = await run_per_node(by_name, ask)
    return {address: found.get(name) for name, address in by_name.items()}


def _logins_to_try(given: Credentials) -> Iterator[Credentials]:
    """Yield credentials to try. Sentinels rarely share their servers' users; a node without a password rejects one."""
    yield given
    if given.username:
        yield replace(given, user=DEFAULT_USER)
    if given.user:
        yield replace(given, user=None, password=None, password_file="")


async def _run(address: Address, access: Access, commands: Sequence[Command]) -> Sequence[Reply]:
    """Run commands on a dedicated connection, retrying on timeouts: a Sentinel blocked on DNS responds late."""
    name = str(address)
    async with open_clients(access.connect, {name: address}) as clients:
        for _ in range(TRIES - 1):
            try:
                return await clients.run(name, *commands)
            except Unreachable as error:
                if error.code != "no-answer":
                    raise
        return await clients.run(name, *commands)


class _Listed(NamedTuple):
    """A node as a Sentinel lists it."""

    address: Address
    id: str  # a server's `run_id` or a Sentinel's `myid`; "" if the Sentinel has not learned it yet
    sentinel: bool


async def discover_watched(seeds: SentinelSeeds, primary_name: str | None = None) -> ExternalSentinels:
    """Return all nodes that the Sentinels know under `primary_name`, which is optional if they monitor one primary.

    Raises:
        UsageError: the Sentinels do not monitor that name, monitor nothing, or monitor several and none was chosen.
    """
    access = seeds.access
    answers = dict(seeds.answers)
    name = await _choose_name(seeds, primary_name)
    listed: list[_Listed] = []
    own_ids: dict[Address, str] = {}
    # Query the seeds and then their peers: a Sentinel that cannot authenticate to the primary finds no replicas.
    for _ in ("seeds", "peers"):
        unasked = {where: each for where, each in answers.items() if each and each.is_sentinel and where not in own_ids}
        for where, (own_id, known) in (await _ask_sentinels(unasked, access, name)).items():
            own_ids[where] = own_id
            listed += known
        answers |= await _introduce(
            dict.fromkeys(each.address for each in listed if each.address not in answers), access
        )
    own_ids |= {where: each.info.get("run_id", "") for where, each in answers.items() if each and not each.is_sentinel}

    names = _node_names(answers, own_ids, listed)
    sentinels = {each.address for each in listed if each.sentinel}
    sentinels |= {where for where, each in answers.items() if each and each.is_sentinel}
    handed_out = {names[each.address]: each.address for each in reversed(listed)}
    places = sorted((where for where in answers if names[where] == str(where)), key=lambda where: where in sentinels)
    nodes = tuple(
        _make_node(index, where, handed_out.get(str(where), where), sentinel=where in sentinels)
        for index, where in enumerate(places)
    )
    accepted = {str(where): each.login for where, each in answers.items() if each}
    aliases = _followed_addresses(answers, names) | names
    return ExternalSentinels(seeds.name, None, access, nodes, name, accepted, aliases)


async def _choose_name(seeds: SentinelSeeds, wanted: str | None) -> str:
    first = Address.parse(seeds.name)
    answer = seeds.answers[first]
    assert answer is not None, "the seeds are named by a Sentinel that answers"
    [reply] = await _run(first, seeds.access.with_login(answer.login), [("SENTINEL", "MASTERS")])
    if not isinstance(reply, list):
        hint = "give a user who may run `SENTINEL` with --user"
        raise NodeFailed(f"{first} refused `SENTINEL MASTERS`: {reply}", code="refused", hint=hint)
    names = sorted(str(as_map(each).get("name")) for each in reply)
    if wanted in names or (wanted is None and len(names) == 1):
        return wanted or names[0]
    if not names:
        hint = "write a line `sentinel monitor NAME HOST PORT QUORUM` in its configuration file, and restart it"
        raise UsageError(f"the Sentinel {first} watches no primary", code="no-such-cluster", hint=hint)
    hint = f"choose one, for example with --primary-name {names[0]}"
    if wanted is None:
        raise UsageError(f"the Sentinel {first} watches {listing(names, 12)}", code="which-cluster", hint=hint)
    message = f'the Sentinel {first} does not watch "{wanted}", but {listing(names, 12)}'
    raise UsageError(message, code="no-such-cluster", hint=f"{hint}, and give clients the same name")


async def _ask_sentinels(
    sentinels: Mapping[Address, _Answer], access: Access, name: str
) -> dict[Address, tuple[str, list[_Listed]]]:
    """Return the id of each responding Sentinel, and the nodes that it lists."""
    questions = [("SENTINEL", "MYID"), *(("SENTINEL", what, name) for what in ("MASTER", "REPLICAS", "SENTINELS"))]
    by_name = {str(where): where for where in sentinels}

    async def ask(node: str) -> tuple[str, list[_Listed]]:
        where = by_name[node]
        own_id, primary, replicas, peers = await _run(where, access.with_login(sentinels[where].login), questions)
        known = [*_read_list([primary], sentinel=False), *_read_list(replicas, sentinel=False)]
        return "" if isinstance(own_id, ServerError) else str(own_id), [*known, *_read_list(peers, sentinel=True)]

    found, _ = await run_per_node(by_name, ask)
    return {where: found[node] for node, where in by_name.items() if node in found}


def _read_list(reply: Reply, *, sentinel: bool) -> Iterator[_Listed]:
    if not isinstance(reply, list):
        return
    for fields in map(as_map, reply):
        port = str(fields.get("port", ""))
        # A peer whose address now belongs to another Sentinel is listed with port 0.
        if port.isdecimal() and int(port):
            yield _Listed(Address(str(fields.get("ip", "")), int(port)), str(fields.get("runid", "")), sentinel)


def _node_names(
    answers: Mapping[Address, _Answer | None], own_ids: Mapping[Address, str], listed: Iterable[_Listed]
) -> dict[Address, str]:
    """Map each address to a node name. A node with several addresses is named by the first at which it responds."""
    ids = {each.address: each.id for each in listed if each.id}
    ids |= {where: own_id for where, own_id in own_ids.items() if own_id}
    answering_first = sorted(answers, key=lambda where: answers[where] is None)
    by_id: dict[str, str] = {}
    by_run: dict[str, str] = {}
    names = {}
    for where in answering_first:
        names[where] = by_id.setdefault(ids.get(where, str(where)), str(where))
        answer = answers[where]
        if answer is not None and "run_id" in answer.info:
            # Sentinels with a copied configuration file have the same `myid`.
            names[where] = by_run.setdefault(answer.info["run_id"], str(where))
    return names


def _followed_addresses(answers: Mapping[Address, _Answer | None], names: Mapping[Address, str]) -> dict[Address, str]:
    """Map each address that a connected replica replicates from to its primary. Only the replica may know that host."""
    infos = {names[where]: each.info for where, each in answers.items() if each}
    primaries = {info.get("master_replid"): name for name, info in infos.items() if info.get("role") == "master"}
    found = {}
    for info in infos.values():
        port = info.get("master_port", "")
        if info.get("master_link_status") == "up" and info.get("master_replid") in primaries and port.isdecimal():
            found[Address(info.get("master_host", ""), int(port))] = primaries[info.get("master_replid")]
    return found


def _make_node(index: int, where: Address, handed_out: Address, *, sentinel: bool) -> Node:
    addresses = NodeAddresses(where, handed_out, where, handed_out, 0, handed_out)
    return Node(str(where), index, where.host, "", addresses, sentinel=sentinel)
