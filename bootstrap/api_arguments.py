"""Converts the API's arguments for nodes, commands and cluster names to the types that operations take."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from numbers import Number
from typing import Any, TypeAlias

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.observe.node_status import NodeStatus
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import SpecArguments

NodeLike: TypeAlias = str | int | Node | NodeStatus
"""A node: its name, index, ``host:port`` or node id prefix, or a `Node` or `NodeStatus`."""

Weights: TypeAlias = Mapping[Any, float]
"""`NodeLike` -> weight. `Mapping` is invariant in its key type, so a narrower one would refuse a `dict[str, int]`."""


def to_node_ref(node: NodeLike) -> str | int:
    return node.name if isinstance(node, Node | NodeStatus) else node


def to_node_refs(nodes: NodeLike | Iterable[NodeLike]) -> tuple[str | int, ...]:
    """Convert one node or several. A string counts as one."""
    if isinstance(nodes, NodeLike):
        return (to_node_ref(nodes),)
    return tuple(map(to_node_ref, nodes))


def to_command_argument(value: object) -> Any:
    """Convert a number to text. Like redis-py, refuse a boolean: commands differ in how they spell one."""
    if not isinstance(value, bool) and isinstance(value, Number):
        return str(value)
    if isinstance(value, bytes) or hasattr(value, "encode"):
        return value
    raise TypeError(f"a command consists of strings, bytes and numbers, not {type(value).__name__}")


def to_key(value: object) -> str | bytes:
    """Accept the same types of keys as redis-py."""
    if isinstance(value, bytearray | memoryview):
        return bytes(value)
    key: str | bytes = to_command_argument(value)
    return key


def move_name_to_fields(
    spec: ClusterSpec | str | None, fields: SpecArguments
) -> tuple[ClusterSpec | None, SpecArguments]:
    """Treat a string in place of the specification as ``name=``."""
    if not isinstance(spec, str):
        return spec, fields
    if "name" in fields:
        raise UsageError("the cluster's name is specified twice", hint="omit name=")
    return None, {**fields, "name": spec}
