"""Independently verifies that a cluster is ready, with its own sockets and parsers and none of the package's code.

Run as a script, it reads an `ExpectedCluster` as JSON from stdin, and prints a JSON list of problems. This lets it run
inside a network namespace.
"""

from __future__ import annotations

import json
import socket
import sys
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Self

SLOTS = 16384
TIMEOUT = 30.0
"""Long enough for lost packets: TCP waits 1, 2 and 4 seconds between its attempts to connect."""
CHECKED_SETTINGS = (
    "cluster-node-timeout",
    "cluster-ping-interval",
    "repl-diskless-sync-delay",
    "repl-diskless-load",
    "repl-ping-replica-period",
)
"""Settings that formation may change temporarily, and must restore."""


class ErrorReply(Exception):
    """An error reply."""


@dataclass(frozen=True, slots=True)
class ExpectedNode:
    """The expected state of one node.

    Args:
        name: the name used in messages.
        port: the port to connect to, on 127.0.0.1.
        announced: the port by which the other nodes must know it.
        settings: its configured values, omitting settings that its version does not support.
    """

    name: str
    port: int
    announced: int
    settings: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ExpectedCluster:
    """The expected state of a cluster: all nodes, and the number of replicas of each shard, in any order."""

    nodes: tuple[ExpectedNode, ...]
    replicas: tuple[int, ...]

    def to_json(self) -> str:
        """Return the input for running this module as a script."""
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> ExpectedCluster:
        """Read the output of `to_json`."""
        raw = json.loads(text)
        return cls(tuple(ExpectedNode(**node) for node in raw["nodes"]), tuple(raw["replicas"]))


class RespConnection:
    """One connection to a server, RESP2."""

    def __init__(self, port: int, timeout: float = TIMEOUT) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout)
        self._file = self._socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._socket.close()

    def send(self, *args: str | float) -> None:
        """Send a command without waiting for its reply."""
        parts = [str(arg).encode() for arg in args]
        self._socket.sendall(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(p), p) for p in parts))

    def query(self, *args: str | float) -> Any:
        """Send a command, and return its reply. Raise `ErrorReply` for an error."""
        self.send(*args)
        return self._read()

    def _read(self) -> Any:
        line = self._file.readline()
        if not line.endswith(b"\r\n"):
            raise ConnectionError("the server ended the connection")
        kind, rest = line[:1], line[1:-2]
        match kind:
            case b"+":
                return rest.decode()
            case b"-":
                raise ErrorReply(rest.decode())
            case b":":
                return int(rest)
            case b"$":
                return None if rest == b"-1" else self._file.read(int(rest) + 2)[:-2].decode()
            case b"*":
                return None if rest == b"-1" else [self._read() for _ in range(int(rest))]
            case _:
                raise ValueError(f"no RESP2: {line!r}")


@dataclass(frozen=True, slots=True)
class NodeEntry:
    """A line of CLUSTER NODES."""

    id: str
    port: int
    flags: frozenset[str]
    primary: str
    epoch: int
    link: str
    slots: tuple[str, ...]

    @property
    def signature(self) -> tuple[str, str, tuple[str, ...], int]:
        """The fields on which all nodes must agree: role, primary, slots, config epoch."""
        return ("replica" if "slave" in self.flags else "primary", self.primary, self.slots, self.epoch)


@dataclass(frozen=True, slots=True)
class NodeReport:
    """Everything that one node reports."""

    node: ExpectedNode
    id: str
    nodes: str
    shown: Mapping[str, NodeEntry]
    state: Mapping[str, str]
    replication: Mapping[str, str]
    listed: Sequence[Any]
    settings: Mapping[str, str]
    keys: int

    @property
    def own(self) -> NodeEntry:
        """The node's line about itself."""
        return self.shown[self.id]


