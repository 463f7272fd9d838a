"""Reports all permissions that a user lacks for a transfer together, rather than one per attempt."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.nodes import RawCommand, Reply, ServerError
from valkey_bootstrap.reconcile.readiness import PROOF_KEY

# These commands change nothing. A server checks the permissions before it looks at the slot or at a value.
TO_LOOK: Sequence[RawCommand] = (("INFO", "server"),)
TO_LOOK_AT_A_CLUSTER: Sequence[RawCommand] = (*TO_LOOK, ("CLUSTER", "NODES"), ("CLUSTER", "SLOTS"))
TO_SCAN: Sequence[RawCommand] = (("SCAN", "0", "COUNT", "1"), ("DUMP", PROOF_KEY), ("PTTL", PROOF_KEY))
TO_RESTORE: Sequence[RawCommand] = (
    ("SELECT", "0"),
    ("RESTORE", PROOF_KEY, "0", "no value"),
    ("TYPE", PROOF_KEY),
    ("PEXPIRETIME", PROOF_KEY),
)
TO_LOAD_FUNCTIONS: Sequence[RawCommand] = (("FUNCTION", "LOAD", "no library"),)

_FORBIDDEN = re.compile(r"NOPERM .*permissions to run the '([^']+)' command")


def lacking(replies: Iterable[Reply]) -> list[str]:
    """Return the ACL rules, such as ``+restore``, for the commands that were forbidden."""
    found = (_FORBIDDEN.match(reply.text) for reply in replies if isinstance(reply, ServerError))
    return list(dict.fromkeys(f"+{match[1]}" for match in found if match))


async def missing_permissions(node: str, clients: Clients, commands: Sequence[RawCommand]) -> list[str]:
    return lacking(await clients.run_raw(node, *commands))


def not_permitted(node: str, rules: Sequence[str], more: str = "") -> NodeFailed:
    """Return the error for a user who lacks these ACL rules. `hint_suffix` is appended to the hint."""
    words = " ".join(rules)
    return NodeFailed(
        f"the user lacks these permissions on {node}: {words}; nothing was loaded",
        code="refused",
        hint=f"give them to the user with `ACL SETUSER NAME {words}`, or log in as another one{more}",
    )
