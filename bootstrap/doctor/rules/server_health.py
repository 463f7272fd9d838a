"""Checks replication, persistence and server versions."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import partial

from valkey_bootstrap.doctor.evidence import Evidence, Finding, Level, NodeDetails
from valkey_bootstrap.doctor.repair_actions import (
    Configure,
)
from valkey_bootstrap.doctor.rules.error_replies import REPAIR_DISK, REPAIR_SNAPSHOTS
from valkey_bootstrap.doctor.rules.full_sync import LINES_PER_ATTEMPT, USUAL_TIMEOUT
from valkey_bootstrap.doctor.rules.users import keeping_users, with_same_user
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.views import responding_servers

_FORBIDDEN = re.compile(r"NOPERM (?:User (?P<user>\S+) has no permissions|.*)")
"""A primary's reply to a replica whose user lacks permission to replicate."""

NEEDLESS_LOGIN = "without any password configured"
"""The reply of a server without a password to AUTH without a username."""


def early_timeouts(evidence: Evidence) -> Iterator[Finding]:
    """Find replicas that time out before their primary's next ping whenever there are no writes."""
    key = "repl-timeout"
    nodes = responding_servers(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    for name, view in nodes.items():
        primary = names.get(view.primary or "", "")
        timeout = int(evidence.setting(name, key) or 0)
        period = int(evidence.setting(primary, "repl-ping-replica-period") or 0)
        if 0 < timeout < period:
            words = f"drops its link after {timeout} s without writes, but {primary} pings it only every {period} s"
            need = Configure("allow more time", key, str(max(USUAL_TIMEOUT, 2 * period)), evidence.alike(name, key))
            yield Finding(name, "replication-timeout", words, setting=key, level="warning", needs=(need,))


def refused_login(evidence: Evidence, replica: str, primary: str, lines: tuple[str, ...]) -> Finding | None:
    """Check whether a primary rejects its replica, using the replica's log and the replies of both.

    `primary` is "" if it is unresponsive. The first matching case wins.
    """
    logged = "".join(lines)
    wrong = evidence.wrong_logins.get(replica)

    # Case 1: the replica's user may not replicate.
    user = evidence.barred.get(replica) or _forbidden_user(logged)
    if primary and user:
        words = f"does not allow the user {user} to replicate, and {replica} logs in as that one"
        allow = evidence.change(
            f"ACL SETUSER {user} +psync +replconf +ping", nodes=with_same_user(evidence, primary, user)
        )
        needs = keeping_users(evidence)
        return Finding(primary, "replica-forbidden", words, f"allow it: {allow}", "ACL", lines, needs=needs)

    # Case 2: the primary does not have this user.
    if wrong == "no-user":
        user = evidence.details.get(replica, NodeDetails()).settings.get("masteruser", "USER")
        words = f"has no user {user} who may log in, but {replica} logs in as that one"
        nodes = with_same_user(evidence, primary, user)
        add = evidence.change(f"ACL SETUSER {user} on +psync +replconf +ping", nodes=nodes, last="'>'<PASSWORD>")
        repair = f"add it, with the `masterauth` of {replica} for <PASSWORD>: {add}"
        return Finding(primary, "replica-forbidden", words, repair, "ACL", lines)

    # Case 3: the replica has a password, but the primary needs none.
    its_primary = f"its primary {primary}".rstrip()
    if wrong == "needless" or NEEDLESS_LOGIN in logged:
        words = f"has a password for {its_primary}, which needs none"
        remove = evidence.change("CONFIG SET masterauth", "", nodes=_with_same_login(evidence, replica))
        return Finding(replica, "replica-login", words, f"remove it: {remove}", "masterauth", lines)

    # Case 4: the password is wrong or missing.
    if wrong == "refused" or "AUTH" in logged:
        repair = _give_password(evidence, replica, primary)
        return Finding(replica, "replica-login", f"cannot log in to {its_primary}", repair, "masterauth", lines)
    return None


def _with_same_login(evidence: Evidence, replica: str) -> tuple[str, ...]:
    """Return the nodes that authenticate to a primary as the same user as this replica, now or after a failover."""
    user = evidence.setting(replica, "masteruser")
    others = (name for name in evidence.details if evidence.setting(name, "masteruser") == user)
    return tuple(dict.fromkeys((replica, *others)))


def _give_password(evidence: Evidence, replica: str, primary: str) -> str:
    """Describe how to set the replicas' password. It is known if they authenticate as the same user as the doctor."""
    login = evidence.credentials
    change = partial(evidence.change, "CONFIG SET masterauth", nodes=_with_same_login(evidence, replica))
    if login.password is not None and evidence.user == (evidence.setting(replica, "masteruser") or DEFAULT_USER):
        return f"give it the password of the cluster: {change(last=login.password_in_shell)}"
    return f"give it the password of {primary or 'its primary'} for <PASSWORD>: {change(last='<PASSWORD>')}"


def _forbidden_user(logged: str) -> str:
    """Return the user that a replica's log shows was denied replication, or "" if there is none."""
    forbidden = _FORBIDDEN.search(logged)
    if forbidden is None:
        return ""
    return forbidden["user"] or DEFAULT_USER


def why_no_link(evidence: Evidence, node: str) -> tuple[str, ...]:
    """Return the line of a replica's log that best explains why its replication link is down."""
    lines = _logged(evidence, node, "MASTER", "PRIMARY", "SYNC", "NOPERM")[-LINES_PER_ATTEMPT:]
    refused = tuple(line for line in lines if "NOPERM" in line or "AUTH" in line)
    return (refused or lines)[-1:]


def _logged(evidence: Evidence, node: str, *marks: str) -> tuple[str, ...]:
    """Return the lines of a node's log that contain any of these substrings."""
    lines = evidence.log(node).splitlines()
    return tuple(line.strip() for line in lines if any(mark in line for mark in marks))


def saving(evidence: Evidence) -> Iterator[Finding]:
    """Find servers that cannot write to disk. `check_refused_writes` reports those that refuse writes as a result."""
    files = {"aof_last_write_status": "its append-only file", "rdb_last_bgsave_status": "a snapshot"}
    for name, details in evidence.details.items():
        failing = {status: what for status, what in files.items() if details.info.get(status, "ok") != "ok"}
        if failing and not evidence.refusals.get(name, "").startswith("MISCONF"):
            words = f"cannot write {listing(list(failing.values()))} to its disk"
            repair = REPAIR_SNAPSHOTS if "rdb_last_bgsave_status" in failing else REPAIR_DISK
            lines = _logged(evidence, name, "fork: ", "No space left", "Read-only", "Permission denied", "rror")
            yield Finding(name, "cannot-save", words, repair, "dir", lines[-1:], "warning")


def versions(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes with different versions, and replicas that are older than their primary."""
    nodes = responding_servers(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    kinds: dict[str, list[str]] = {}
    for name, view in nodes.items():
        major, minor = view.version[:2]
        kinds.setdefault(f"{view.flavor} {major}.{minor}", []).append(name)
        leader = nodes.get(names.get(view.primary or "", ""))
        if leader is not None and (major, minor) < leader.version[:2]:
            words = "runs an older version than its primary, and may not understand the data that it receives"
            repair = "upgrade replicas before their primaries"
            line = f"{view.server}, and {names[leader.id]} is {leader.server}"
            level: Level = "warning" if view.link == "up" else "error"
            yield Finding(name, "replica-older", words, repair, "version", (line,), level)
    if len(kinds) > 1:
        words = "; ".join(f"{kind}: {listing(members, 3)}" for kind, members in sorted(kinds.items()))
        repair = "use the same version on all nodes: the oldest one limits what the cluster can do"
        yield Finding("", "mixed-versions", f"nodes have different versions: {words}", repair, level="warning")
