"""Decides how often nodes ping each other while a cluster forms, and which nodes should ping all others now.

Other nodes learn a node's slots and role only from messages of that node itself: gossip carries neither. But messages
cost time, since the number of pings in a round is the square of the number of nodes. So there are two paces:

- Brisk, for up to `BRISK_UP_TO` nodes: every node pings every other one ten times a second, so that no node waits for
  news.
- Calm, for more nodes, or if the machine does not keep up: these pings would take more time than they save. The nodes
  connect to each other first. After that, only nodes that lack information, or about which others lack information, are
  told to ping (`speakers`).

At the calm pace, the regular pings are not enough. A node that learns from gossip that another one is alive delays its
own ping to that node (`clusterProcessGossipSection`). So some pairs of nodes would exchange no message for a long time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

BRISK_UP_TO = 48
"""Measured on two cores: 48 nodes still form within a second, and 100 flag each other as failing."""

BRISK_IN_CONTAINERS_UP_TO = 24
"""Packets pass a bridge and address translation there. Measured: 36 nodes already flag each other as failing."""

SLOW_SECONDS = 0.25
"""A round trip that takes longer means that the machine does not keep up."""

STRAGGLERS = 0.1
"""The share of nodes that may still be connecting when others are told to ping."""

SPEAKERS_AT_ONCE = 8
"""Measured with 100 nodes: the pings of this many keep one core busy."""

SPEAKING_ROUNDS = 25
"""Clusters of over 200 nodes get more speakers instead of more rounds. They run on many cores."""


class GossipTiming(NamedTuple):
    """The ping interval and the node timeout of a cluster that forms, in milliseconds.

    A node that is silent for the timeout is flagged as failing. A primary that had no majority also waits for this time
    before it reports ok, at least 0.5 and at most 5 seconds (`clusterUpdateState`).
    """

    ping: int
    timeout: int


BRISK = GossipTiming(100, 500)
CALM = GossipTiming(4000, 15000)

TIMEOUTS = (500, 1000, 2000, 4000, 5000, 8000, 15000)
"""Every node timeout that this tool sets while a cluster forms, in milliseconds."""

MOVING_TIMEOUT = 60000
"""The node timeout in milliseconds while keys move one by one: a server that sends a large value does not answer."""

_SET: Mapping[str, frozenset[str]] = {
    # Every value that this tool sets for a while. What an interrupted command left is recognised by them.
    "cluster-node-timeout": frozenset(map(str, (*TIMEOUTS, MOVING_TIMEOUT))),
    "cluster-ping-interval": frozenset({str(BRISK.ping), str(CALM.ping)}),
    "repl-diskless-sync-delay": frozenset({"0"}),
    "repl-diskless-load": frozenset({"on-empty-db"}),
}


def left_open(values: Mapping[str, str], originals: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that an interrupted formation left on a node, with their original values.

    A value that no formation sets is left out: the user has changed it since.
    """
    return {
        key: originals[key]
        for key, value in values.items()
        if key in originals and value != originals[key] and value in _SET.get(key, ())
    }


def left_by_command(values: Mapping[str, str], originals: Mapping[str, str]) -> dict[str, str]:
    """Like `left_open`, but empty if the ping interval is not one of `_SET`: then a user may have chosen the values.

    Every command that sets temporary values also sets the ping interval. Redis 7.0 has no such setting.
    """
    ping = values.get("cluster-ping-interval")
    if ping is not None and ping not in _SET["cluster-ping-interval"]:
        return {}
    return left_open(values, originals)


def pace_for(nodes: int, *, pings: bool = True, containers: bool = False) -> GossipTiming:
    """Return the pace at which a formation begins.

    Servers without `pings` lack `cluster-ping-interval`, as Redis 7.0 does. They ping after half the node timeout, so
    that the timeout decides both.
    """
    brisk_up_to = BRISK_IN_CONTAINERS_UP_TO if containers or not pings else BRISK_UP_TO
    if nodes > brisk_up_to:
        return CALM
    shortest_timeout_up_to = BRISK_UP_TO / 2 if pings else BRISK_UP_TO / 4
    if nodes > shortest_timeout_up_to:
        # With more nodes some answer late at times. The longer timeout keeps them from being flagged as failing.
        return GossipTiming(BRISK.ping, 2 * BRISK.timeout)
    return BRISK


def strained(agreement: HealthReport, round_trip: float) -> bool:
    """Return whether the machine does not keep up: nodes answer slowly, or suspect others of having failed."""
    return round_trip > SLOW_SECONDS or _has_suspicions(agreement)


def _has_suspicions(agreement: HealthReport) -> bool:
    """Return whether a node suspects another one by itself (``fail?``), which no majority has confirmed."""
    return any(doubt.peer and "fail?" in doubt.peer.flags for doubt in agreement.of("flag"))


def speakers(views: Views, agreement: HealthReport) -> tuple[str, ...]:
    """Return the nodes that should ping all others now, in a calm cluster.

    - Nodes whose role, slots, address or replication offset another node does not know yet.
    - Nodes that do not know all others, or flag one as failing. The answer to their ping takes the flag away.

    The result is empty while a node does not answer, or while many are still connecting to each other. Without a
    connection no ping can be sent, and connecting keeps the machine busy enough.
    """
    nodes = responding_servers(views)
    linking = {doubt.node for doubt in agreement.of("link")}
    if agreement.of("silent", "mode", "identity") or len(linking) > len(nodes) * STRAGGLERS:
        return ()
    named = {doubt.about for doubt in agreement.of("belief", "address")}
    named |= {doubt.node for doubt in agreement.of("unknown", "flag")}
    # A replica has no replication offset to report before the link to its primary is up.
    named |= {doubt.about for doubt in agreement.of("hidden") if nodes[doubt.about].link == "up"}
    # Replicas whose offset is still 0 come last: their primaries have just been told to raise it (`AdvanceOffset`).
    in_order = sorted(nodes, key=lambda name: nodes[name].link == "up" and nodes[name].offset == 0)
    return tuple(name for name in in_order if name in named)


def speakers_at_once(nodes: int) -> int:
    """Return how many of the `speakers` may have the low ping interval concurrently.

    A node keeps pinging until it gets its interval back. If too many do, they delay that command for each other.
    """
    return max(SPEAKERS_AT_ONCE, nodes // SPEAKING_ROUNDS)


def ready_to_settle(views: Views, agreement: HealthReport) -> tuple[str, ...]:
    """Return the nodes that only wait for a delay that their node timeout sets. A lower timeout makes it shorter.

    There are two of these delays: primaries wait before they report ok, and a node that has flagged a primary with
    slots as failed keeps the flag for twice its timeout, even if that primary answers again
    (`clearNodeFailureIfNeeded`).
    """
    if agreement.of("silent", "mode", "identity", "link", "unknown", "coverage") or _has_suspicions(agreement):
        return ()
    flagging = {doubt.node for doubt in agreement.of("flag")}
    if flagging:
        return tuple(name for name in responding_servers(views) if name in flagging)
    if agreement.of("belief"):
        return ()
    lacking = {doubt.node for doubt in agreement.of("state")}
    return tuple(
        name for name, view in responding_servers(views).items() if name in lacking and view.myself.role == "primary"
    )
