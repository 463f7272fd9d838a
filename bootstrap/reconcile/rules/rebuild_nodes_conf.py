"""Rebuilds a server's `nodes.conf` from that of another node, which knows its id, its role and its slots.

Without this file a server would come back under a new id, and lose the keys of the slots that its old id owns.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_NODE_LINE = re.compile(
    r"(?P<id>[0-9a-f]{40}) (?P<address>\S*:\d+@(?P<bus_port>\d+)\S*) (?P<flags>[a-z?,]+) (?P<primary>-|[0-9a-f]{40}) "
    r"\d+ \d+ (?P<epoch>\d+) (?:dis)?connected(?P<slots>(?: \d+(?:-\d+)?)*)(?: \[\S+\])*"
)
_VARIABLES_LINE = re.compile(r"vars currentEpoch (?P<epoch>\d+)(?: \w+ \w+)*")

_ROLES = ("master", "slave")


def is_valid_nodes_conf(nodes_file: bytes) -> bool:
    """Return whether a `nodes.conf` has the server's own line, and nothing that a server would not write."""
    lines = _split_lines(nodes_file)
    nodes = _match_nodes(lines)
    variables = [line for line in lines if line.startswith("vars ")]
    return len(nodes) + len(variables) == len(lines) and any("myself" in node["flags"] for node in nodes)


def rebuild_nodes_conf(bus_port: int, others: Iterable[bytes]) -> bytes:
    """Return the file of the node with this bus port, from the latest of the `others` that knows it, if any."""
    for peer_file in sorted(filter(is_valid_nodes_conf, others), key=_current_epoch, reverse=True):
        nodes = _match_nodes(_split_lines(peer_file))
        at_port = [node for node in nodes if int(node["bus_port"]) == bus_port and "myself" not in node["flags"]]
        if len(at_port) != 1:
            continue
        lines = [_format_line(node, own=node is at_port[0]) for node in nodes]
        # Its last vote is unknown. Assuming the current epoch ensures that it never votes twice in one epoch.
        epoch = _current_epoch(peer_file)
        lines.append(f"vars currentEpoch {epoch} lastVoteEpoch {epoch}\n")
        return "".join(lines).encode()
    return b""


def _split_lines(nodes_file: bytes) -> list[str]:
    return [line for line in nodes_file.decode(errors="replace").splitlines() if line]


def _match_nodes(lines: Iterable[str]) -> list[re.Match[str]]:
    return [match for match in map(_NODE_LINE.fullmatch, lines) if match]


def _current_epoch(nodes_file: bytes) -> int:
    matches = map(_VARIABLES_LINE.fullmatch, _split_lines(nodes_file))
    return max((int(match["epoch"]) for match in matches if match), default=0)


def _format_line(node: re.Match[str], *, own: bool) -> str:
    """Format a node's line without the other server's local state: failure flags, ping times and open slots."""
    flags = [flag for flag in node["flags"].split(",") if flag in (*_ROLES, "noaddr")]
    if own:
        flags.insert(0, "myself")
    fields = (node["id"], node["address"], ",".join(flags) or "noflags", node["primary"], "0", "0", node["epoch"])
    return f"{' '.join(fields)} connected{node['slots']}\n"
