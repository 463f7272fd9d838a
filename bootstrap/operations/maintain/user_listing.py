"""Lists the users of a managed cluster, without their secrets."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from typing import Any

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.operations.nodes.unsaved_users import NodeUsers, classify_change, compare_users, saved_users
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.users import ROLE_PREFIX, AclRules, inconsistent_users


@dataclass(frozen=True, slots=True)
class User:
    """An ACL user of a cluster.

    Args:
        name: the username.
        enabled: whether the user may authenticate.
        passwords: the number of passwords. None if the user needs no password.
        permissions: the ACL rules for keys, channels and commands.
        by_hand: node name -> ``added``, ``changed`` or ``deleted``. Such a manual change is lost when the node stops.
        differs: whether the user differs between running nodes.
    """

    name: str
    enabled: bool
    passwords: int | None
    permissions: str
    by_hand: Mapping[str, str] = field(default_factory=dict)
    differs: bool = False

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return asdict(self)


async def list_users(cluster: ManagedDeployment, running: Clients) -> tuple[User, ...]:
    """Return the stored users and the users of running nodes. Manually changed users show their new rules."""
    by_node, _ = await run_per_node(running.names, lambda name: compare_users(cluster, name, running))
    rules: dict[str, AclRules] = {}
    for users in by_node.values():
        rules = {**users.saved, **rules}
    for users in by_node.values():
        rules |= {name: users.live[name] for name in users.changed if name in users.live}
    if not by_node:
        rules = await saved_users(cluster, min(cluster.record.with_files, default=cluster.nodes[0].name))
    return tuple(_build_user(name, rules[name], by_node) for name in sorted(rules) if not name.startswith(ROLE_PREFIX))


def _build_user(name: str, rules: AclRules, by_node: Mapping[str, NodeUsers]) -> User:
    return User(
        name=name,
        enabled=rules.enabled,
        passwords=rules.password_count if rules.needs_password else None,
        permissions=" ".join(rules.permissions),
        by_hand={node: classify_change(users, name) for node, users in by_node.items() if name in users.changed},
        differs=name in inconsistent_users({node: users.live for node, users in by_node.items()}),
    )
