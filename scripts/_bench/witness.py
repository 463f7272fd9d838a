"""Measures when a cluster is ready, independently of the tool that forms it.

There are four clocks. All start when the tool's process is started. Each stops when every node meets its condition:

==========  =====================================================================================================
``roles``   every node knows every other one, without handshakes and without failing ones; all show the same ids,
            roles, primaries and slots, with all slots covered and the expected number of replicas
``state``   every node reports ``cluster_state:ok``
``links``   every replica reports ``master_link_status:up``
``listed``  every node lists every node in CLUSTER SLOTS, replicas included: that is where clients learn of them
==========  =====================================================================================================

The cluster is ready when the last clock stops. To keep the load on the servers low, a node is queried only for the
conditions that it does not meet yet. CLUSTER NODES is sent only when its CLUSTER INFO has the expected numbers, and
CLUSTER SLOTS only after that.
"""

from __future__ import annotations

import re
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from scripts._bench.link import MeteredConnection, Query, Replies, info_field

Clock = Literal["roles", "state", "links", "listed"]
CLOCKS: tuple[Clock, ...] = get_args(Clock)

SLOTS = 16384
_FAULTS = ("cluster_slots_pfail", "cluster_slots_fail", "cluster_nodes_pfail", "cluster_nodes_fail")
_ID = re.compile(rb"\$40\r\n([0-9a-f]{40})\r\n")

ALL_QUERIES: tuple[Query, ...] = ("CLUSTER INFO", "INFO replication", "CLUSTER NODES", "CLUSTER SLOTS")

ViewEntry = tuple[bytes, bool, bytes, tuple[bytes, ...]]
"""A node in a view: its id, whether it is a replica, the id of its primary, and its slots."""


