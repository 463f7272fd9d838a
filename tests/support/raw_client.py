"""Queries a server directly, without the package's code."""

from __future__ import annotations

import socket
from dataclasses import dataclass
from typing import Any

import redis

from tests.support.waiting import until


def ask(port: int, *command: str | int, password: str | None = None) -> Any:
    """Send one command over a new connection, and return the reply."""
    with redis.Redis(host="127.0.0.1", port=port, password=password, decode_responses=True, protocol=2) as client:
        return client.execute_command(*command)


def rewrite_aof(port: int) -> None:
    """Have a server rewrite its AOF, and wait until it has finished."""
    ask(port, "BGREWRITEAOF")
    until(lambda: not ask(port, "INFO", "persistence")["aof_rewrite_in_progress"])


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def setting(port: int, name: str, password: str | None = None) -> str | None:
    """The value of a server's setting, None if the server does not know the setting."""
    reply = ask(port, "CONFIG", "GET", name, password=password)
    return reply[1] if reply else None


@dataclass(frozen=True, slots=True)
class ClusterNodesLine:
    """A line of CLUSTER NODES, parsed without the code of the package."""

    id: str
    port: int
    bus_port: int
    flags: frozenset[str]
    primary: str
    epoch: int
    slots: tuple[str, ...]


def nodes_known_to(port: int, password: str | None = None) -> dict[str, ClusterNodesLine]:
    """CLUSTER NODES of one server, by id."""
    nodes = {}
    for line in ask(port, "CLUSTER", "NODES", password=password).splitlines():
        node_id, address, flags, primary, _, _, epoch, _, *slots = line.split()
        data, bus = address.partition(",")[0].rpartition(":")[2].split("@")
        nodes[node_id] = ClusterNodesLine(
            node_id, int(data), int(bus), frozenset(flags.split(",")), primary, int(epoch), tuple(slots)
        )
    return nodes
