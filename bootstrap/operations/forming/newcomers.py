"""Copies the function libraries and users of a cluster to new nodes, because gossip does not spread them."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.nodes import Reply, ServerError
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import Views, answering_nodes


async def copy_users(clients: Clients, reporter: Reporter) -> None:
    """Copy the users of the cluster to new nodes. Passwords are copied as hashes. A refusal is only a warning."""
    nodes = answering_nodes(await clients.poll_patiently())
    newcomers = [name for name, view in nodes.items() if view.blank]
    source = next((name for name, view in nodes.items() if view.myself.slots), None)
    if not newcomers or source is None:
        return
    (users,) = await clients.read(source, ("ACL", "LIST"))
    if isinstance(users, ServerError):
        reporter.warn(f"users were not copied to the new nodes: {source} refused `ACL LIST`: {users}")
        return
    refused = await _set_users(clients, newcomers, users)
    if refused:
        reporter.warn(f"users were not copied to {listing(list(refused))}: {next(iter(refused.values()))}")


async def copy_functions(clients: Clients, views: Views, targets: Collection[str]) -> None:
    """Load the cluster's function libraries on primaries that get their first slots.

    These are new, or were replicas: ``CLUSTER RESET`` deletes all data of a replica. By now their own replicas are in
    sync. Without these, a primary with `min-replicas-to-write` would refuse the libraries.
    """
    nodes = answering_nodes(views)
    owners = [name for name, view in nodes.items() if view.myself.slots]
    bare = [name for name in targets if name in nodes and not (nodes[name].myself.slots or nodes[name].functions)]
    if not owners or not bare:
        return
    source = max(owners, key=lambda name: len(nodes[name].functions))
    (libraries,) = await clients.read(source, ("FUNCTION", "LIST", "WITHCODE"))
    loads = [("FUNCTION", "LOAD", "REPLACE", code) for code in library_codes(libraries)]
    # A replica only counts when it has acknowledged its data.
    await clients.acknowledge(views)
    await clients.run_checked(dict.fromkeys(bare, loads))


async def _set_users(clients: Clients, newcomers: Sequence[str], users: Sequence[str]) -> Mapping[str, str]:
    """Copy the users to the new nodes. Return the error replies of the nodes that refused, by name."""
    refused: dict[str, str] = {}

    async def set_missing(name: str) -> None:
        (known,) = await clients.read(name, ("ACL", "LIST"))
        if isinstance(known, ServerError):
            refused[name] = str(known)
            return
        known_names = set(map(_user_name, known))
        commands = [user_command(line, known=_user_name(line) in known_names) for line in users if line not in known]
        if not commands:
            return
        # Otherwise a server with an ACL file would lose these users at its next start. Other servers refuse ACL SAVE.
        *replies, _ = await clients.run(name, *commands, ("ACL", "SAVE"))
        for reply in replies:
            if isinstance(reply, ServerError):
                refused[name] = str(reply)

    _, errors = await run_per_node(newcomers, set_missing)
    if errors:
        raise next(iter(errors.values()))
    return refused


def _user_name(line: str) -> str:
    """Return the name in a line of ACL LIST: ``user NAME RULE...``."""
    return line.split(" ", 2)[1]


def library_codes(reply: Reply) -> list[str]:
    """Return the source code of the libraries in a reply to FUNCTION LIST WITHCODE."""
    if isinstance(reply, ServerError):
        raise NodeFailed(f"the functions of the cluster cannot be copied to the new nodes: {reply}", code="refused")
    found = []
    for library in reply:
        table = dict(zip(library[::2], library[1::2], strict=True))
        found.append(str(table["library_code"]))
    return found


def user_command(line: str, *, known: bool) -> Command:
    """Return the command that gives a user the rules of a line of ACL LIST.

    Args:
        line: the line, ``user NAME RULE...``. A selector is one rule in parentheses, and may contain spaces.
        known: whether the server already has a user of that name, with other rules.
    """
    _, name, rules = line.split(" ", 2)
    words: list[str] = []
    depth = 0
    for word in rules.split(" "):
        if depth:
            words[-1] += f" {word}"
        else:
            words.append(word)
        if word.startswith("("):
            depth += 1
        if word.endswith(")"):
            depth -= 1
    if known:
        # Only existing users are reset. In Redis 7.0, a reset adds a flag that new users do not have.
        return ("ACL", "SETUSER", name, "reset", *words)
    return ("ACL", "SETUSER", name, *words)
