"""Stores the record of a cluster in the labels of its network, containers and volumes, and reads it back.

The network's labels hold the whole record, with the fields of ``cluster.json``. The labels of each container and volume
hold the record without nodes, and the part of their own node. So a cluster is still found if its network or its
containers were pruned while it was stopped.

Labels cannot be changed after an object was created. When the nodes or the state change, the new record is stored in
the labels of a new, empty volume. Each change creates another one with the next number. The record with the highest
number counts. Without one of these volumes, the network's record counts.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from valkey_bootstrap.planning.members import fewest_replicas
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.slots import common, gaps
from valkey_bootstrap.runtimes import daemons
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.records import dump_record, load_record, node_document

CLUSTER = "valkey-bootstrap.cluster"
"""The cluster's name. All networks, containers and volumes of a cluster have this label."""
NODE = "valkey-bootstrap.node"
"""The name of the node that a container or a volume belongs to."""
MEMBER = "valkey-bootstrap.member"
"""A node's part of the record, on its container and its volume."""
PROGRAM = "valkey-bootstrap.program"
"""The server of a container, and the name by which its image was given."""
RECORD = "valkey-bootstrap.record"
"""The record. Networks and volumes with a new record have all of it, other objects have it without the nodes."""
GENERATION = "valkey-bootstrap.generation"
"""The number of a volume with a new record. Only these volumes have this label, and the highest number counts."""

Labels = Mapping[str, str]


def network_labels(plan: Plan, *, created_at: str, owner: dict[str, Any]) -> dict[str, str]:
    """Return the labels of a cluster's network.

    They have no state: that would come back when the volume with the newer record is pruned.
    """
    return record_labels(plan.name, dump_record(plan, created_at=created_at, owner=owner))


def record_labels(cluster: str, record: str) -> dict[str, str]:
    """Return the labels that hold a whole record. A volume with a new record also has its number."""
    return {CLUSTER: cluster, RECORD: _compact(json.loads(record))}


def renewal_name(cluster: str, generation: int) -> str:
    """Return the name of a volume with a new record. Volumes of nodes never have names of this form."""
    return f"valkey-bootstrap.record.{cluster}.{generation}"


def generation_of(labels: Labels) -> int:
    """Return the number of a volume with a new record.

    Raises:
        ValueError: the labels contain no number.
    """
    return int(labels.get(GENERATION, ""))


def node_labels(network: Labels, node: PlannedNode) -> dict[str, str]:
    document = json.loads(network[RECORD])
    del document["nodes"]
    member = _compact(node_document(node))
    return {CLUSTER: network[CLUSTER], NODE: node.name, MEMBER: member, RECORD: _compact(document)}


def read_record(
    network: Labels | None, members: Sequence[Labels], *, runtime: str, renewals: Sequence[Labels] = ()
) -> Record:
    """Read the record of a cluster from labels.

    The newest record on a volume counts. If there is none, the network's record counts. If there is no network either,
    the record is put together from the labels of the nodes.

    Args:
        network: the labels of the cluster's network, None if there is no network.
        members: for each node, the labels of its container or its volume.

    Raises:
        ValueError: this version cannot read the labels.
    """
    if renewals:
        text = max(renewals, key=generation_of).get(RECORD, "")
        found = load_record(text, runtime=runtime, folder="")
    elif network is not None:
        found = _with_newcomers(network.get(RECORD, ""), members, runtime)
    else:
        found = _of_members(members, runtime)
    return replace(found, orphan=daemons.owner_gone(found.owner))


def _with_newcomers(text: str, members: Sequence[Labels], runtime: str) -> Record:
    """Return the network's record, with the nodes that were added later.

    The volume with the new record is gone, so only the labels of these nodes show that they belong to the cluster.
    """
    record = load_record(text, runtime=runtime, folder="")
    known = {node.name for node in record.nodes}
    new = [_member(labels) for labels in members if MEMBER in labels and labels.get(NODE) not in known]
    if not new:
        return record
    document = json.loads(text)
    return _counted(document, [*document["nodes"], *new], runtime)


def _of_members(members: Sequence[Labels], runtime: str) -> Record:
    document = json.loads(members[0].get(RECORD, "null"))
    if not isinstance(document, dict):
        raise ValueError("its labels contain no record")
    nodes = [_member(labels) for labels in members]
    counted = None
    if isinstance(document.get("spec"), dict):
        counted = document["spec"]["nodes"]
    if isinstance(counted, int) and any(_index_of(node) >= counted for node in nodes if not node.get("sentinel")):
        return _counted(document, nodes, runtime)
    # Some nodes may be missing, since their containers and volumes were pruned. They are planned again.
    return _of_parts(document, nodes, runtime)


def _counted(document: Mapping[str, Any], nodes: Sequence[dict[str, Any]], runtime: str) -> Record:
    """Return the record of a cluster whose nodes were changed after its creation, made from each node's part."""
    record = _of_parts({**document, "spec": {**document["spec"], "nodes": len(nodes)}}, nodes, runtime)
    replicas = fewest_replicas({node.name: node.primary for node in record.nodes})
    asked = record.spec.get("replicas")
    if isinstance(asked, int):
        replicas = min(asked, replicas)
    return replace(record, spec={**record.spec, "replicas": replicas, "extra_replica_of": []})


def _of_parts(document: Mapping[str, Any], nodes: Sequence[dict[str, Any]], runtime: str) -> Record:
    """Return the record with these nodes. Their parts were written at different times, and may contradict each other.

    If two nodes have a slot, the one with the higher index keeps it, because it is usually newer. A replica gets
    another primary if its own is recorded as a replica, or was removed. Nodes with data keep their real slots and
    primaries when they start, whatever the record says.
    """
    record = load_record(json.dumps({**document, "nodes": _by_index(nodes)}), runtime=runtime, folder="")
    primaries = [node.name for node in record.nodes if node.role == "primary"]
    wrong = {node.primary for node in record.nodes} - {None, *primaries}
    counted = record.spec.get("nodes")
    if isinstance(counted, int) and sum(not node.sentinel for node in record.nodes) < counted:
        wrong &= {node.name for node in record.nodes}  # a primary that is missing will be planned again
    found: list[PlannedNode] = []
    free = gaps(())
    for node in reversed(record.nodes):
        primary = node.primary
        if primary in wrong and primaries:
            primary = primaries[0]
        found.insert(0, replace(node, slots=common(node.slots, free), primary=primary))
        free = common(free, gaps(node.slots))
    return replace(record, nodes=tuple(found))


def _member(labels: Labels) -> dict[str, Any]:
    node = json.loads(labels.get(MEMBER, "null"))
    if not isinstance(node, dict):
        raise ValueError("its labels contain no record")
    return node


def _by_index(nodes: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    return sorted(nodes, key=_index_of)


def _index_of(node: Mapping[str, Any]) -> int:
    index = node.get("index")
    return index if isinstance(index, int) else 0


def _compact(document: Any) -> str:
    return json.dumps(document, separators=(",", ":"))
