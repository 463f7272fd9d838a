"""Generates a Sentinel's monitoring configuration, and parses the file after the Sentinel has rewritten it.

Listing the replicas and peers in the file saves the Sentinel from discovering them, which would take seconds.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from typing import NamedTuple

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.configuration import ConfigLine
from valkey_bootstrap.planning.field_values import looks_like_an_address
from valkey_bootstrap.planning.modes import (
    DEFAULT_SENTINEL_SETTINGS,
    SETTINGS_OF_THE_PRIMARY,
    SETTINGS_OF_THE_SENTINEL,
    majority,
)
from valkey_bootstrap.planning.plan import Node, Plan, PlannedNode
from valkey_bootstrap.planning.spec import ClusterSpec

_MONITOR = re.compile(rb"^sentinel monitor \S+ \S+ (?P<port>\d+) ", re.MULTILINE)
_CONFIG_EPOCH = re.compile(rb"^sentinel config-epoch \S+ (?P<epoch>\d+)$", re.MULTILINE)
_CURRENT_EPOCH = re.compile(rb"^sentinel current-epoch (?P<epoch>\d+)$", re.MULTILINE)


class PrimaryRecord(NamedTuple):
    """The server that is the primary as of a config epoch. The record with the higher epoch wins."""

    primary: str
    epoch: int


def primary_address(plan: Plan, primary: str) -> Address:
    """Return the address that replicas use to replicate from a server."""
    return peer_address(plan, next(node for node in plan.servers if node.name == primary))


def peer_address(plan: Plan, node: PlannedNode) -> Address:
    """Return the address at which other nodes connect to a node. Sentinels require the one that they advertise."""
    return node.addresses.handed_out if plan.sentinels else node.addresses.meet


def quorum_of(spec: ClusterSpec) -> int:
    return spec.quorum or majority(spec.sentinel_count)


def sentinel_lines(plan: Plan, node: PlannedNode, lead: PrimaryRecord) -> list[ConfigLine]:
    """Return the ``sentinel`` directives of a Sentinel's configuration file, except those with credentials."""
    name = plan.spec.discovery.primary_name
    lines: list[ConfigLine] = []
    if not looks_like_an_address(node.addresses.handed_out.host):
        lines += [("resolve-hostnames", "yes"), ("announce-hostnames", "yes")]
    lines += [
        ("myid", _id_of(node)),
        ("announce-ip", node.addresses.handed_out.host),
        ("announce-port", str(node.port)),
        ("current-epoch", str(lead.epoch)),
        ("monitor", name, *_words(primary_address(plan, lead.primary)), str(quorum_of(plan.spec))),
        ("config-epoch", name, str(lead.epoch)),
    ]
    settings = {**DEFAULT_SENTINEL_SETTINGS, "parallel-syncs": str(len(plan.servers)), **plan.spec.sentinel_settings}
    lines += [(key, name, value) for key, value in settings.items() if key in SETTINGS_OF_THE_PRIMARY]
    lines += [(key, value) for key, value in settings.items() if key in SETTINGS_OF_THE_SENTINEL]
    for server in plan.servers:
        if server.name != lead.primary:
            lines.append(("known-replica", name, *_words(server.addresses.handed_out)))
    for peer in plan.sentinels:
        if peer.name != node.name:
            lines.append(("known-sentinel", name, *_words(peer.addresses.handed_out), _id_of(peer)))
    return [("sentinel", *words) for words in lines]


def _words(address: Address) -> tuple[str, str]:
    return address.host, str(address.port)


def _id_of(node: Node) -> str:
    """Return a stable id for a Sentinel, so that its peers recognise it after a restart."""
    return hashlib.sha1(node.name.encode(), usedforsecurity=False).hexdigest()


def read_lead(content: bytes, names: Mapping[int, str]) -> PrimaryRecord | None:
    """Return the primary in a Sentinel's file, or None if it is not in `names`, which maps ports to server names."""
    plain = content.replace(b'"', b"")
    monitor = _MONITOR.search(plain)
    epoch = _CONFIG_EPOCH.search(plain)
    if monitor is None or epoch is None or int(monitor["port"]) not in names:
        return None
    return PrimaryRecord(names[int(monitor["port"])], int(epoch["epoch"]))


def read_current_epoch(content: bytes) -> int:
    """Return the epoch of the last election that a Sentinel has seen, even if it had no winner."""
    found = _CURRENT_EPOCH.search(content.replace(b'"', b""))
    return int(found["epoch"]) if found else 0
