"""Finds ACL users that differ between nodes. Their clients work only on some nodes, or only until a failover."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import ManualAction, RepairAction, RunCommand
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.users import AclRules, Users, disputed_names, typical_node


def differing_users(evidence: Evidence) -> Iterator[Finding]:
    disputed = disputed_names(evidence.users)
    if not disputed:
        return
    need: RepairAction
    if evidence.cluster:
        need = _users_of_most(evidence)
    else:
        compare = evidence.call("ACL LIST")
        need = ManualAction(f"compare them: {compare}; make them equal with `ACL SETUSER`{evidence.in_file}")
    lines = tuple(_difference(name, evidence.users) for name in disputed)
    words = f"the nodes do not have the same users: {listing(disputed, 10)}"
    yield Finding("", "users-differ", words, setting="ACL", evidence=lines, level="warning", needs=(need,))


def keeping_users(evidence: Evidence) -> tuple[RepairAction, ...]:
    """Return the actions that make a user's repair survive a restart, because an ACL file may have the same fault."""
    if evidence.cluster and evidence.keeps_users and evidence.users and not evidence.watcher:
        return (_users_of_most(evidence),)
    return ()


def _users_of_most(evidence: Evidence) -> RunCommand:
    node = typical_node(evidence.users)
    return RunCommand(f"give all nodes the users of {node} for good", "set", ("--keep-users", "--node", node))


def with_same_user(evidence: Evidence, node: str, user: str) -> tuple[str, ...]:
    """Return this node and all others on which a user has the same rules. A failover exposes the same fault there."""
    if node not in evidence.users:
        return (node,)
    rules = evidence.users[node].get(user)
    return tuple(name for name, users in evidence.users.items() if users.get(user) == rules)


def _difference(name: str, by_node: Mapping[str, Users]) -> str:
    """Describe on which nodes a user is missing, or else on which its rules differ from the majority's."""
    groups: dict[AclRules | None, list[str]] = {}
    for node, users in by_node.items():
        groups.setdefault(users.get(name), []).append(node)
    if None in groups:
        return f"{name} is missing on {listing(groups[None], 3)}"
    usual = max(groups.values(), key=len)
    others = [node for node in by_node if node not in usual]
    return f"{name} has other passwords or permissions on {listing(others, 3)} than on {listing(usual, 3)}"