@dataclass(frozen=True, slots=True)
class ExpectedLayout:
    """The expected numbers: all nodes, and the replicas among them."""

    nodes: int
    replicas: int

    @classmethod
    def of(cls, nodes: int) -> ExpectedLayout:
        """Return the layout for this many nodes. From 6 on, each primary has a replica, and an odd node is another."""
        return cls(nodes, nodes - nodes // 2 if nodes >= 6 else 0)

    @property
    def replicas_each(self) -> int:
        """The number of replicas per primary, as passed to both tools."""
        return 1 if self.replicas else 0


@dataclass(frozen=True, slots=True)
class View:
    """What a node reports about all nodes, and whether it is a replica itself."""

    lines: frozenset[ViewEntry]
    replica: bool


def poll_seconds(nodes: int) -> float:
    """Return the polling interval. Polling N nodes reads N * N lines, so large clusters are polled less often."""
    if nodes <= 48:
        return 0.02
    return 0.1 if nodes <= 100 else 0.25


class ReadinessMonitor:
    """Polls the servers, and stops the clocks.

    ``flagged`` has the nodes that have reported another one as failing, or possibly failing. ``fell_back`` counts for
    each clock how often it had stopped, although its condition was not true at a later check.

    Args:
        links: a connection to each server.
        layout: the expected numbers of nodes and replicas.
        began: when the tool was started (`time.monotonic`).
    """

    def __init__(self, links: Sequence[MeteredConnection], layout: ExpectedLayout, began: float) -> None:
        self.flagged: set[int] = set()
        self.fell_back: Counter[Clock] = Counter()
        self._links, self._layout, self._began = links, layout, began
        self._restart()

    @property
    def clocks(self) -> Mapping[Clock, float | None]:
        """The seconds of each clock, None for one that has not stopped."""
        return {clock: None if self._waiting[clock] else round(self._last[clock], 4) for clock in CLOCKS}

    @property
    def ready(self) -> float | None:
        """The seconds of the last clock, None if a clock has not stopped."""
        return None if any(self._waiting.values()) else round(max(self._last.values()), 4)

    @property
    def left(self) -> Mapping[Clock, int]:
        """Clock -> how many nodes do not meet its condition yet."""
        return {clock: len(nodes) for clock, nodes in self._waiting.items() if nodes}

    def poll(self) -> None:
        """Query each node once for the conditions that it does not meet yet."""
        candidates = []
        for node, replies in self._query({node: self._pending_queries(node) for node in range(len(self._links))}):
            if self._check_replies(node, replies):
                candidates.append(node)
        for node, replies in self._query({node: ["CLUSTER NODES"] for node in candidates}):
            self._check_view(node, replies["CLUSTER NODES"])
        self._compare()

    def recheck(self) -> bool:
        """Recheck all conditions, and return whether all still hold. The clocks of those that do not are resumed."""
        previous = self._last
        self._restart()
        for node, replies in self._query(dict.fromkeys(range(len(self._links)), ALL_QUERIES)):
            self._check_replies(node, replies)
            self._check_view(node, replies["CLUSTER NODES"])
        self._compare()
        for clock in CLOCKS:
            if self._waiting[clock]:
                self.fell_back[clock] += 1
            else:
                self._last[clock] = previous[clock]
        return not self.left

    def _restart(self) -> None:
        all_nodes = range(len(self._links))
        self._waiting: dict[Clock, set[int]] = {clock: set(all_nodes) for clock in CLOCKS}
        if not self._layout.replicas:
            self._waiting["links"].clear()
        self._last: dict[Clock, float] = dict.fromkeys(CLOCKS, 0.0)
        self._views: dict[int, View] = {}
        self._up: set[int] = set()

    def _query(self, queries: Mapping[int, Sequence[Query]]) -> Iterator[tuple[int, Replies]]:
        """Send all queries before reading the first reply."""
        for node, batch in queries.items():
            if batch:
                self._links[node].send(batch)
        for node, batch in queries.items():
            if batch:
                yield node, self._links[node].receive()

    def _pending_queries(self, node: int) -> list[Query]:
        queries: list[Query] = []
        if node in self._waiting["state"] or node in self._waiting["roles"]:
            queries.append("CLUSTER INFO")
        if node in self._waiting["links"]:
            queries.append("INFO replication")
        if node in self._waiting["listed"] and node not in self._waiting["roles"]:
            queries.append("CLUSTER SLOTS")
        return queries

    def _check_replies(self, node: int, replies: Replies) -> bool:
        """Update the clocks, and return whether to query the node's CLUSTER NODES."""
        if b"master_link_status:up" in replies.get("INFO replication", b""):
            self._up.add(node)
            self._mark_met("links", node)
            if len(self._up) == self._layout.replicas:
                self._waiting["links"].clear()
        if len(set(_ID.findall(replies.get("CLUSTER SLOTS", b"")))) == self._layout.nodes:
            self._mark_met("listed", node)
        info = replies.get("CLUSTER INFO", b"")
        if any(info_field(info, fault) for fault in _FAULTS):
            self.flagged.add(node)
        if b"cluster_state:ok" in info:
            self._mark_met("state", node)
        return (
            node in self._waiting["roles"]
            and info_field(info, "cluster_known_nodes") == self._layout.nodes
            and info_field(info, "cluster_size") == self._layout.nodes - self._layout.replicas
            and info_field(info, "cluster_slots_assigned") == SLOTS
        )

    def _check_view(self, node: int, text: bytes) -> None:
        if b"fail" in text:  # "fail" and "fail?"; an id is hexadecimal, and names are not shown with a port
            self.flagged.add(node)
        view = read_view(text, self._layout)
        if view is not None:
            self._views[node] = view
            self._mark_met("roles", node)
            if not view.replica:
                self._waiting["links"].discard(node)

    def _compare(self) -> None:
        """Once all views are complete, mark the nodes that differ from the most common view for another poll."""
        if self._waiting["roles"]:
            return
        counts = Counter(view.lines for view in self._views.values())
        if len(counts) > 1:
            most_common = counts.most_common(1)[0][0]
            self._waiting["roles"] = {node for node, view in self._views.items() if view.lines != most_common}

    def _mark_met(self, clock: Clock, node: int) -> None:
        if node in self._waiting[clock]:
            self._waiting[clock].discard(node)
            self._last[clock] = time.monotonic() - self._began


def read_view(text: bytes, layout: ExpectedLayout) -> View | None:
    """Parse a node's CLUSTER NODES. Return None unless it is complete and has the expected layout."""
    if b"handshake" in text or b"noaddr" in text or b"fail" in text:
        return None
    if text.count(b"\n") != layout.nodes or text.count(b"slave") != layout.replicas:
        return None
    lines, replica = set(), False
    for line in text.splitlines():
        node_id, _, flags, primary, _, _, _, _, *slots = line.split()
        lines.add((node_id, b"slave" in flags, primary, tuple(slots)))
        replica = replica or flags == b"myself,slave"
    primaries = {node_id for node_id, is_replica, _, slots in lines if slots and not is_replica}
    covered = sum(_count_slots(slots) for line in lines for slots in line[3])
    if covered != SLOTS or len(primaries) != layout.nodes - layout.replicas:
        return None
    if not all(primary in primaries for _, is_replica, primary, _ in lines if is_replica):
        return None
    return View(frozenset(lines), replica)


def _count_slots(slots: bytes) -> int:
    """Return the size of a slot range such as ``0-5460`` or ``7``. A migrating slot, in brackets, counts as 0."""
    if slots.startswith(b"["):
        return 0
    first, _, last = slots.partition(b"-")
    return int(last or first) - int(first) + 1
