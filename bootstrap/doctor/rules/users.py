"""Finds ACL users that differ between nodes. Their clients work only on some nodes, or only until a failover."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import ManualAction, RepairAction, RunCommand
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.users import (
    HOLDER_PREFIX,
    AclRules,
    Users,
    inconsistent_users,
    representative_node,
)
from valkey_bootstrap.text import listing


def check_user_consistency(evidence: Evidence) -> Iterator[Finding]:
    unfinished = [name for name, users in evidence.users.items() if HOLDER_PREFIX + DEFAULT_USER in users]
    if unfinished:
        message = f"a killed `start` left the user default with temporary rules on {listing(unfinished, 3)}"
        restore = RunCommand("restore its rules", "start", ())
        yield Finding("", "users-differ", message, setting="ACL", level="warning", needs=(restore,))
        return
    disputed = inconsistent_users(evidence.users)
    if not disputed:
        return
    action: RepairAction
    if evidence.cluster:
        action = _sync_users_action(evidence)
    else:
        compare = evidence.call_command("ACL LIST")
        action = ManualAction(f"compare them: {compare}; make them match with `ACL SETUSER`{evidence.config_file_hint}")
    lines = tuple(_describe_difference(name, evidence.users) for name in disputed)
    message = f"users differ between nodes: {listing(disputed, 10)}"
    yield Finding("", "users-differ", message, setting="ACL", evidence=lines, level="warning", needs=(action,))


def persist_users_actions(evidence: Evidence) -> tuple[RepairAction, ...]:
    """Return the actions that make a user's repair survive a restart, because an ACL file may have the same fault."""
    if evidence.cluster and evidence.may_persist_users and evidence.users and not evidence.monitor_user:
        return (_sync_users_action(evidence),)
    return ()


def _sync_users_action(evidence: Evidence) -> RunCommand:
    node = representative_node(evidence.users)
    return RunCommand(f"permanently apply the users on {node} to all nodes", "set", ("--keep-users", "--node", node))


def nodes_with_same_acl(evidence: Evidence, node: str, user: str) -> tuple[str, ...]:
    """Return this node and all others on which a user has the same rules. A failover exposes the same fault there."""
    if node not in evidence.users:
        return (node,)
    rules = evidence.users[node].get(user)
    return tuple(name for name, users in evidence.users.items() if users.get(user) == rules)


def _describe_difference(name: str, by_node: Mapping[str, Users]) -> str:
    """Describe on which nodes a user is missing, or else on which its rules differ from the majority's."""
    groups: dict[AclRules | None, list[str]] = {}
    for node, users in by_node.items():
        groups.setdefault(users.get(name), []).append(node)
    if None in groups:
        return f"{name} is missing on {listing(groups[None], 3)}"
    majority = max(groups.values(), key=len)
    others = [node for node in by_node if node not in majority]
    return f"{name} has different passwords or permissions on {listing(others, 3)} than on {listing(majority, 3)}"