def read_report(node: ExpectedNode) -> NodeReport:
    """Query one node. Raise OSError if it does not respond, and `ErrorReply` if it returns an error."""
    with RespConnection(node.port) as conn:
        nodes = conn.query("CLUSTER", "NODES")
        replies = [conn.query("CONFIG", "GET", name) for name in CHECKED_SETTINGS]
        return NodeReport(
            node=node,
            id=conn.query("CLUSTER", "MYID"),
            nodes=nodes,
            shown={line.split()[0]: _parse_node_entry(line) for line in nodes.splitlines()},
            state=_parse_info(conn.query("CLUSTER", "INFO")),
            replication=_parse_info(conn.query("INFO", "replication")),
            listed=conn.query("CLUSTER", "SLOTS"),
            settings={reply[0]: reply[1] for reply in replies if reply},
            keys=conn.query("DBSIZE"),
        )


def read_settings(port: int) -> dict[str, str]:
    """Return a server's current values of `CHECKED_SETTINGS`."""
    with RespConnection(port) as conn:
        replies = [conn.query("CONFIG", "GET", name) for name in CHECKED_SETTINGS]
    return {reply[0]: reply[1] for reply in replies if reply}


def _parse_node_entry(line: str) -> NodeEntry:
    node_id, address, flags, primary, _, _, epoch, link, *slots = line.split()
    port = address.partition(",")[0].rpartition(":")[2].partition("@")[0]
    primary_id = "" if primary == "-" else primary
    return NodeEntry(node_id, int(port), frozenset(flags.split(",")), primary_id, int(epoch), link, tuple(slots))


def _parse_info(text: str) -> dict[str, str]:
    pairs = (line.partition(":") for line in text.splitlines() if ":" in line)
    return {key: value.strip() for key, _, value in pairs}


def verify_cluster(cluster: ExpectedCluster) -> tuple[str, ...]:
    """Return all problems with the cluster; an empty result means that it is ready."""
    reports = []
    for node in cluster.nodes:
        try:
            reports.append(read_report(node))
        except (OSError, ErrorReply) as error:
            return (f"{node.name} cannot be asked: {error}",)
    problems = [*_check_topology(cluster, reports), *_check_slots(reports), *_check_epochs(reports)]
    by_id = {report.id: report for report in reports}
    if len(by_id) < len(reports):
        return ("two nodes have one id", *problems)
    for report in reports:
        messages = [
            *_check_state(cluster, report),
            *_check_view(report, by_id),
            *_check_replication(report, by_id),
            *_check_cluster_slots(report, by_id),
        ]
        problems += [f"{report.node.name}: {text}" for text in (*messages, *_check_no_side_effects(report))]
    return tuple(problems)


def _check_topology(cluster: ExpectedCluster, reports: Sequence[NodeReport]) -> Iterator[str]:
    primaries = [report.id for report in reports if report.own.signature[0] == "primary"]
    replica_counts = Counter(report.own.primary for report in reports if report.own.signature[0] == "replica")
    counts = sorted(replica_counts[node_id] for node_id in primaries)
    if counts != sorted(cluster.replicas):
        yield f"the shards have {counts} replicas instead of {sorted(cluster.replicas)}"
    if strays := set(replica_counts) - set(primaries):
        yield f"replicas follow {', '.join(sorted(node_id[:8] for node_id in strays))}, which are no primaries"


def _check_slots(reports: Sequence[NodeReport]) -> Iterator[str]:
    owners: Counter[int] = Counter()
    for report in reports:
        for low, high in _parse_ranges(report.own.slots):
            owners.update(range(low, high + 1))
        if opened := [text for text in report.own.slots if text.startswith("[")]:
            yield f"{report.node.name} has open slots {opened}"
    if len(owners) != SLOTS:
        yield f"{len(owners)} slots have an owner"
    if twice := [slot for slot, count in owners.items() if count > 1]:
        yield f"{len(twice)} slots have two owners"


def _parse_ranges(slots: Sequence[str]) -> list[tuple[int, int]]:
    pairs = (text.partition("-") for text in slots if not text.startswith("["))
    return [(int(low), int(high or low)) for low, _, high in pairs]


