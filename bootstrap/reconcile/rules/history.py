"""Describes what has happened to a cluster between consecutive polls."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from valkey_bootstrap.planning.slots import expand
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_nodes

KEPT = 100
"""How many incidents a history keeps."""

ONE_MOVE_SECONDS = 5.0
"""Slot moves between the same two nodes count as one move unless they are further apart than this."""


@dataclass(slots=True)
class Incident:
    """An event in a cluster's history. Its consequences are appended to `text`. `at` is a Unix timestamp."""

    at: float
    text: str


@dataclass(slots=True)
class _Move:
    """The slots that have moved between two nodes so far, and when the last of them arrived."""

    incident: Incident
    last_at: float
    slots: int = 0


@dataclass(slots=True)
class History:
    """Collects the incidents that a series of polls shows, the oldest first."""

    incidents: list[Incident] = field(default_factory=list)
    served: str = "all slots are served"
    _members: frozenset[str] | None = None
    _last: dict[str, NodeView] = field(default_factory=dict)
    _silent: dict[str, Incident] = field(default_factory=dict)
    _owners: dict[int, str] = field(default_factory=dict)
    _moves: dict[tuple[str, str], _Move] = field(default_factory=dict)  # by source and target
    _unserved_since: float | None = None

    def add(self, at: float, views: Views, *, serving: bool) -> None:
        """Record the changes since the previous poll. `at` is when the current poll began."""
        nodes = responding_nodes(views)
        if self._members is not None:
            self._note_members(at, views, self._members)
            self._note_serving(at, serving=serving)
        for name, view in nodes.items():
            if name not in self._last or view.slots != self._last[name].slots:
                self._note_slots(at, name, nodes)
        self._members = frozenset(views)
        self._last = {name: view for name, view in self._last.items() if name in views} | nodes
        del self.incidents[:-KEPT]

    def _tell(self, at: float, text: str) -> Incident:
        self.incidents.append(Incident(at, text))
        return self.incidents[-1]

    def _note_members(self, at: float, views: Views, members: frozenset[str]) -> None:
        nodes = responding_nodes(views)
        for name in sorted(members - views.keys()):
            self._tell(at, f"{name} left the cluster")
            self._silent.pop(name, None)
        for name in views:
            if name not in nodes:
                if name in self._last and name not in self._silent:
                    self._silent[name] = self._tell(at, f"{name} stopped answering")
            elif name in self._silent:
                silence = self._silent.pop(name)
                self._tell(at, f"{name} answers again after {at - silence.at:.1f} s")
            elif name not in self._last:
                self._tell(at, f"{name} has started")
            elif nodes[name].run_id != self._last[name].run_id:
                self._tell(at, f"{name} has restarted")

    def _note_serving(self, at: float, *, serving: bool) -> None:
        if not serving and self._unserved_since is None:
            self._unserved_since = at
        elif serving and self._unserved_since is not None:
            self._tell(at, f"{self.served} again after {at - self._unserved_since:.1f} s")
            self._unserved_since = None

    def _note_slots(self, at: float, name: str, nodes: Mapping[str, NodeView]) -> None:
        before = self._last.get(name)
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
                self._note_move(at, source, name, sources[source])
            elif source in self._silent:
                silence = self._silent[source]
                silence.text += f"; {name} took over after {at - silence.at:.1f} s"
            else:
                self._tell(at, f"{source} handed over to {name}")

    def _note_move(self, at: float, source: str, target: str, slots: int) -> None:
        move = self._moves.get((source, target))
        if move is None or at - move.last_at > ONE_MOVE_SECONDS:
            move = _Move(self._tell(at, ""), at)
            self._moves[source, target] = move
        move.slots += slots
        move.last_at = at
        move.incident.text = f"{plural(move.slots, 'slot')} moved from {source} to {target}"
