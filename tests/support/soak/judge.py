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
WATCHED = (
    "cluster-node-timeout",
    "cluster-ping-interval",
    "repl-diskless-sync-delay",
    "repl-diskless-load",
    "repl-ping-replica-period",
)
"""Settings that formation may change temporarily, and must restore."""


class Refused(Exception):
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
        return cls(tuple(ExpectedNode(**each) for each in raw["nodes"]), tuple(raw["replicas"]))


class Wire:
    """One connection to a server, RESP2."""

    def __init__(self, port: int, timeout: float = TIMEOUT) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout)
        self._file = self._socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()
        self._socket.close()

    def send(self, *words: str | float) -> None:
        """Send a command without waiting for its reply."""
        parts = [str(word).encode() for word in words]
        self._socket.sendall(b"*%d\r\n" % len(parts) + b"".join(b"$%d\r\n%s\r\n" % (len(p), p) for p in parts))

    def ask(self, *words: str | float) -> Any:
        """Send a command, and return its reply. Raise `ErrorReply` for an error."""
        self.send(*words)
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
                raise Refused(rest.decode())
            case b":":
                return int(rest)
            case b"$":
                return None if rest == b"-1" else self._file.read(int(rest) + 2)[:-2].decode()
            case b"*":
                return None if rest == b"-1" else [self._read() for _ in range(int(rest))]
            case _:
                raise ValueError(f"no RESP2: {line!r}")


@dataclass(frozen=True, slots=True)
class Shown:
    """A line of CLUSTER NODES."""

    id: str
    port: int
    flags: frozenset[str]
    primary: str
    epoch: int
    link: str
    slots: tuple[str, ...]

    @property
    def story(self) -> tuple[str, str, tuple[str, ...], int]:
        """The fields on which all nodes must agree: role, primary, slots, config epoch."""
        return ("replica" if "slave" in self.flags else "primary", self.primary, self.slots, self.epoch)


@dataclass(frozen=True, slots=True)
class Report:
    """Everything that one node reports."""

    node: ExpectedNode
    id: str
    nodes: str
    shown: Mapping[str, Shown]
    state: Mapping[str, str]
    replication: Mapping[str, str]
    listed: Sequence[Any]
    settings: Mapping[str, str]
    keys: int

    @property
    def own(self) -> Shown:
        """The node's line about itself."""
        return self.shown[self.id]


def read_report(node: ExpectedNode) -> Report:
    """Query one node. Raise OSError if it does not respond, and `ErrorReply` if it returns an error."""
    with Wire(node.port) as wire:
        nodes = wire.ask("CLUSTER", "NODES")
        answers = [wire.ask("CONFIG", "GET", name) for name in WATCHED]
        return Report(
            node=node,
            id=wire.ask("CLUSTER", "MYID"),
            nodes=nodes,
            shown={line.split()[0]: _shown(line) for line in nodes.splitlines()},
            state=_fields(wire.ask("CLUSTER", "INFO")),
            replication=_fields(wire.ask("INFO", "replication")),
            listed=wire.ask("CLUSTER", "SLOTS"),
            settings={answer[0]: answer[1] for answer in answers if answer},
            keys=wire.ask("DBSIZE"),
        )


def configured(port: int) -> dict[str, str]:
    """Return a server's current values of `CHECKED_SETTINGS`."""
    with Wire(port) as wire:
        answers = [wire.ask("CONFIG", "GET", name) for name in WATCHED]
    return {answer[0]: answer[1] for answer in answers if answer}


def _shown(line: str) -> Shown:
    node_id, where, flags, primary, _, _, epoch, link, *slots = line.split()
    port = where.partition(",")[0].rpartition(":")[2].partition("@")[0]
    follows = "" if primary == "-" else primary
    return Shown(node_id, int(port), frozenset(flags.split(",")), follows, int(epoch), link, tuple(slots))


def _fields(text: str) -> dict[str, str]:
    pairs = (line.partition(":") for line in text.splitlines() if ":" in line)
    return {key: value.strip() for key, _, value in pairs}


def judge(cluster: ExpectedCluster) -> tuple[str, ...]:
    """Return all problems with the cluster; an empty result means that it is ready."""
    reports = []
    for node in cluster.nodes:
        try:
            reports.append(read_report(node))
        except (OSError, Refused) as error:
            return (f"{node.name} cannot be asked: {error}",)
    found = [*_shape(cluster, reports), *_slots(reports), *_epochs(reports)]
    own = {report.id: report for report in reports}
    if len(own) < len(reports):
        return ("two nodes have one id", *found)
    for report in reports:
        told = [*_state(cluster, report), *_view(report, own), *_replication(report, own), *_listing(report, own)]
        found += [f"{report.node.name}: {text}" for text in (*told, *_kept(report))]
    return tuple(found)


