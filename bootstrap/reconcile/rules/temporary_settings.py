"""Lists the settings that commands override, chooses those for a server's start, and recognises leftover ones.

A new start-up override is a case in `startup_settings`, with its setting in `DEFAULTS` and `_TEMPORARY_VALUES`. It also
sets the first of the `MARKERS`. It is then restored after the start, or by the next command if this one is killed.
"""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.planning.addressing import LOOPBACK
from valkey_bootstrap.reconcile.rules.ping_interval import (
    FAST_GOSSIP,
    MIGRATION_NODE_TIMEOUT,
    SLOW_GOSSIP,
    TIMEOUTS,
    GossipTiming,
)

NODE_TIMEOUT = "cluster-node-timeout"
PING_INTERVAL = "cluster-ping-interval"

DEFAULTS: Mapping[str, str] = {
    # The values of settings that a server's configuration does not mention. A ping interval of 0 means half the node
    # timeout.
    NODE_TIMEOUT: "15000",
    PING_INTERVAL: "0",
    "repl-diskless-sync-delay": "5",
    "repl-diskless-load": "disabled",
}

MARKERS: Mapping[str, str] = {PING_INTERVAL: str(SLOW_GOSSIP.ping), "repl-diskless-sync-delay": "0"}
"""The settings by which later commands recognise an override, with values that suit any cluster."""

_TEMPORARY_VALUES: Mapping[str, frozenset[str]] = {
    # Every temporary value that this tool sets. They identify the overrides that an interrupted command left behind.
    NODE_TIMEOUT: frozenset(map(str, (*TIMEOUTS, MIGRATION_NODE_TIMEOUT))),
    PING_INTERVAL: frozenset({str(FAST_GOSSIP.ping), str(SLOW_GOSSIP.ping)}),
    "repl-diskless-sync-delay": frozenset({"0"}),
    "repl-diskless-load": frozenset({"on-empty-db", "swapdb"}),
    "bind": frozenset({LOOPBACK}),
}


def startup_settings(timing: GossipTiming, *, closes_bus: bool, needs_full_sync: bool) -> dict[str, str]:
    """Return the overrides that a cluster node must have before `CONFIG SET` can reach it."""
    settings = {}
    if closes_bus:
        # The bus has no password, so it stays on loopback while `--bind` opens the data port. A server has one setting
        # for both ports, but `CONFIG SET bind` moves only the data port (`applyBind`, config.c).
        settings["bind"] = LOOPBACK
    if needs_full_sync:
        # It requests the sync at once, and saves a second; see `delays_disk_load`. It keeps its keys until it succeeds.
        settings |= {PING_INTERVAL: str(timing.ping), "repl-diskless-load": "swapdb"}
    return settings


def leftover_overrides(values: Mapping[str, str], originals: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that an interrupted formation left on a node, with their original values.

    A value that formation never sets is omitted: the user has changed it since.
    """
    return {
        key: originals[key]
        for key, value in values.items()
        if key in originals and value != originals[key] and value in _TEMPORARY_VALUES.get(key, ())
    }


def confirmed_leftovers(values: Mapping[str, str], originals: Mapping[str, str]) -> dict[str, str]:
    """Return `leftover_overrides`, without those that a user probably chose.

    Every override but that of `bind` also sets the first of the `MARKERS` that its server has.
    """
    leftovers = leftover_overrides(values, originals)
    marker = next((key for key in MARKERS if key in values), None)
    if marker is None or values[marker] in _TEMPORARY_VALUES[marker]:
        return leftovers
    return {key: value for key, value in leftovers.items() if key == "bind"}
