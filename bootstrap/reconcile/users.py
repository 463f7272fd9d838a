"""Reads, validates and updates the ACL users of servers."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.users import (
    ROLE_PREFIX,
    AclRules,
    Users,
    acl_set_command,
    acl_sync_commands,
    entry_name,
    entry_words,
    parse_acl_list,
)

_TEMP_PREFIX = "valkey-bootstrap:trial:"
"""The name prefix of the temporary users that validate rules. They are disabled, and exist for one round trip."""


async def read_node_users(node: str, clients: Clients) -> dict[str, AclRules]:
    """Return the users of a node. Raises `NodeFailed` if they cannot be listed."""
    (reply,) = await clients.read(node, ("ACL", "LIST"))
    users = _parse_users(node, reply)
    return {name: rules for name, rules in users.items() if _TEMP_PREFIX not in name}


async def read_users(clients: Clients) -> dict[str, dict[str, AclRules]]:
    """Return node name -> its users, in node order. Nodes whose users cannot be listed are omitted."""
    by_node, _ = await run_per_node(clients.names, partial(read_node_users, clients=clients))
    return by_node


def _parse_users(node: str, reply: Reply) -> dict[str, AclRules]:
    if isinstance(reply, list) and all(str(line).startswith(("user ", ROLE_PREFIX)) for line in reply):
        return parse_acl_list(reply)
    reason = reply.text if isinstance(reply, ServerError) else "its reply is not a list of users"
    raise NodeFailed(
        f"{node} rejected `ACL LIST`: {reason}", code="refused", hint="grant +acl to the user you authenticate as"
    )


async def sync_users(clients: Clients, desired: Users) -> None:
    """Set these users on all nodes, and delete any others."""
    commands = {name: list(acl_sync_commands(await read_node_users(name, clients), desired)) for name in clients.names}
    await clients.run_checked(commands)


@dataclass(slots=True)
class AclValidation:
    """The result of validating ACL rules on a server.

    Args:
        users: the users whose rules the server accepts, as it would list them.
        refused: user -> why the server rejects the rules.
        forbidden: user -> the checked commands that the user could not run.
    """

    users: dict[str, AclRules] = field(default_factory=dict)
    refused: dict[str, str] = field(default_factory=dict)
    forbidden: dict[str, list[Command]] = field(default_factory=dict)


async def validate_rules(
    node: str, clients: Clients, users: Users, commands: Mapping[str, Sequence[Command]] | None = None
) -> AclValidation:
    """Validate rules on a server without applying them to real users. Only a server knows which are equivalent.

    `users` includes their roles. `commands`: user -> commands that are checked against the rules, but not run.
    """
    if not users:
        return AclValidation()
    checks = [(name, command) for name, user_commands in (commands or {}).items() for command in user_commands]
    users = dict(sorted(users.items(), key=lambda entry: not entry[0].startswith(ROLE_PREFIX)))
    temporary = {_temporary_name(name): _to_temporary(name, rules) for name, rules in users.items()}
    setusers = [acl_set_command(name, rules) for name, rules in temporary.items()]
    dry_runs = [("ACL", "DRYRUN", _TEMP_PREFIX + name, *command) for name, command in checks]
    deletions = list(acl_sync_commands(temporary, {}))
    replies = await clients.read(node, *setusers, *dry_runs, ("ACL", "LIST"), *deletions)
    set_replies, check_replies = replies[: len(setusers)], replies[len(setusers) :]
    listed = _parse_users(node, check_replies[len(checks)])

    validation = AclValidation()
    for name, reply in zip(users, set_replies, strict=True):
        if isinstance(reply, ServerError):
            validation.refused[name] = reply.text
        else:
            validation.users[name] = _from_temporary(listed[_temporary_name(name)], on=users[name].enabled)
    for (name, command), reply in zip(checks, check_replies, strict=False):
        if reply != "OK":
            validation.forbidden.setdefault(name, []).append(command)
    return validation


def _temporary_name(key: str) -> str:
    keyword, name = entry_words(key)
    return entry_name(keyword, _TEMP_PREFIX + name)


def _to_temporary(name: str, rules: AclRules) -> AclRules:
    """Return the rules for a temporary user, which is disabled and has temporary roles, or for such a role."""
    if name.startswith(ROLE_PREFIX):
        return rules
    tokens = (re.sub("(?<=[=,])", _TEMP_PREFIX, rule) if rule.startswith("role=") else rule for rule in rules.tokens)
    return AclRules((*tokens, "off"))


def _from_temporary(rules: AclRules, *, on: bool) -> AclRules:
    """Return the rules of a temporary user with the on/off flag and the roles of the real user."""
    return AclRules(tuple(rule.replace(_TEMP_PREFIX, "") for rule in rules.tokens)).switched(on=on)