def _check_epochs(reports: Sequence[NodeReport]) -> Iterator[str]:
    epochs = [report.own.epoch for report in reports if report.own.signature[0] == "primary"]
    if len(set(epochs)) < len(epochs):
        yield f"config epochs of the primaries are not distinct: {sorted(epochs)}"


def _check_state(cluster: ExpectedCluster, report: NodeReport) -> Iterator[str]:
    expected = {
        "cluster_state": "ok",
        "cluster_slots_assigned": str(SLOTS),
        "cluster_slots_ok": str(SLOTS),
        "cluster_slots_pfail": "0",
        "cluster_slots_fail": "0",
        "cluster_known_nodes": str(len(cluster.nodes)),
        "cluster_size": str(len(cluster.replicas)),
    }
    for key, value in expected.items():
        if report.state.get(key) != value:
            yield f"{key} is {report.state.get(key)} instead of {value}"


def _check_view(report: NodeReport, by_id: Mapping[str, NodeReport]) -> Iterator[str]:
    if set(report.shown) != set(by_id):
        yield f"knows {len(report.shown)} nodes, of which {len(set(report.shown) & set(by_id))} are of this cluster"
    for node_id, entry in report.shown.items():
        if node_id not in by_id:
            continue
        other = by_id[node_id]
        if unexpected := entry.flags - {"myself", "master", "slave"}:
            yield f"flags {other.node.name} as {','.join(sorted(unexpected))}"
        if entry.link != "connected":
            yield f"has no link to {other.node.name}"
        if entry.signature != other.own.signature:
            yield f"shows {other.node.name} as {entry.signature}, which calls itself {other.own.signature}"
        if entry.port != other.node.announced:
            yield f"knows {other.node.name} by port {entry.port} instead of {other.node.announced}"


def _check_replication(report: NodeReport, by_id: Mapping[str, NodeReport]) -> Iterator[str]:
    info, role = report.replication, report.own.signature[0]
    if info["role"] != ("master" if role == "primary" else "slave"):
        yield f"replicates as {info['role']}, and calls itself a {role}"
        return
    if role == "primary":
        replicas = sum(peer.own.primary == report.id for peer in by_id.values())
        if info["connected_slaves"] != str(replicas):
            yield f"has {info['connected_slaves']} connected replicas instead of {replicas}"
        return
    if info["master_link_status"] != "up" or info["master_sync_in_progress"] != "0":
        yield f"its replication link is {info['master_link_status']}"
    primary = by_id.get(report.own.primary)
    if primary is not None and info["master_port"] != str(primary.node.announced):
        yield f"replicates from port {info['master_port']} instead of {primary.node.announced}"


def _check_cluster_slots(report: NodeReport, by_id: Mapping[str, NodeReport]) -> Iterator[str]:
    expected = {
        (low, high): [peer.id, *sorted(other.id for other in by_id.values() if other.own.primary == peer.id)]
        for peer in by_id.values()
        for low, high in _parse_ranges(peer.own.slots)
    }
    listed = {(low, high): [nodes[0][2], *sorted(peer[2] for peer in nodes[1:])] for low, high, *nodes in report.listed}
    for pair in sorted(expected.keys() | listed.keys()):
        want, have = expected.get(pair, []), listed.get(pair, [])
        if want != have:
            names = [[by_id[peer].node.name if peer in by_id else peer[:8] for peer in ids] for ids in (have, want)]
            yield f"CLUSTER SLOTS gives {names[0]} for {pair[0]}-{pair[1]} instead of {names[1]}"


def _check_no_side_effects(report: NodeReport) -> Iterator[str]:
    for name, value in report.node.settings.items():
        if report.settings.get(name) != value:
            yield f"{name} is {report.settings.get(name)} instead of {value}"
    if report.own.signature[0] == "primary" and report.keys:
        yield f"holds {report.keys} keys"


if __name__ == "__main__":
    json.dump(verify_cluster(ExpectedCluster.from_json(sys.stdin.read())), sys.stdout)
