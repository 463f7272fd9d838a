"""Converts the record of a cluster to JSON and back. `cluster.json` and the labels of containers hold this JSON."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict
from typing import Any

from valkey_bootstrap.planning.addressing import Address, Announcement, NodeAddresses, ports_used, serves
from valkey_bootstrap.planning.configuration import DEFAULT_SETTINGS
from valkey_bootstrap.planning.plan import Plan, PlannedNode, UnfinishedChange
from valkey_bootstrap.planning.ports import block_ports
from valkey_bootstrap.planning.slots import SLOTS, SlotRange
from valkey_bootstrap.planning.spec import ClusterSpec, memory_bytes, parse_spec, split_modules
from valkey_bootstrap.planning.subnets import Network
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.binaries import binary_path

FORMAT_VERSION = 1

# The types in a record. A dict stands for a table with at least these keys, a list for any number of such items, and
# `int` for a number from 0 on.
_NODE = {"name": str, "index": int, "primary": str | None, "slots": [[int]]}
_RECORD = {"name": str, "spec": dict, "base_port": int, "nodes": [_NODE], "owner": dict}
_OWNER = {"pid": int, "started": str | float | None, "machine": str}
_UNDERWAY = {"command": str, "leaving": [str]}

OPEN: Mapping[str, tuple[Any, ...]] = {
    # Field -> values that mean "no preference". A field with one of them fits every existing cluster.
    "replicas": (None,),
    "base_port": (None, "auto"),
    "server": (None,),
    "image": (None,),
    "announce": ("auto",),
    "announce_host": (None,),
    "audience": ("auto",),
    "expose": (None,),
    "bind": (None,),
    "user": (None,),
    "modules": ([],),
    "tls": (False,),
}


def identity(spec: ClusterSpec) -> dict[str, Any]:
    """Return the fields of a specification that describe the cluster itself, in the form in which they are recorded.

    Fields that say where the cluster runs, or that matter only while it is created, are left out.
    """
    fields = asdict(spec)
    for name in ("runtime", "pull", "state_root", "min_primaries", "insecure"):
        del fields[name]
    fields["zones"] = list(spec.zones)
    fields["modules"] = list(spec.modules)
    fields["extra_replica_of"] = [str(ref) for ref in spec.extra_replica_of]
    return fields


def spec_of(record: Record) -> ClusterSpec:
    """Return the specification of a recorded cluster.

    Two fields are replaced, so that checks that passed when the cluster was created are not repeated: `insecure`, which
    allows open ports without a password, and `base_port`. After nodes were added, there may be too few ports above the
    first one for all of them.
    """
    return parse_spec({**record.spec, "insecure": True, "base_port": None})


def differences(spec: ClusterSpec, record: Record, given: Collection[str] | None = None) -> dict[str, tuple[Any, Any]]:
    """Return the recorded and the requested value of each field in which a cluster does not fulfil a specification.

    `given` has the fields that the user gave. The others are defaults, and are not compared. None compares all.
    """
    recorded, requested = _in_effect(record), identity(spec)
    if spec.server is not None:
        requested["server"] = binary_path(spec.server) or spec.server

    def fulfilled(name: str) -> bool:
        has, wanted = recorded[name], requested[name]
        if wanted == has or wanted in OPEN.get(name, ()):
            return True
        match name:
            case "audience" if record.announcement is not None:
                served = serves(record.announcement)
                return len(served) > 1 or wanted in served
            case "memory" if has and wanted:
                return memory_bytes(has) == memory_bytes(wanted)  # for example 1g and 1024m
            # The cluster may have more settings and modules than those that the user gave.
            case "settings":
                has = {**DEFAULT_SETTINGS, **has}
                return bool(wanted.items() <= has.items() if given else {**DEFAULT_SETTINGS, **wanted} == has)
            case "modules" if given:
                return set(wanted) <= set(has)
            case _:
                return False

    compared = [name for name in requested if given is None or name in given]
    return {name: (recorded[name], requested[name]) for name in compared if not fulfilled(name)}


def _in_effect(record: Record) -> dict[str, Any]:
    """Return the recorded specification, with what was chosen where it left the choice open."""
    # Records of older versions lack fields that were added since.
    fields = {**identity(ClusterSpec()), **record.spec, "base_port": record.base_port}
    fields["server" if record.runtime == "process" else "image"] = record.server_path
    if record.announcement is not None:
        fields |= {"announce": record.announcement.strategy, "announce_host": record.announcement.name or None}
    return fields


def dump_record(plan: Plan, *, created_at: str, owner: dict[str, Any]) -> str:
    document = {
        "format_version": FORMAT_VERSION,
        "name": plan.name,
        "created_at": created_at,
        "server": {"name": str(plan.server), "path": plan.server.path, "modules": list(plan.server.modules)},
        "base_port": plan.base_port,
        "spec": identity(plan.spec),
        "owner": owner,
        "announcement": asdict(plan.announcement) if plan.announcement else None,
        "network": asdict(plan.network) if plan.network else None,
        "underway": asdict(plan.underway) if plan.underway else None,
        "nodes": [node_document(node) for node in plan.nodes],
    }
    return json.dumps(document, indent=2) + "\n"


def node_document(node: PlannedNode) -> dict[str, Any]:
    return {
        "name": node.name,
        "index": node.index,
        "host": node.host,
        "zone": node.zone,
        "addresses": {
            "host": str(node.addresses.host),
            "network": _text(node.addresses.network),
            "control": str(node.addresses.control),
            "meet": str(node.addresses.meet),
            "bus_port": node.addresses.bus_port,
            "announced": _text(node.addresses.announced),
        },
        "primary": node.primary,
        "slots": [list(pair) for pair in node.slots],
    }


def _text(address: Address | None) -> str | None:
    return str(address) if address else None


def load_record(text: str, *, runtime: str, folder: str) -> Record:
    """Read a record from JSON text. Raises `ValueError` if it is damaged, or has a format that is not known."""
    try:
        document = json.loads(text)
        if (version := document["format_version"]) != FORMAT_VERSION:
            raise ValueError(f"a newer valkey-bootstrap wrote it, in format {version} instead of {FORMAT_VERSION}")
        _check_types(document, _RECORD)
        document = in_current_words(document)
        if owner := document["owner"]:
            _check_types(owner, _OWNER)
        if (underway := document["underway"]) is not None:
            _check_types(underway, _UNDERWAY, "underway")
        _check_types(modules := document["server"].get("modules", []), [str], "modules")
        return Record(
            name=document["name"],
            runtime=runtime,
            spec=document["spec"],
            base_port=document["base_port"],
            nodes=tuple(map(_node, document["nodes"])),
            created_at=document["created_at"],
            server=document["server"]["name"],
            server_path=document["server"]["path"],
            server_modules=tuple(modules),
            folder=folder,
            owner=owner,
            announcement=Announcement(**made) if (made := document["announcement"]) else None,
            network=Network(**made) if (made := document["network"]) else None,
            underway=UnfinishedChange(underway["command"], tuple(underway["leaving"])) if underway else None,
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise ValueError(f"it is not the record of a cluster: {error!r}") from error


def newcomers(plan: Plan, record: Record) -> tuple[PlannedNode, ...]:
    """Return the planned nodes that are not in the cluster's record, or are there with another port."""
    known = {(node.name, node.port) for node in record.nodes}
    return tuple(node for node in plan.nodes if (node.name, node.port) not in known)


