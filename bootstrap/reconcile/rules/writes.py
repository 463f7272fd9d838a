"""Tests whether primaries take writes, by a write that changes nothing, and judges what they reply."""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.planning.slots import covering_key
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

PROBE_KEY = "valkey-bootstrap:probe"

NO_ANSWER = "no answer in time"
"""Stands for the reply of a server that answers other commands, but delays writes, as after `CLIENT PAUSE`."""

_NO_REFUSAL = (
    # The slot has moved since the last poll.
    "MOVED",
    "ASK",
    # The cluster was down for a moment. `agree` judges that by `cluster_state`.
    "CLUSTERDOWN",
    # A key of this name exists. Servers check its type only after everything for which they refuse writes.
    "WRONGTYPE",
    # The command was renamed, which says nothing about other writes.
    "unknown command",
)


def write_probes(views: Views) -> dict[str, Command]:
    """Return a write that changes nothing for every primary that owns slots.

    Appending nothing to a missing key creates no key, and counts as no change (`setrangeCommand` in t_string.c). Before
    that, the server refuses it for the same reasons as any other write (`processCommand` in server.c).
    """
    return {
        name: ("SETRANGE", covering_key(*view.slots[0], PROBE_KEY), "0", "")
        for name, view in responding_servers(views).items()
        if view.role == "primary" and view.slots
    }


def refusals(errors: Mapping[str, str]) -> dict[str, str]:
    """Return those replies to the probes that mean that a primary refuses the writes of clients, by node."""
    return {name: text for name, text in errors.items() if not text.startswith(_NO_REFUSAL)}


def only_reads(refusals: Mapping[str, str], views: Views, user: str) -> bool:
    """Return whether this user may not write to any primary. Such a user only watches, and that is no fault.

    If only some primaries refuse the user's writes, their ACLs differ by mistake. `user` is "" for the one with which
    clients log in.
    """
    probed = write_probes(views)
    return bool(user and probed) and all(refusals.get(name, "").startswith("NOPERM") for name in probed)
