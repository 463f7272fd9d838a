"""Draws the screen of `status --watch`."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from valkey_bootstrap.cli.style import Style, columns
from valkey_bootstrap.planning.slots import SLOTS, count
from valkey_bootstrap.planning.text import listing, plural

if TYPE_CHECKING:
    from valkey_bootstrap.operations.observe.status import NodeStatus, Status
    from valkey_bootstrap.operations.observe.watch import Load, Sample
    from valkey_bootstrap.reconcile.rules.history import Incident

_FEWEST_INCIDENTS = 3
_MOST_WARNINGS = 2
_HEADING_AND_EMPTY_LINES = 3
"""The heading of the table, the empty line above it, and the one above the incidents."""

_UNLIMITED_HEIGHT = 10_000

_HEADINGS = ("NODE", "ROLE", "SLOTS", "CMD/S", "MEMORY", "KEYS", "LAG", "HEALTH")
_FIGURE_WIDTHS = (5, 9, 5, 5)
"""The widths of the columns from CMD/S to LAG. Fixed widths keep the columns still while the figures change."""

_SECOND_SCREEN = "\x1b[?1049h"
_FIRST_SCREEN = "\x1b[?1049l"
_HIDE_CURSOR = "\x1b[?25l"
_SHOW_CURSOR = "\x1b[?25h"
_GO_TO_ROW = "\x1b[{}H"
_ERASE_REST_OF_ROW = "\x1b[K"


class Line(NamedTuple):
    """A text, and its style for `Style.paint`."""

    text: str
    styles: Mapping[str, object] = {}


def screen_lines(sample: Sample, height: int) -> list[Line]:
    """Return at most `height` lines. If the nodes do not fit, shards with a problem come first."""
    head = [_verdict_line(sample.status), _totals_line(sample)]
    notes = _note_lines(sample)
    room_for_nodes = height - len(head) - len(notes) - _HEADING_AND_EMPTY_LINES - _FEWEST_INCIDENTS
    lines = [*head, Line(""), *_table_lines(sample, room_for_nodes), *notes, Line("")]
    room_for_incidents = max(1, height - len(lines))
    lines += [Line(incident_line(incident)) for incident in sample.incidents[-room_for_incidents:]]
    return lines[:height]


def _verdict_line(status: Status) -> Line:
    if status.unserved:
        verdict, color = status.unserved, "red"
    elif status.healthy:
        verdict, color = "healthy", "green"
    else:
        verdict, color = "serves all slots, but is not healthy", "yellow"
    return Line(f'Cluster "{status.name}": {verdict}', {"fg": color, "bold": True})


def _totals_line(sample: Sample) -> Line:
    nodes = sample.status.nodes
    loads = [sample.loads[node.name] for node in nodes if node.slots and node.name in sample.loads]
    commands = _short_number(sum(load.commands_per_second for load in loads))
    versions = listing(sorted(sample.versions)) or "none answers"
    return Line(f"{plural(len(nodes), 'node')}, {versions}, {commands} commands/s on primaries")


def _note_lines(sample: Sample) -> list[Line]:
    notes = [Line(f"warning: {gap}", {"fg": "yellow"}) for gap in sample.status.gaps[:_MOST_WARNINGS]]
    moves = [f"{plural(slots, 'slot')} from {source} to {target}" for (source, target), slots in sample.moving.items()]
    if moves:
        notes.append(Line(f"moving: {listing(moves, most=2)}", {"fg": "cyan"}))
    return notes


def _table_lines(sample: Sample, room: int) -> list[Line]:
    """Return the heading, and `room` lines for the nodes at most. The last one counts the nodes that do not fit."""
    nodes = sample.status.nodes
    shown = _nodes_that_fit(nodes, room)
    cells = [_row(node, sample.loads.get(node.name)) for node in shown]
    heading, *rows = columns([_HEADINGS, *cells], headed=False)
    lines = [Line(heading, {"bold": True})]
    for node, row in zip(shown, rows, strict=True):
        if node.health == "ok":
            lines.append(Line(row))
        else:
            lines.append(Line(row, {"fg": "red"}))
    if len(shown) < len(nodes):
        lines.append(Line(f"and {len(nodes) - len(shown)} more"))
    return lines


def _nodes_that_fit(nodes: Sequence[NodeStatus], room: int) -> list[NodeStatus]:
    shards = _shards(nodes)
    most = len(nodes)
    if most > room:
        shards.sort(key=lambda shard: all(node.health == "ok" for node in shard))
        most = max(0, room - 1)
    return [node for shard in shards for node in shard][:most]


def _shards(nodes: Sequence[NodeStatus]) -> list[list[NodeStatus]]:
    """Return each primary with its replicas, in the order of their slots. So a shard stays in place at a failover."""
    after_all_slots = ((SLOTS, SLOTS),)
    primaries = [node for node in nodes if node.primary is None]
    primaries.sort(key=lambda node: node.slots or after_all_slots)
    shards = {node.name: [node] for node in primaries}
    for node in nodes:
        if node.primary is not None:
            shards.setdefault(node.primary, []).append(node)
    return list(shards.values())


def _row(node: NodeStatus, load: Load | None) -> tuple[str, ...]:
    name = f"  {node.name}" if node.primary else node.name
    slots = str(count(node.slots) or "")
    figures = (text.ljust(width) for text, width in zip(_figures(load), _FIGURE_WIDTHS, strict=True))
    return (name, node.role or "?", slots, *figures, node.health)


def _figures(load: Load | None) -> tuple[str, ...]:
    """Return the cells from CMD/S to LAG."""
    if load is None:
        return ("", "", "", "")
    memory = _short_bytes(load.memory)
    if load.limit:
        memory += f"/{_short_bytes(load.limit)}"
    lag = "" if load.lag is None else _short_bytes(load.lag)
    return (_short_number(load.commands_per_second), memory, _short_number(load.keys), lag)


def _short_number(number: float, base: int = 1000, units: Sequence[str] = ("", "k", "M", "G", "T")) -> str:
    """Return a number with a unit and three digits at most, such as 999, 1.2k or 12k."""
    # 999.5 and 9.95 are the first values that are rounded to one more digit.
    power = 0
    while number >= 999.5 * base**power and power < len(units) - 1:
        power += 1
    scaled = number / base**power
    if power and scaled < 9.95:
        return f"{scaled:.1f}{units[power]}"
    return f"{scaled:.0f}{units[power]}"


def _short_bytes(number: int) -> str:
    return _short_number(number, base=1024, units="BKMGT")


def _cut(text: str, width: int) -> str:
    if len(text) <= width:
        return text
    return text[: width - len("...")] + "..."


def incident_line(incident: Incident) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(incident.at))}  {incident.text}"


class Screen:
    """Shows samples: on a terminal as a screen, elsewhere as one table and then a line for each change."""

    def __init__(self, style: Style, *, terminal: bool) -> None:
        self._style = style
        self._terminal = terminal
        self._shown: list[str] = []
        self._size: tuple[int, int] | None = None
        self._incidents: Sequence[Incident] = ()

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Use the terminal's second screen, without a cursor. Afterwards the incidents stay on the first one."""
        if not self._terminal:
            yield
            return
        self._send(_SECOND_SCREEN + _HIDE_CURSOR)
        try:
            yield
        finally:
            incidents = "".join(f"{incident_line(incident)}\n" for incident in self._incidents)
            self._send(_SHOW_CURSOR + _FIRST_SCREEN + incidents)

    def __call__(self, sample: Sample) -> None:
        self._incidents = sample.incidents
        if self._terminal:
            self._draw(sample)
        else:
            self._print_changes(sample)

    def _print_changes(self, sample: Sample) -> None:
        if self._shown and sample.moving:
            return
        changing = [_verdict_line(sample.status).text, *map(incident_line, sample.incidents)]
        if self._shown:
            new = [text for text in changing if text not in self._shown]
        else:
            new = [line.text for line in screen_lines(sample, _UNLIMITED_HEIGHT)]
        self._send("".join(f"{text}\n" for text in new))
        self._shown = changing

    def _draw(self, sample: Sample) -> None:
        size = shutil.get_terminal_size()
        height = size.lines - 1
        rows = [
            self._style.paint(_cut(line.text, size.columns - 1), **line.styles) for line in screen_lines(sample, height)
        ]
        rows += [""] * (height - len(rows))
        rows.append(f"{time.strftime('%H:%M:%S')}  Ctrl-C ends")
        # Only rows that have changed are sent, which matters on slow connections.
        resized = size != self._size
        updates = [
            _GO_TO_ROW.format(index + 1) + text + _ERASE_REST_OF_ROW
            for index, text in enumerate(rows)
            if resized or text != self._shown[index]
        ]
        self._send("".join(updates))
        self._shown = rows
        self._size = size

    def _send(self, text: str) -> None:
        self._style.stream.write(text)
        self._style.stream.flush()
