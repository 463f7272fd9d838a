"""The types of arguments that the API accepts since f445f234: a cluster's name, node objects, numbers and bytes.

Keys have had the types of redis-py since 5a25d940.
"""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from importlib import import_module
from typing import Any

from .words import PACKAGE, Item, literal


def describe() -> Iterator[Item]:
    blocking = import_module(PACKAGE).blocking
    with tempfile.TemporaryDirectory() as directory:
        where = {"runtime": "process", "state_root": directory}
        with blocking.cluster("shop", nodes=4, replicas=1, base_port="auto", **where) as cluster:
            results = {
                "name": {"cluster": cluster.name, "create": blocking.create("shop", **where).name},
                "command": _pass_values(cluster),
                "key": _pass_keys(cluster),
                "Node": _pass_nodes(cluster, cluster.nodes),
                "NodeStatus": _pass_nodes(cluster, sorted(cluster.status().nodes, key=lambda node: node.name)),
                "primaries": {"scale": _is_same_change(cluster.scale, {"primaries": 3}, {"nodes": 6})},
            }
    for subject, values in results.items():
        yield from ((subject, f"{name}={literal(value)}") for name, value in values.items())


def _pass_values(cluster: Any) -> dict[str, object]:
    return {type(value).__name__: cluster.call("ECHO", value, which=0)[0].reply for value in (60, 0.5, b"text")}


def _pass_keys(cluster: Any) -> dict[str, object]:
    keys = ("b", b"a", bytearray(b"b"), memoryview(b"a"), 1, 0.5)
    owners = {type(key).__name__: cluster.node_for_key(key).name for key in keys}
    with cluster.killed(key=1, promote=True) as fault:
        return owners | {"killed": fault.nodes, "successor": cluster.node_for_key(1).name}


def _pass_nodes(cluster: Any, nodes: Any) -> dict[str, object]:
    first, second, _, replica = nodes
    with cluster.memory_full(second) as fault:
        full = fault.nodes
    return {
        "node": cluster.node(second).name,
        "logs": f"port={cluster.node(1).addresses.host.port}" in cluster.logs(second),
        "call": [answer.node for answer in cluster.call("PING", which=second)],
        "call.list": [answer.node for answer in cluster.call("PING", which=[first, replica])],
        "memory_full": full,
        "add_node": _is_same_change(cluster.add_node, {"replica_of": second}, {"replica_of": 1}),
        "rebalance": _is_same_change(cluster.rebalance, {"weights": {second: 3}}, {"weights": {1: 3}}),
    }


def _is_same_change(method: Any, new: dict[str, Any], earlier: dict[str, Any]) -> bool:
    """Return whether the new form of the arguments plans what the earlier form does."""
    return method(**new, dry_run=True).changes == method(**earlier, dry_run=True).changes
