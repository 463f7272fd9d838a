"""Determines which cluster a command line refers to. The functions are pure: callers pass in the managed clusters.

CLUSTER is a name, or HOST:PORT of any node. NODE is a full name such as ``shop3``, an index, a node id prefix, or
HOST:PORT. A full name or an address also identifies the node's cluster.
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.enclosing_run import RunCluster
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.spec_fields import node_name, sentinel_name
from valkey_bootstrap.reconcile.connections.urls import is_url
from valkey_bootstrap.redaction import REDACTED, mask_command_line
from valkey_bootstrap.text import listing

OPTIONAL_NODE_COMMANDS = {
    "call", "logs", "restart", "start", "stop",
    "cut", "failover", "fill-memory", "freeze", "kill", "partition",
}  # fmt: skip
"""The commands that apply to all nodes of a cluster, or to its only primary, if the command line names none."""

DELETE_ORPHANS_HINT = "delete all orphans and their data: `valkey-bootstrap delete --orphans`"
_CREATE_HINT = "create one: `valkey-bootstrap --nodes 6 --replicas 1`"


@dataclass(frozen=True, slots=True)
class Project:
    """A project whose ``pyproject.toml`` names its cluster. Clusters that were created in it also belong to it.

    Args:
        contains: returns whether a directory is part of the project. It reads files.
    """

    cluster_name: str
    contains: Callable[[str], bool]


@dataclass(frozen=True, slots=True)
class KnownCluster:
    """A cluster that this tool created.

    Args:
        addresses: the ``host:port`` addresses of its nodes. Empty if none of its servers is running, since other
            servers may have taken the ports.
        in_project: whether it belongs to the project of the query.
        orphan: see `Record`.
        kept: whether it is from ``pytest --valkey-reuse`` or ``run --reuse``.
        unrelated: whether it is temporary, and neither its owner nor a test can have started this command.
        created_at: see `Record`.
        foreign_directory: where it was created, if `ClusterQuery.is_foreign` says so. Otherwise "".
    """

    name: str
    addresses: frozenset[str] = frozenset()
    in_project: bool = False
    orphan: bool = False
    kept: bool = False
    unrelated: bool = False
    created_at: str = ""
    foreign_directory: str = ""

    @property
    def is_idle_kept(self) -> bool:
        return self.kept and self.orphan

    def has_node(self, node: str) -> bool:
        """Return whether `node` is the address or full name of a node. Names match with any index."""
        return node in self.addresses or _matches_any_index(node, node_name(self.name, 0))


@dataclass(frozen=True, slots=True)
class ClusterQuery:
    """The parts of a command line that determine which cluster it refers to.

    Args:
        clusters: the CLUSTER argument: one name, or the addresses of some nodes. Empty if omitted.
        nodes: every NODE on the command line.
        default: the CLUSTER to use if neither `clusters` nor `nodes` identifies one, "" if there is none.
        argv: the command line without the program name, which hints repeat with a correction. Empty for API calls.
        node_command: the single-node equivalent of the command, for hints: ``remove-node`` for ``delete``; "" if there
            is none.
        project: the project in which the command runs. It applies if nothing else identifies a cluster.
        run: the cluster of the enclosing `run`, if the user named no cluster.
        deletes: whether the command is `delete`, which never chooses between two clusters.
        is_foreign: returns whether a directory belongs to another project than the command. It reads files.
    """

    clusters: tuple[str, ...] = ()
    nodes: tuple[str, ...] = ()
    default: str = ""
    argv: tuple[str, ...] = field(default=(), repr=False)
    node_command: str = ""
    project: Project | None = None
    run: RunCluster | None = None
    deletes: bool = False
    is_foreign: Callable[[str], bool] | None = None

    @property
    def name(self) -> str:
        """The cluster name if one was specified, otherwise ""."""
        if self.clusters:
            ref = self.clusters[0]
        elif self.nodes:
            return ""
        else:
            ref = self.default
        return "" if is_address(ref) else ref

    @property
    def addresses(self) -> tuple[str, ...]:
        """The addresses passed as CLUSTER. Empty if the cluster is identified by name or through a NODE."""
        refs = self.clusters
        if not refs and not self.nodes:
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


def choose_cluster(
    query: ClusterQuery, known: Sequence[KnownCluster], *, complete: bool = True
) -> str | tuple[str, ...] | RunCluster:
    """Return the name of the selected cluster, node addresses if this tool did not create it, or that of `run`.

    The first matching case wins.

    Args:
        complete: whether `known` lists all clusters. False if a container engine could not be queried.
    """
    names = _list_names(known)

    # Case 1: CLUSTER is a name.
    if query.clusters and query.name:
        if query.name not in names:
            raise no_cluster_error(query, known)
        return query.name

    # Case 2: CLUSTER is a list of addresses. They may belong to a managed cluster.
    if query.clusters:
        return next((cluster.name for cluster in known if cluster.addresses.issuperset(query.clusters)), query.clusters)

    # Case 3: a NODE is a full name or an address.
    owners = list(dict.fromkeys(cluster.name for cluster in known if any(map(cluster.has_node, query.nodes))))
    if not owners:
        # Servers come first: `a-sentinel0` may also be a server of the cluster "a-sentinel".
        owners = [
            name for name in names if any(_matches_any_index(node, sentinel_name(name, 0)) for node in query.nodes)
        ]
    if len(owners) > 1:
        message = f"these nodes belong to different clusters: {listing(query.nodes)}"
        raise UsageError(message, hint="specify nodes from a single cluster")
    if owners:
        return owners[0]
    addresses = tuple(filter(is_address, query.nodes))
    if addresses:
        return addresses

    # Case 4: a cluster name was passed as NODE.
    cluster_as_node = next((node for node in query.nodes if node in names and not node.isdecimal()), "")
    if cluster_as_node:
        raise _cluster_as_node_error(query.argv, cluster_as_node, has_other_nodes=len(query.nodes) > 1)

    # Case 5: the command line does not identify a cluster.
    return _choose_unnamed(query, known, complete=complete)


def _choose_unnamed(
    query: ClusterQuery, known: Sequence[KnownCluster], *, complete: bool
) -> str | tuple[str, ...] | RunCluster:
    # Case 1: `run` started the command.
    if query.run:
        return query.run

    # Case 2: there is a default.
    if query.default:
        return choose_cluster(replace(query, clusters=split_addresses(query.default), nodes=()), known)

    # Case 3: there is only one candidate. Inside a project, only its own clusters count.
    in_scope = [cluster for cluster in known if cluster.in_project or not query.project]
    found = _find_candidates(query, in_scope)
    candidates = _list_names(found)
    if len(candidates) == 1 and complete:
        if query.deletes:
            check_unnamed_deletion(query, found)
        return candidates[0]
    if not candidates:
        raise no_cluster_error(query, known)
    names = {cluster.name for cluster in known}
    # A key or a user may be named like a cluster.
    args = [arg for previous, arg in pairwise(query.argv) if previous not in ("--key", "--user")]
    misplaced_name = next((arg for arg in args if arg in names), "")
    if misplaced_name:
        raise misplaced_cluster_error(query.argv, misplaced_name)
    orphans = {cluster.name for cluster in known if cluster.orphan and not cluster.kept}.intersection(candidates)
    raise _ambiguous_cluster_error(query, candidates, len(orphans))


def check_unnamed_deletion(query: ClusterQuery, selected: Sequence[KnownCluster]) -> None:
    """Raise `UsageError` unless `delete` may remove the selected cluster, if it exists, without its name."""
    run = query.run
    if run and not (run.temporary and all(cluster.created_at == run.created_at for cluster in selected)):
        raise _unnamed_deletion_error(run.name, "`run` did not create it")
    for cluster in selected:
        if cluster.foreign_directory and not run:
            reason = f"it was created outside this project, in `{cluster.foreign_directory}`"
            raise _unnamed_deletion_error(cluster.name, reason)


def _unnamed_deletion_error(name: str, reason: str) -> UsageError:
    hint = f"to delete it with its data, name it: `valkey-bootstrap delete {name}`"
    return UsageError(f'refusing to delete "{name}": {reason}', code="which-cluster", hint=hint)


def _find_candidates(query: ClusterQuery, clusters: Sequence[KnownCluster]) -> Sequence[KnownCluster]:
    """Return the clusters that a command without a name may mean."""
    # Case 1: there are only idle kept clusters. The next test run would erase what the user stores in one.
    active = [cluster for cluster in clusters if not cluster.is_idle_kept]
    if not active:
        return ()

    # Case 2: the command is `delete`. The user may mean the cluster that a test run has just named.
    if query.deletes:
        return clusters

    # Case 3: the project's named cluster wins over temporary ones, unless the command may be part of their tests.
    named = query.project.cluster_name if query.project else ""
    if any(cluster.name == named for cluster in active):
        return [cluster for cluster in active if cluster.name == named or not cluster.unrelated]

    # Case 4: nothing speaks for one of them.
    return active


def _list_names(clusters: Sequence[KnownCluster]) -> list[str]:
    """Return the distinct names. Those of kept clusters come last, since an error shows only the first few."""
    kept_last = sorted(clusters, key=lambda cluster: cluster.kept)
    return list(dict.fromkeys(cluster.name for cluster in kept_last))


def _cluster_as_node_error(argv: Sequence[str], name: str, *, has_other_nodes: bool) -> UsageError:
    if argv and argv[0] not in OPTIONAL_NODE_COMMANDS and not has_other_nodes:
        hint = f"specify a node: `valkey-bootstrap status {name}` lists them"
    else:
        suggestion = f"-c {name}"
        if name in argv:
            suggestion = with_arg_replaced(argv, name, "-c", name)
        hint = f"to select the cluster, use {suggestion.replace(' --node -c ', ' -c ')}"
    return UsageError(f'"{name}" is a cluster, not a node', code="no-such-node", hint=hint)


def _specify_one_hint(query: ClusterQuery, name: str) -> str:
    if not query.argv:
        return "specify one by name"
    return f"specify one: {with_option(query.argv, '-c', name)}"


def _ambiguous_cluster_error(query: ClusterQuery, names: Sequence[str], orphan_count: int) -> UsageError:
    hint = _specify_one_hint(query, "NAME")
    subject = "this project has" if query.project else "there are"
    message = f"{subject} {len(names)} clusters: {listing(names)}"
    if orphan_count:
        message += f"; {describe_orphans(orphan_count)}"
        hint += f"; or {DELETE_ORPHANS_HINT}"
    return UsageError(message, code="which-cluster", hint=hint)


def describe_orphans(count: int) -> str:
    subject = "1 cluster is an orphan" if count == 1 else f"{count} clusters are orphans"
    return f"{subject}, left behind by a killed `run`, test or application"


def no_cluster_error(query: ClusterQuery, known: Sequence[KnownCluster]) -> UsageError:
    """Return the error for an unknown cluster name. Without a name, it reports that no cluster exists."""
    if query.project and not query.name:
        return _no_project_cluster_error(query.project, known)
    if known and not query.name and all(cluster.is_idle_kept for cluster in known):
        return _only_kept_error(query, _list_names(known))
    message = "there is no cluster"
    if query.name:
        message += f' "{query.name}"'
    return UsageError(message, code="no-such-cluster", hint=_no_cluster_hint(query, known))


def _only_kept_error(query: ClusterQuery, names: Sequence[str]) -> UsageError:
    hint = _specify_one_hint(query, names[0])
    if not query.deletes:
        hint += f"; or {_CREATE_HINT}"
    message = f"there is no cluster apart from those kept for reuse: {listing(names)}"
    return UsageError(message, code="no-such-cluster", hint=hint)


def _no_project_cluster_error(project: Project, known: Sequence[KnownCluster]) -> UsageError:
    hint = "create it: `valkey-bootstrap create`; or select another cluster with -c NAME"
    if known:
        hint += f" (existing clusters: {listing(_list_names(known))})"
    message = f'this project has no cluster: "{project.cluster_name}" does not exist'
    return UsageError(message, code="no-such-cluster", hint=hint)


def _no_cluster_hint(query: ClusterQuery, known: Sequence[KnownCluster]) -> str:
    if query.argv[:1] == ("cli",) and (query.name.isupper() or query.name.startswith("-")):
        return "omit -c: here it selects the cluster, and `cli` always follows redirections"
    if not known:
        return _CREATE_HINT
    owner = next((cluster.name for cluster in known if cluster.has_node(query.name)), "")
    if owner and query.node_command:
        return f'it is a node of "{owner}": use `valkey-bootstrap {query.node_command} {query.name}`'
    if owner:
        return f'it is a node of "{owner}": use {_with_other_cluster(query, owner)}'
    suggestion = find_similar_name(query.name, known)
    if suggestion:
        return f"did you mean {_with_other_cluster(query, suggestion)}?"
    return f"existing clusters: {listing(_list_names(known))}"


def _with_other_cluster(query: ClusterQuery, name: str) -> str:
    """Return the command line with the cluster name replaced by `name`. For API calls, return only the name."""
    if not query.argv:
        return f'"{name}"'
    if query.name in query.argv:
        return with_arg_replaced(query.argv, query.name, name)
    return with_option(query.argv, "-c", name)


def find_similar_name(name: str, known: Sequence[KnownCluster]) -> str:
    """Return the cluster name that `name` is probably a typo of, or "".

    A typo is two swapped letters, or one missing or extra letter. Digits never count, since they often number clusters:
    a script that deletes "ci-1" twice does not mean "ci-2".
    """
    return next((other.name for other in known if _is_typo(name, other.name) or _is_typo(other.name, name)), "")


def _is_typo(typed: str, intended: str) -> bool:
    """Return whether swapping two adjacent letters of `typed`, or dropping one letter, yields `intended`."""
    swapped = (
        typed[:index] + typed[index + 1] + typed[index] + typed[index + 2 :]
        for index in range(len(typed) - 1)
        if typed[index : index + 2].isalpha()
    )
    shortened = (typed[:index] + typed[index + 1 :] for index, letter in enumerate(typed) if letter.isalpha())
    return intended in (*swapped, *shortened)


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
