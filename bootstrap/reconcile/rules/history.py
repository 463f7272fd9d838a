"""Describes what has happened to a cluster between consecutive polls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from valkey_bootstrap.planning.slots import expand
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_nodes
from valkey_bootstrap.text import plural

MAX_INCIDENTS = 100
"""How many incidents a history keeps."""

MOVE_GAP_SECONDS = 5.0
"""Slot moves between the same two nodes count as one move unless they are further apart than this."""


@dataclass(slots=True)
class Incident:
    """An event in a cluster's history. Its consequences are appended to `text`. `at` is a Unix timestamp."""

    at: float
    text: str


@dataclass(slots=True)
class _ObservedMove:
    """The slots that have moved between two nodes so far, and when the last of them arrived."""

    incident: Incident
    last_at: float
    slots: int = 0


@dataclass(slots=True)
class History:
    """Collects the incidents that a series of polls shows, the oldest first."""

    incidents: list[Incident] = field(default_factory=list)
    serving_message: str = "all slots are served"
    _members: frozenset[str] | None = None
    _last_views: dict[str, NodeView] = field(default_factory=dict)
    _outages: dict[str, Incident] = field(default_factory=dict)
    _owners: dict[int, str] = field(default_factory=dict)
    _moves: dict[tuple[str, str], _ObservedMove] = field(default_factory=dict)  # by source and target
    _unserved_since: float | None = None

    def add(self, at: float, views: Views, *, serving: bool) -> None:
        """Record the changes since the previous poll. `at` is when the current poll began."""
        nodes = responding_nodes(views)
        if self._members is not None:
            self._record_members(at, views, self._members)
            self._record_serving(at, serving=serving)
        for name, view in nodes.items():
            if name not in self._last_views or view.slots != self._last_views[name].slots:
                self._record_slots(at, name, nodes)
        self._members = frozenset(views)
        self._last_views = {name: view for name, view in self._last_views.items() if name in views} | nodes
        del self.incidents[:-MAX_INCIDENTS]

    def _add_incident(self, at: float, text: str) -> Incident:
        self.incidents.append(Incident(at, text))
        return self.incidents[-1]

    def _record_members(self, at: float, views: Views, members: frozenset[str]) -> None:
        nodes = responding_nodes(views)
        for name in sorted(members - views.keys()):
            self._add_incident(at, f"{name} left the cluster")
            self._outages.pop(name, None)
        for name in views:
            if name not in nodes:
                if name in self._last_views and name not in self._outages:
                    self._outages[name] = self._add_incident(at, f"{name} stopped responding")
            elif name in self._outages:
                outage = self._outages.pop(name)
                self._add_incident(at, f"{name} is responding again after {at - outage.at:.1f} s")
            elif name not in self._last_views:
                self._add_incident(at, f"{name} has started")
            elif nodes[name].run_id != self._last_views[name].run_id:
                self._add_incident(at, f"{name} has restarted")

    def _record_serving(self, at: float, *, serving: bool) -> None:
        if not serving and self._unserved_since is None:
            self._unserved_since = at
        elif serving and self._unserved_since is not None:
            self._add_incident(at, f"{self.serving_message} again after {at - self._unserved_since:.1f} s")
            self._unserved_since = None

    def _record_slots(self, at: float, name: str, nodes: Mapping[str, NodeView]) -> None:
        before = self._last_views.get(name)
        slots = expand(nodes[name].slots)
        if before is not None:
            # Count only new slots: a source briefly keeps claiming slots that the target already owns.
            slots -= expand(before.slots)
        sources = Counter(self._owners.get(slot, name) for slot in slots)
        self._owners |= dict.fromkeys(slots, name)
        is_first_poll = self._members is None
        if is_first_poll:
            return
        for source in sorted(sources.keys() - {name}):
            if before is None or before.role == "primary":
                self._record_move(at, source, name, sources[source])
            elif source in self._outages:
                outage = self._outages[source]
                outage.text += f"; {name} took over after {at - outage.at:.1f} s"
            else:
                self._add_incident(at, f"{source} failed over to {name}")

    def _record_move(self, at: float, source: str, target: str, slots: int) -> None:
        move = self._moves.get((source, target))
        if move is None or at - move.last_at > MOVE_GAP_SECONDS:
            move = _ObservedMove(self._add_incident(at, ""), at)
            self._moves[source, target] = move
        move.slots += slots
        move.last_at = at
        move.incident.text = f"{plural(move.slots, 'slot')} moved from {source} to {target}"
