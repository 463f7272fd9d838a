"""Reads, validates and updates the ACL users of servers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.users import AclRules, Users, acl_sync_commands, parse_acl_list

_TEMP_USER_PREFIX = "valkey-bootstrap:trial:"
"""The name prefix of the temporary users that validate rules. They are disabled, and exist for one round trip."""


async def read_node_users(node: str, clients: Clients) -> dict[str, AclRules]:
    """Return the users of a node. Raises `NodeFailed` if they cannot be listed."""
    (reply,) = await clients.read(node, ("ACL", "LIST"))
    users = _parse_users(node, reply)
    return {name: rules for name, rules in users.items() if not name.startswith(_TEMP_USER_PREFIX)}


async def read_users(clients: Clients) -> dict[str, dict[str, AclRules]]:
    """Return node name -> its users, in node order. Nodes whose users cannot be listed are omitted."""
    by_node, _ = await run_per_node(clients.names, partial(read_node_users, clients=clients))
    return by_node


def _parse_users(node: str, reply: Reply) -> dict[str, AclRules]:
    if isinstance(reply, list) and all(str(line).startswith("user ") for line in reply):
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

    `commands`: user -> commands that are checked against the rules, but not run.
    """
    temp_names = {name: f"{_TEMP_USER_PREFIX}{number}" for number, name in enumerate(users)}
    if not temp_names:
        return AclValidation()
    checks = [(name, command) for name, user_commands in (commands or {}).items() for command in user_commands]
    setusers = [("ACL", "SETUSER", temp_names[name], "reset", *rules.tokens, "off") for name, rules in users.items()]
    dry_runs = [("ACL", "DRYRUN", temp_names[name], *command) for name, command in checks]
    deluser = ("ACL", "DELUSER", *temp_names.values())
    *replies, lines, _ = await clients.read(node, *setusers, *dry_runs, ("ACL", "LIST"), deluser)
    listed = _parse_users(node, lines)

    validation = AclValidation()
    for name, reply in zip(users, replies[: len(setusers)], strict=True):
        if isinstance(reply, ServerError):
            validation.refused[name] = reply.text
        else:
            validation.users[name] = _with_enabled_flag(listed[temp_names[name]].tokens, on=users[name].enabled)
    for (name, command), reply in zip(checks, replies[len(setusers) :], strict=True):
        if reply != "OK":
            validation.forbidden.setdefault(name, []).append(command)
    return validation


def _with_enabled_flag(tokens: Iterable[str], *, on: bool) -> AclRules:
    """Return the rules of a temporary user with the on/off flag of the real user."""
    return AclRules(tuple("on" if on and rule == "off" else rule for rule in tokens))
