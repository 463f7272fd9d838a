"""Finds manual changes to ACL users, which running servers would lose when they stop."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import dataclass, replace

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.security.acl_file import file_with, users_at_start
from valkey_bootstrap.operations.security.protection import configured_users
from valkey_bootstrap.planning.configuration import ACL_FILE
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.placeholder_primary import hides_state
from valkey_bootstrap.reconcile.rules.users import AclRules, Users, differing_names
from valkey_bootstrap.reconcile.users import try_rules, users_of

LOST_USERS_FILE = "lost-users.acl"
"""The secret file that backs up the users as they were before the most recent loss of changes."""


@dataclass(frozen=True, slots=True)
class NodeUsers:
    """The ACL users of a server.

    Args:
        live: the users that it has now.
        saved: the users that it would start with, as the server would list them.
        written: the same users, as written in its files.
        ignored: the users whose changes do not count.
    """

    present: Users
    saved: Users
    written: Users
    harmless: frozenset[str] = frozenset()

    @property
    def changed(self) -> list[str]:
        return [name for name in differing_names(self.present, self.saved) if name not in self.harmless]

    @property
    def to_store(self) -> dict[str, AclRules]:
        """The live users, with unchanged permissions in their originally written form.

        Redis 7.0 expands ``-@dangerous`` to the commands that it knows. After an upgrade, that would allow new ones.
        """
        users = dict(self.present)
        for name, rules in self.present.items():
            if name in self.saved and rules.permissions == self.saved[name].permissions:
                users[name] = rules.with_permissions_of(self.written[name])
        return users


async def saved_users(cluster: ManagedDeployment, node: str) -> dict[str, AclRules]:
    """Return the users that a node starts with, as they are written in its files."""
    content = await cluster.runtime.read(cluster.name, node, ACL_FILE)
    if content:
        return users_at_start(content)
    return await configured_users(cluster)


async def compare_users(cluster: ManagedDeployment, node: str, clients: Clients) -> NodeUsers:
    """Return a running node's live and saved users. Raises `NodeFailed` if it does not report them."""
    present = await users_of(node, clients)
    written = await saved_users(cluster, node)
    spelled_otherwise = {name: rules for name, rules in written.items() if rules != present.get(name)}
    trial = await try_rules(node, clients, spelled_otherwise)
    saved = written | trial.users
    own = cluster.spec.user or DEFAULT_USER
    if own in present and own in saved and hides_state(present[own]):
        # A killed creation or reset has left this rule.
        present[own] = saved[own]
    return NodeUsers(present, saved, written)


async def compare_all(cluster: ManagedDeployment, clients: Clients) -> dict[str, NodeUsers]:
    """Run `compare_users` on each node. Nodes that do not respond or refuse the query are omitted."""
    found, _ = await run_per_node(clients.names, lambda name: compare_users(cluster, name, clients))
    return {name: found[name] for name in clients.names if name in found}


async def warn_of_lost_users(
    cluster: ManagedDeployment, stopping: Clients, reporter: Reporter, *, dry_run: bool = False
) -> None:
    """Warn about the user changes that servers lose when they stop. A dry run does not back them up."""
    losing = {name: users for name, users in (await compare_all(cluster, stopping)).items() if users.changed}
    if not losing:
        return
    advice = f"to keep such changes, first run `valkey-bootstrap set {cluster.name} --keep-users`"
    if dry_run:
        reporter.warn(f"{_loss_text(losing)}; {advice}")
    else:
        await _warn(cluster, losing, advice, reporter)


def _loss_text(losing: Mapping[str, NodeUsers]) -> str:
    return f"changes of users on {listing(list(losing), 3)} will be lost: {describe_changes(losing)}"


async def warn_of_replaced_users(
    cluster: ManagedDeployment, compared: Mapping[str, NodeUsers], new: Users, reporter: Reporter
) -> None:
    """Warn about the user changes that the `new` users overwrite."""
    losing = {}
    for node, users in compared.items():
        kept = {name for name in users.changed if users.present.get(name) == new.get(name)}
        if set(users.changed) - kept:
            losing[node] = replace(users, harmless=frozenset(kept))
    if losing:
        await _warn(cluster, losing, "the ACL file replaces them", reporter)


async def _warn(cluster: ManagedDeployment, losing: Mapping[str, NodeUsers], advice: str, reporter: Reporter) -> None:
    """Back up the changes to a file, and warn. By the time the warning is read, the servers have lost them."""
    lost = b"# The users before some changes were lost\n" + file_with(_with_all_changes(cluster, losing))
    try:
        await cluster.runtime.store_secrets(cluster.name, {LOST_USERS_FILE: lost})
        restoring = await restoring_advice(cluster)
    except RuntimeUnavailable as error:
        # A full disk must not keep servers from stopping.
        restoring = f"they cannot be brought back: {error.message}"
    reporter.warn(f"{_loss_text(losing)}; {advice}; {restoring}")


def _with_all_changes(cluster: ManagedDeployment, by_node: Mapping[str, NodeUsers]) -> Users:
    """Merge the user changes of all nodes. If several nodes have changed the same user, the last one wins."""
    merged = next(iter(by_node.values())).to_store
    # Omit the cluster's own user, so that the file remains valid after a password change.
    merged.pop(cluster.spec.user or DEFAULT_USER, None)
    for users in by_node.values():
        for name in users.changed:
            if name in users.present:
                merged[name] = users.to_store[name]
            else:
                merged.pop(name, None)
    return merged


async def restoring_advice(cluster: ManagedDeployment) -> str:
    """Return a hint on how to restore the most recently lost users, or "" if none were lost."""
    stored = await cluster.runtime.stored_secrets(cluster.name)
    if not stored.files.get(LOST_USERS_FILE):
        return ""
    file = shlex.quote(stored.path(LOST_USERS_FILE) or LOST_USERS_FILE)
    return f"to get them back: `valkey-bootstrap set {cluster.name} --acl-file {file}`"


def kind_of_change(users: NodeUsers, name: str) -> str:
    if name not in users.saved:
        return "added"
    if name not in users.present:
        return "deleted"
    return "changed"


def describe_changes(by_node: Mapping[str, NodeUsers]) -> str:
    """Return a summary such as ``billing was added by hand, intern was deleted by hand``."""
    kinds = {name: kind_of_change(users, name) for users in by_node.values() for name in users.changed}
    return listing([f"{name} was {kind} by hand" for name, kind in sorted(kinds.items())], most=10)
