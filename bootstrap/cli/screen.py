"""Draws the screen of `status --watch`."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import TYPE_CHECKING

from valkey_bootstrap.cli.style import Style, columns
from valkey_bootstrap.planning.slots import count
from valkey_bootstrap.planning.text import listing, plural

if TYPE_CHECKING:
    from valkey_bootstrap.operations.observe.status import NodeStatus
    from valkey_bootstrap.operations.observe.watch import Load, Sample
    from valkey_bootstrap.reconcile.rules.history import Incident

Line = tuple[str, dict[str, object]]
"""A text, and its style for `Style.paint`."""

_FEWEST_INCIDENTS = 3


def screen_lines(sample: Sample, height: int) -> list[Line]:
    """Return at most `height` lines. If the nodes do not fit, shards with a problem come first."""
    status = sample.status
    if status.unserved:
        verdict, color = status.unserved, "red"
    elif status.healthy:
        verdict, color = "healthy", "green"
    else:
        verdict, color = "serves all slots, but is not healthy", "yellow"
    total = _short(
        sum(sample.loads[n.name].commands_per_second for n in status.nodes if n.slots and n.name in sample.loads)
    )
    facts = f"{plural(len(status.nodes), 'node')}, {listing(sorted(sample.versions)) or 'none answers'}"
    head: list[Line] = [
        (f'Cluster "{status.name}": {verdict}', {"fg": color, "bold": True}),
        (f"{facts}, {total} commands/s on primaries", {}),
    ]
    notes: list[Line] = [(f"warning: {gap}", {"fg": "yellow"}) for gap in status.gaps[:2]]
    moves = [f"{plural(slots, 'slot')} from {source} to {target}" for (source, target), slots in sample.moving.items()]
    notes += [(f"moving: {listing(moves, 2)}", {"fg": "cyan"})] if moves else []
    room = height - len(head) - len(notes) - 3 - _FEWEST_INCIDENTS
    shards = _shards(status.nodes)
    if len(status.nodes) > room:
        shards.sort(key=lambda shard: all(node.health == "ok" for node in shard))
    nodes = [node for shard in shards for node in shard]
    shown = nodes if len(nodes) <= room else nodes[: max(0, room - 1)]
    headings = ("NODE", "ROLE", "SLOTS", "CMD/S", "MEMORY", "KEYS", "LAG", "HEALTH")
    heading, *rows = columns([headings, *(_row(node, sample.loads.get(node.name)) for node in shown)], headed=False)
    table: list[Line] = [(heading, {"bold": True})]
    table += [(row, {} if node.health == "ok" else {"fg": "red"}) for node, row in zip(shown, rows, strict=True)]
    table += [(f"and {len(nodes) - len(shown)} more", {})] if shown != nodes else []
    lines = [*head, ("", {}), *table, *notes, ("", {})]
    recent = sample.incidents[-max(1, height - len(lines)) :]
    return [*lines, *((incident_line(incident), {}) for incident in recent)][:height]


def _shards(nodes: Sequence[NodeStatus]) -> list[list[NodeStatus]]:
    """Return each primary with its replicas, in the order of their slots. So a shard stays in place at a failover."""
    leaders = {node.name: node for node in nodes if node.primary is None}
    shards = {name: [node] for name, node in sorted(leaders.items(), key=lambda pair: pair[1].slots or ((1 << 14, 0),))}
    for node in nodes:
        if node.primary is not None:
            shards.setdefault(node.primary, []).append(node)
    return list(shards.values())


def _row(node: NodeStatus, load: Load | None) -> tuple[str, ...]:
    figures = ("", "", "", "")
    if load is not None:
        memory = _bytes(load.memory) + (f"/{_bytes(load.limit)}" if load.limit else "")
        figures = (
            _short(load.commands_per_second),
            memory,
            _short(load.keys),
            "" if load.lag is None else _bytes(load.lag),
        )
    name, slots = f"  {node.name}" if node.primary else node.name, str(count(node.slots) or "")
    # Fixed widths keep the columns still while the figures change.
    sized = (text.ljust(width) for text, width in zip(figures, (5, 9, 5, 5), strict=True))
    return (name, node.role or "?", slots, *sized, node.health)


def _short(number: float, base: int = 1000, units: Sequence[str] = ("", "k", "M", "G", "T")) -> str:
    power = next(power for power in range(len(units)) if number < 999.5 * base**power or power == len(units) - 1)
    scaled = number / base**power
    return f"{scaled:.{1 if power and scaled < 9.95 else 0}f}{units[power]}"


def _bytes(number: int) -> str:
    return _short(number, 1024, "BKMGT")


def _cut(text: str, width: int) -> str:
    return text if len(text) <= width else f"{text[: width - 3]}..."


def incident_line(incident: Incident) -> str:
    return f"{time.strftime('%H:%M:%S', time.localtime(incident.at))}  {incident.text}"


class Screen:
    """Shows samples: on a terminal as a screen, elsewhere as one table and then a line for each change."""

    def __init__(self, style: Style, *, terminal: bool) -> None:
        self._style, self._terminal = style, terminal
        self._shown: list[str] = []
        self._incidents: Sequence[Incident] = ()

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Use the terminal's second screen, without a cursor. Afterwards the incidents stay on the first one."""
        self._send("\x1b[?1049h\x1b[?25l" * self._terminal)
        try:
            yield
        finally:
            if self._terminal:
                self._send("\x1b[?25h\x1b[?1049l" + "".join(f"{incident_line(one)}\n" for one in self._incidents))

    def __call__(self, sample: Sample) -> None:
        self._incidents = sample.incidents
        if not self._terminal:
            if self._shown and sample.moving:
                return
            lines = [text for text, _ in screen_lines(sample, 10_000)]
            changing = [lines[0], *map(incident_line, sample.incidents)]
            self._send("".join(f"{text}\n" for text in (changing if self._shown else lines) if text not in self._shown))
            self._shown = changing
            return
        width, height = shutil.get_terminal_size()
        lines = [
            self._style.paint(_cut(text, width - 1), **styles) for text, styles in screen_lines(sample, height - 1)
        ]
        lines += [""] * (height - 1 - len(lines)) + [f"{time.strftime('%H:%M:%S')}  Ctrl-C ends", f"{width} {height}"]
        # Only lines that have changed are sent, which matters on slow connections. The last one stands for the size.
        before = self._shown if self._shown[-1:] == lines[-1:] else [None] * len(lines)
        self._send("".join(f"\x1b[{at + 1}H{text}\x1b[K" for at, text in enumerate(lines[:-1]) if text != before[at]))
        self._shown = lines

    def _send(self, text: str) -> None:
        self._style.stream.write(text)
        self._style.stream.flush()