def reserved_ports(records: Sequence[Record]) -> dict[int, str]:
    """Return the ports that recorded clusters use when they run, each with the name of its cluster in words."""
    return {
        port: f'the cluster "{record.name}"'
        for record in records
        for node in record.nodes
        for port in block_ports(node.port, 1, ports_used(record.announcement, publish=record.spec.get("publish", True)))
    }


def _check_types(value: Any, types: Any, key: str = "the record") -> None:
    """Raise `TypeError` or `KeyError` unless a JSON value has these types. See `_RECORD`."""
    if isinstance(types, dict):
        _check_types(value, dict, key)
        for inner_key, inner in types.items():
            _check_types(value[inner_key], inner, inner_key)
    elif isinstance(types, list):
        _check_types(value, list, key)
        for item in value:
            _check_types(item, types[0], key)
    elif not isinstance(value, types) or isinstance(value, bool) or (types is int and value < 0):
        raise TypeError(f"{key} cannot be {value!r}")


def _node(document: dict[str, Any]) -> PlannedNode:
    where = document["addresses"]
    return PlannedNode(
        name=document["name"],
        index=document["index"],
        host=document["host"],
        zone=document["zone"],
        addresses=NodeAddresses(
            host=Address.parse(where["host"]),
            network=_address(where["network"]),
            control=Address.parse(where["control"]),
            meet=Address.parse(where["meet"]),
            bus_port=where["bus_port"],
            announced=_address(where["announced"]),
        ),
        primary=document["primary"],
        slots=tuple(map(_slot_range, document["slots"])),
    )


def _slot_range(bounds: list[int]) -> SlotRange:
    if len(bounds) != 2 or not bounds[0] <= bounds[1] < SLOTS:
        raise ValueError(f"{bounds!r} is not a range of slots")
    return bounds[0], bounds[1]


def _address(text: str | None) -> Address | None:
    return Address.parse(text) if text else None


def in_current_words(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return a record in today's words. Those of 6cdf782 have the same format, and other words in it."""
    found = {**document}
    spec = {**document["spec"]}
    settings, modules = split_modules(spec.get("settings", {}), tuple(spec.get("modules", ())))
    spec |= {"settings": settings, "modules": list(modules)}
    announced = document["announcement"]
    if announced and announced["strategy"] == "same-port":
        # Nodes go on announcing a name, since others of the cluster may still run and announce it.
        name = "" if announced["address"] else "localhost"
        found["announcement"] = {**announced, "strategy": "client-address", "name": name, "inside": name}
    return {**found, "spec": spec}
