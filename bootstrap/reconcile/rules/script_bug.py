"""Detects a bug of Valkey 9 in cluster mode, seen in 9.0.3, 9.1.0 and 9.1.2.

Once a script or function has run one command on keys in different slots, the node refuses every command of every later
script and function. Only a restart fixes it: `SCRIPT FLUSH`, `FUNCTION FLUSH` and `FLUSHALL` do not.
"""

from __future__ import annotations

from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import NodeView, View

SCRIPT_PROBE: Command = ("EVAL_RO", "return redis.call('ping')", "0")
"""It has no keys and is read-only, so it also runs on a replica, and while writes are paused or refused."""

SCRIPT_BUG = "refuses every command of a script since one used keys in different slots, which is a bug in Valkey 9"
"""What the bug does to a node."""

_CROSS_SLOT_ERRORS = ("don't hash to the same slot", "non local key")  # the wordings of 9.0 and 9.1


def may_have_script_bug(view: View) -> bool:
    """Return whether a node needs the `SCRIPT_PROBE`. No fixed version is known."""
    return isinstance(view, NodeView) and view.cluster_mode and view.flavor == "valkey" and view.version >= (9,)


def shows_script_bug(probe_reply: object) -> bool:
    """Return whether a reply to `SCRIPT_PROBE` shows the bug. Other errors, such as a missing permission, do not."""
    return any(error in str(probe_reply) for error in _CROSS_SLOT_ERRORS)
