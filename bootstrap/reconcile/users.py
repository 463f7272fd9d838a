"""Reads, validates and updates the ACL users of servers."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.nodes import Reply, ServerError
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.users import AclRules, Users, commands_towards, listed_users

_TRIAL_PREFIX = "valkey-bootstrap:trial:"
"""The name prefix of the temporary users that validate rules. They are disabled, and exist for one round trip."""


async def users_of(node: str, clients: Clients) -> dict[str, AclRules]:
    """Return the users of a node. Raises `NodeFailed` if they cannot be listed."""
    (reply,) = await clients.read(node, ("ACL", "LIST"))
    users = _listed(node, reply)
    return {name: rules for name, rules in users.items() if not name.startswith(_TRIAL_PREFIX)}


async def read_users(clients: Clients) -> dict[str, dict[str, AclRules]]:
    """Return node name -> its users, in node order. Nodes whose users cannot be listed are omitted."""
    found, _ = await run_per_node(clients.names, partial(users_of, clients=clients))
    return {name: found[name] for name in clients.names if name in found}


def _listed(node: str, reply: Reply) -> dict[str, AclRules]:
    if isinstance(reply, list) and all(str(line).startswith("user ") for line in reply):
        return listed_users(reply)
    reason = reply.text if isinstance(reply, ServerError) else "its reply is no list of users"
    raise NodeFailed(
        f"{node} refused `ACL LIST`: {reason}", code="refused", hint="the user that logs in needs the permission +acl"
    )


async def give_users(clients: Clients, wanted: Users) -> None:
    """Set these users on all nodes, and delete any others."""
    commands = {name: list(commands_towards(await users_of(name, clients), wanted)) for name in clients.names}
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


async def try_rules(
    node: str, clients: Clients, users: Users, commands: Mapping[str, Sequence[Command]] | None = None
) -> AclValidation:
    """Validate rules on a server without applying them to real users. Only a server knows which are equivalent.

    `commands`: user -> commands that are checked against the rules, but not run.
    """
    stand_ins = {name: f"{_TRIAL_PREFIX}{number}" for number, name in enumerate(users)}
    if not stand_ins:
        return AclValidation()
    checks = [(name, command) for name, own in (commands or {}).items() for command in own]
    adding = [("ACL", "SETUSER", stand_ins[name], "reset", *rules.words, "off") for name, rules in users.items()]
    checking = [("ACL", "DRYRUN", stand_ins[name], *command) for name, command in checks]
    removing = ("ACL", "DELUSER", *stand_ins.values())
    *replies, lines, _ = await clients.read(node, *adding, *checking, ("ACL", "LIST"), removing)
    listed = _listed(node, lines)

    trial = AclValidation()
    for name, reply in zip(users, replies[: len(adding)], strict=True):
        if isinstance(reply, ServerError):
            trial.refused[name] = reply.text
        else:
            trial.users[name] = _switched(listed[stand_ins[name]].words, on=users[name].enabled)
    for (name, command), reply in zip(checks, replies[len(adding) :], strict=True):
        if reply != "OK":
            trial.forbidden.setdefault(name, []).append(command)
    return trial


def _switched(words: Iterable[str], *, on: bool) -> AclRules:
    """Return the rules of a temporary user with the on/off flag of the real user."""
    return AclRules(tuple("on" if on and word == "off" else word for word in words))