def _shape(cluster: ExpectedCluster, reports: Sequence[Report]) -> Iterator[str]:
    primaries = [report.id for report in reports if report.own.story[0] == "primary"]
    following = Counter(report.own.primary for report in reports if report.own.story[0] == "replica")
    shape = sorted(following[each] for each in primaries)
    if shape != sorted(cluster.replicas):
        yield f"the shards have {shape} replicas instead of {sorted(cluster.replicas)}"
    if strays := set(following) - set(primaries):
        yield f"replicas follow {', '.join(sorted(each[:8] for each in strays))}, which are no primaries"


def _slots(reports: Sequence[Report]) -> Iterator[str]:
    owners: Counter[int] = Counter()
    for report in reports:
        for low, high in _ranges(report.own.slots):
            owners.update(range(low, high + 1))
        if opened := [text for text in report.own.slots if text.startswith("[")]:
            yield f"{report.node.name} has open slots {opened}"
    if len(owners) != SLOTS:
        yield f"{len(owners)} slots have an owner"
    if twice := [slot for slot, count in owners.items() if count > 1]:
        yield f"{len(twice)} slots have two owners"


def _ranges(slots: Sequence[str]) -> list[tuple[int, int]]:
    pairs = (text.partition("-") for text in slots if not text.startswith("["))
    return [(int(low), int(high or low)) for low, _, high in pairs]


def _epochs(reports: Sequence[Report]) -> Iterator[str]:
    epochs = [report.own.epoch for report in reports if report.own.story[0] == "primary"]
    if len(set(epochs)) < len(epochs):
        yield f"config epochs of the primaries are not distinct: {sorted(epochs)}"


def _state(cluster: ExpectedCluster, report: Report) -> Iterator[str]:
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


def _view(report: Report, own: Mapping[str, Report]) -> Iterator[str]:
    if set(report.shown) != set(own):
        yield f"knows {len(report.shown)} nodes, of which {len(set(report.shown) & set(own))} are of this cluster"
    for node_id, shown in report.shown.items():
        if node_id not in own:
            continue
        other = own[node_id]
        if odd := shown.flags - {"myself", "master", "slave"}:
            yield f"flags {other.node.name} as {','.join(sorted(odd))}"
        if shown.link != "connected":
            yield f"has no link to {other.node.name}"
        if shown.story != other.own.story:
            yield f"shows {other.node.name} as {shown.story}, which calls itself {other.own.story}"
        if shown.port != other.node.announced:
            yield f"knows {other.node.name} by port {shown.port} instead of {other.node.announced}"


def _replication(report: Report, own: Mapping[str, Report]) -> Iterator[str]:
    said, role = report.replication, report.own.story[0]
    if said["role"] != ("master" if role == "primary" else "slave"):
        yield f"replicates as {said['role']}, and calls itself a {role}"
        return
    if role == "primary":
        followers = sum(each.own.primary == report.id for each in own.values())
        if said["connected_slaves"] != str(followers):
            yield f"has {said['connected_slaves']} connected replicas instead of {followers}"
        return
    if said["master_link_status"] != "up" or said["master_sync_in_progress"] != "0":
        yield f"its replication link is {said['master_link_status']}"
    primary = own.get(report.own.primary)
    if primary is not None and said["master_port"] != str(primary.node.announced):
        yield f"replicates from port {said['master_port']} instead of {primary.node.announced}"


def _listing(report: Report, own: Mapping[str, Report]) -> Iterator[str]:
    expected = {
        (low, high): [each.id, *sorted(other.id for other in own.values() if other.own.primary == each.id)]
        for each in own.values()
        for low, high in _ranges(each.own.slots)
    }
    listed = {(low, high): [nodes[0][2], *sorted(each[2] for each in nodes[1:])] for low, high, *nodes in report.listed}
    for pair in sorted(expected.keys() | listed.keys()):
        want, have = expected.get(pair, []), listed.get(pair, [])
        if want != have:
            names = [[own[each].node.name if each in own else each[:8] for each in ids] for ids in (have, want)]
            yield f"CLUSTER SLOTS gives {names[0]} for {pair[0]}-{pair[1]} instead of {names[1]}"


def _kept(report: Report) -> Iterator[str]:
    for name, value in report.node.settings.items():
        if report.settings.get(name) != value:
            yield f"{name} is {report.settings.get(name)} instead of {value}"
    if report.own.story[0] == "primary" and report.keys:
        yield f"holds {report.keys} keys"


if __name__ == "__main__":
    json.dump(judge(ExpectedCluster.from_json(sys.stdin.read())), sys.stdout)
