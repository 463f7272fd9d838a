"""Reads the arguments and flags that name a cluster. `choose_cluster` then chooses it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from valkey_bootstrap.cli.flag_values import is_from_command_line, is_from_environment, pop_nodes, raw_args
from valkey_bootstrap.config.project import find_project_name
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterFile,
    ClusterQuery,
    Location,
    Purpose,
    is_address,
    split_addresses,
    with_arg_replaced,
)
from valkey_bootstrap.operations.lookup.enclosing_run import current_run_cluster
from valkey_bootstrap.planning.field_values import is_cluster_name
from valkey_bootstrap.planning.spec_fields import RuntimeKind
from valkey_bootstrap.reconcile.connections.urls import url_to_address
from valkey_bootstrap.text import listing

if TYPE_CHECKING:
    from valkey_bootstrap.config.config_file import ConfigFile
    from valkey_bootstrap.runtimes import Inventory


def pop_query(
    flags: dict[str, Any], purpose: Purpose, nodes: Sequence[str] = (), node_command: str = ""
) -> ClusterQuery:
    """Pop the flags that select a cluster, and read the --config file, the enclosing `run` and the project."""
    args, default = pop_clusters(flags)
    config: ConfigFile | None = flags.pop("config")
    runtime = flags.pop("runtime")
    run = current_run_cluster()
    # A file need only be valid if it is used. Naming the cluster thus gets around a broken one.
    file = None
    if config is not None and not args:
        spec = config.lookup_spec()
        file = ClusterFile(str(config.path), spec.name if "name" in config.fields else "")
        if not (is_from_command_line("runtime") or is_from_environment("runtime")):
            runtime = spec.runtime
    project = "" if args or file or default or run else find_project_name()
    return ClusterQuery(
        tuple(url_to_address(ref) for arg in args for ref in split_addresses(arg)),
        tuple(map(url_to_address, nodes)),
        purpose,
        file=file,
        default=url_to_address(default),
        run=run,
        project=project,
        location=Location(runtime, flags.pop("state_root")),
        has_runtime_flag=is_from_command_line("runtime"),
        has_state_root_flag=is_from_command_line("state_root"),
        argv=raw_args(),
        node_command=node_command,
    )


def pop_clusters(flags: dict[str, Any]) -> tuple[tuple[str, ...], str]:
    """Pop the clusters named by positional arguments or ``--cluster``, and the default from the environment."""
    args = flags.pop("words", ())
    flag_value = flags.pop("cluster")
    default = ""
    if is_from_environment("cluster"):
        default = flag_value
    elif flag_value is not None:
        args = (*args, flag_value)
    if "" in args:
        # Without this, `delete "$NAME"` would delete the only cluster if the variable is not set.
        raise UsageError("the cluster name is empty", hint="omit it, or check the variable that holds it")
    return tuple(dict.fromkeys(args)), default


_NEVER_CLUSTER_NAMES = {"cluster", "sentinel"}
"""Server commands that are also likely names of clusters. As the first argument, they mean the command."""


class ClusterNames:
    """Tells whether an argument is the name of a managed cluster. See `list_clusters` for `optional_engine`.

    A command passes this on to its context, which then need not list the clusters again.
    """

    def __init__(self, runtime: RuntimeKind, state_root: str | None, *, optional_engine: bool = False) -> None:
        self._location = Location(runtime, state_root)
        self._optional_engine = optional_engine
        self.listed: dict[Location, Inventory] = {}

    @classmethod
    def from_flags(cls, flags: Mapping[str, Any]) -> ClusterNames:
        return cls(flags["runtime"], flags["state_root"])

    def exists(self, name: str) -> bool:
        import anyio

        from valkey_bootstrap.runtimes import list_clusters

        if not is_cluster_name(name):
            return False
        run_info = current_run_cluster()
        if run_info is not None and run_info.name == name:
            return True
        runtime, state_root = self._location
        inventory = anyio.run(
            partial(list_clusters, runtime, state_root=state_root, optional_engine=self._optional_engine)
        )
        self.listed[self._location] = inventory
        return any(listed.record.name == name for listed in inventory.clusters)


def begins_with_cluster(args: Sequence[str], names: ClusterNames, *, has_config: bool) -> bool:
    """Return whether the arguments of `call` or `cli` begin with a cluster instead of the server command."""
    if not args or is_from_command_line("cluster") or has_config or args[0] in _NEVER_CLUSTER_NAMES:
        return False
    if "--" in raw_args()[: -len(args)]:
        return False
    return is_address(args[0]) or names.exists(args[0])


def pop_optional_nodes(flags: dict[str, Any], names: ClusterNames) -> tuple[str, ...]:
    """Pop the nodes of a command that needs none. A cluster's name before them selects it, as in ``logs shop``."""
    positionals = flags["node_words"]
    if positionals and not is_from_command_line("cluster"):
        name = positionals[0]
        # A name that ends in a digit may be that of a node.
        if not name[-1:].isdecimal() and names.exists(name):
            flags["words"] = (name,)
            flags["node_words"] = positionals[1:]
    return pop_nodes(flags)


def reject_multiple_clusters(names: Sequence[str]) -> None:
    if len(set(names)) > 1:
        raise UsageError(f"expected one cluster, got {len(names)}: {listing(names)}", hint="specify only one")


def reject_positional_count(args: Sequence[str], nodes: object) -> None:
    """Raise `UsageError` if a number is passed as the cluster and ``--nodes`` is missing."""
    number = next((arg for arg in args if arg.isdecimal()), "")
    if number and nodes is None:
        suggestion = with_arg_replaced(raw_args(), number, "--nodes", number)
        raise UsageError(f"the node count must be passed as a flag: --nodes {number}", hint=f"use {suggestion}")
