"""Builds the no-op writes that probe whether primaries accept writes, and evaluates the replies."""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.planning.slots import covering_key
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers

PROBE_KEY = "valkey-bootstrap:probe"

PROBE_TIMED_OUT = "no response in time"
"""The probe result for a server that responds to other commands but blocks writes, as after `CLIENT PAUSE`."""

_BENIGN_ERRORS = (
    # The slot has moved since the last poll.
    "MOVED",
    "ASK",
    # The cluster was briefly down. `check_converged` detects that from `cluster_state`.
    "CLUSTERDOWN",
    # A key with this name exists. Servers check its type only after all checks that can reject a write.
    "WRONGTYPE",
    # The command was renamed, which says nothing about other writes.
    "unknown command",
)


def write_probes(views: Views) -> dict[str, Command]:
    """Return a no-op write for every primary that owns slots.

    Writing an empty string to a missing key creates no key, and does not count as a change (`setrangeCommand` in
    t_string.c). The server still rejects it for the same reasons as any other write (`processCommand` in server.c).
    """
    return {
        name: ("SETRANGE", covering_key(*view.slots[0], PROBE_KEY), "0", "")
        for name, view in responding_servers(views).items()
        if view.role == "primary" and view.slots
    }


def filter_refusals(errors: Mapping[str, str]) -> dict[str, str]:
    """Return the probe errors that mean that a primary rejects client writes, by node."""
    return {name: message for name, message in errors.items() if not message.startswith(_BENIGN_ERRORS)}


def is_read_only_user(refusals: Mapping[str, str], views: Views, user: str) -> bool:
    """Return whether this user may not write to any primary. That indicates a monitoring user, not a problem.

    If only some primaries reject the user's writes, their ACLs differ by mistake. `user` is "" for the user that
    clients authenticate as.
    """
    probed = write_probes(views)
    return bool(user and probed) and all(refusals.get(name, "").startswith("NOPERM") for name in probed)
