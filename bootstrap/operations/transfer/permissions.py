"""Reports all permissions that a user lacks for a transfer together, rather than one per attempt."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import RawCommand, Reply, ServerError
from valkey_bootstrap.reconcile.readiness import READINESS_KEY

# These commands change nothing. A server checks the permissions before it looks at the slot or at a value.
CLUSTER_INSPECT_COMMANDS: Sequence[RawCommand] = (("INFO", "server"), ("CLUSTER", "NODES"), ("CLUSTER", "SLOTS"))
SCAN_COMMANDS: Sequence[RawCommand] = (("SCAN", "0", "COUNT", "1"), ("DUMP", READINESS_KEY), ("PTTL", READINESS_KEY))
RESTORE_COMMANDS: Sequence[RawCommand] = (
    ("SELECT", "0"),
    ("RESTORE", READINESS_KEY, "0", "no value"),
    ("TYPE", READINESS_KEY),
    ("PEXPIRETIME", READINESS_KEY),
)
FUNCTION_LOAD_COMMANDS: Sequence[RawCommand] = (("FUNCTION", "LOAD", "no library"),)

_FORBIDDEN = re.compile(r"NOPERM .*permissions to run the '([^']+)' command")


def parse_missing_rules(replies: Iterable[Reply]) -> list[str]:
    """Return the ACL rules, such as ``+restore``, for the commands that were forbidden."""
    matches = (_FORBIDDEN.match(reply.text) for reply in replies if isinstance(reply, ServerError))
    return list(dict.fromkeys(f"+{match[1]}" for match in matches if match))


async def missing_permissions(node: str, clients: Clients, commands: Sequence[RawCommand]) -> list[str]:
    return parse_missing_rules(await clients.run_raw(node, *commands))


def permission_error(node: str, rules: Sequence[str], hint_suffix: str = "") -> NodeFailed:
    """Return the error for a user who lacks these ACL rules. `hint_suffix` is appended to the hint."""
    missing = " ".join(rules)
    return NodeFailed(
        f"the user lacks these permissions on {node}: {missing}; nothing was loaded",
        code="refused",
        hint=f"grant them with `ACL SETUSER NAME {missing}`, or authenticate as another user{hint_suffix}",
    )
