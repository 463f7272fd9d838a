"""Describes what a command says about its cluster, for `choose_cluster`, and formats hints that correct it.

CLUSTER is a name, or HOST:PORT of any node. NODE is a full name such as ``shop3``, an index, a node id prefix, or
HOST:PORT. A full name or an address also identifies the node's cluster.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.enclosing_run import RunCluster
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.spec_fields import RuntimeKind, StateRoot, node_name, sentinel_name
from valkey_bootstrap.reconcile.connections.urls import is_url
from valkey_bootstrap.redaction import REDACTED, mask_command_line
from valkey_bootstrap.text import listing

OPTIONAL_NODE_COMMANDS = {
    "call", "logs", "restart", "start", "stop",
    "cut", "failover", "fill-memory", "freeze", "kill", "partition",
}  # fmt: skip
"""The commands that apply to all nodes of a cluster, or to its only primary, if the command line names none."""

DELETE_ORPHANS_HINT = "delete all orphans and their data: `valkey-bootstrap delete --orphans`"

Purpose = Literal["show", "read", "change", "empty", "delete"]
"""What a command does to its cluster. ``read`` hands its addresses or its data to something else than a person."""


class Location(NamedTuple):
    """Where to look for managed clusters."""

    runtime: RuntimeKind = "auto"
    state_root: StateRoot = None


class ClusterFile(NamedTuple):
    """The file of ``--config``. `name` is "" if it has none."""

    path: str
    name: str


@dataclass(frozen=True, slots=True)
class KnownCluster:
    """A cluster that this tool created.

    Args:
        addresses: the ``host:port`` addresses of its nodes. Empty if none of its servers is running, since other
            servers may have taken the ports.
        in_project: whether it was created in the project in which the command runs.
        foreign_directory: where it was created, if that belongs to another project. Otherwise "".
        other_repository: the repository in which it was created, if the command runs in another. Otherwise "".
        orphan: see `Record`.
        kept: whether it is from ``pytest --valkey-reuse`` or ``run --reuse``.
        unrelated: whether it is temporary, and neither its owner nor a test can have started this command.
        created_at: see `Record`.
        owner_pid: the process that uses a temporary or kept cluster.
    """

    name: str
    addresses: frozenset[str] = frozenset()
    in_project: bool = False
    foreign_directory: str = ""
    other_repository: str = ""
    orphan: bool = False
    kept: bool = False
    unrelated: bool = False
    created_at: str = ""
    owner_pid: int | None = None

    @property
    def is_idle_kept(self) -> bool:
        return self.kept and self.orphan

    def has_node(self, node: str) -> bool:
        """Return whether `node` is the address or full name of a node. Names match with any index."""
        return node in self.addresses or _matches_any_index(node, node_name(self.name, 0))

    def has_sentinel(self, node: str) -> bool:
        return _matches_any_index(node, sentinel_name(self.name, 0))


@dataclass(frozen=True, slots=True)
class ClusterQuery:
    """Everything about a command or an API call that determines its cluster.

    Args:
        clusters: the CLUSTER argument: one name, or the addresses of some nodes. Empty if omitted.
        nodes: every NODE on the command line.
        default: the CLUSTER in ``VALKEY_BOOTSTRAP_NAME``, or "".
        run: the cluster of the enclosing `run`.
        project: the `name` in the project's ``pyproject.toml``, or "".
        has_runtime_flag: whether the runtime of `location` overrides that of `run`.
        has_state_root_flag: the same for its state directory.
        argv: the command line without the program name, which hints repeat with a correction. Empty for API calls.
        node_command: the single-node equivalent of the command, for hints: ``remove-node`` for ``delete``; "" if there
            is none.
    """

    clusters: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    purpose: Purpose = "change"
    file: ClusterFile | None = None
    default: str = ""
    run: RunCluster | None = None
    project: str = ""
    location: Location = field(default_factory=Location)
    has_runtime_flag: bool = False
    has_state_root_flag: bool = False
    argv: tuple[str, ...] = field(default=(), repr=False)
    node_command: str = ""

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses passed as CLUSTER. Empty if the cluster is identified by name or through a NODE."""
        refs = self.clusters
        if not (refs or self.nodes or self.file):
            refs = split_addresses(self.default)
        return tuple(filter(is_address, refs))


def is_address(arg: str) -> bool:
    """Return whether an argument is intended as HOST:PORT. Names never contain a colon."""
    return ":" in arg


def split_addresses(arg: str) -> tuple[str, ...]:
    """Split a comma-separated list of addresses, as printed by ``--quiet``. A name is not split."""
    # A password in a URL may contain commas, and is only recognised in the whole URL.
    if is_address(arg) and not is_url(arg):
        return tuple(arg.split(","))
    return (arg,)


def describe_orphans(count: int) -> str:
    subject = "1 cluster is an orphan" if count == 1 else f"{count} clusters are orphans"
    return f"{subject}, left behind by a killed `run`, test or application"


def misplaced_cluster_error(argv: Sequence[str], name: str) -> UsageError:
    """Return the error for a cluster name where a command expects other arguments, as in ``call shop DBSIZE``."""
    index = argv.index(name)
    suggestion = with_option((*argv[:index], *argv[index + 1 :]), "-c", name)
    return UsageError(f'the cluster "{name}" must be passed with a flag: -c {name}', hint=f"use {suggestion}")


def with_arg_replaced(argv: Sequence[str], arg: str, *replacement: str) -> str:
    """Return the command line in backticks, with one argument replaced."""
    index = argv.index(arg)
    return format_command_hint(*argv[:index], *replacement, *argv[index + 1 :])


def with_option(argv: Sequence[str], *option: str) -> str:
    """Return the command line in backticks, with an option added.

    The option is normally appended. For `call` and `cli`, or if ``--`` is present, it goes right after the subcommand,
    because the trailing arguments form another command.
    """
    if "--" in argv or argv[0] in ("call", "cli"):
        return format_command_hint(argv[0], *option, *argv[1:])
    return format_command_hint(*argv, *option)


def format_command_hint(*args: str) -> str:
    """Format a command line for a hint, with passwords redacted."""
    safe_args = mask_command_line(args)
    command = f"`{shlex.join(['valkey-bootstrap', *safe_args])}`"
    if safe_args == list(args):
        return command
    return f"{command}, with your secret in place of {REDACTED}"


def _matches_any_index(node: str, first_name: str) -> bool:
    """Return whether `node` is `first_name`, with any number in place of its final 0."""
    prefix = first_name.removesuffix("0")
    return node.startswith(prefix) and node.removeprefix(prefix).isdecimal()


def missing_node_error(nodes: Sequence[Node], flag: str = "") -> UsageError:
    """Return the error for a missing NODE. Its hint lists the nodes.

    Args:
        flag: the flag that takes the node, or "" for a positional argument.
    """
    message = f"{flag} is missing" if flag else "no node specified"
    return UsageError(message, hint=f"nodes: {listing([node.name for node in nodes], limit=12)}")
