"""Reads the arguments and flags that name a cluster. `operations/lookup/cluster_query.py` then chooses it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from valkey_bootstrap.cli import options
from valkey_bootstrap.cli.flag_values import is_from_command_line, is_from_environment, pop_nodes, raw_args
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.config.project import find_named_project
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterQuery,
    KnownCluster,
    is_address,
    with_arg_replaced,
    with_option,
)
from valkey_bootstrap.operations.lookup.enclosing_run import current_run_cluster
from valkey_bootstrap.planning.field_values import is_cluster_name
from valkey_bootstrap.planning.spec_fields import RuntimeKind
from valkey_bootstrap.text import listing

if TYPE_CHECKING:
    from valkey_bootstrap.config.config_file import ConfigFile
    from valkey_bootstrap.runtimes import Inventory


def with_scope(query: ClusterQuery, output: OutputOptions) -> ClusterQuery:
    """Restrict a query that names no cluster to the enclosing `run`, or else to the current project, if any."""
    if query.clusters or query.default:
        return query
    run = current_run_cluster(output.state_root)
    if run is not None:
        return replace(query, run=run)
    return replace(query, project=find_named_project())


def pop_location(flags: dict[str, Any], query: ClusterQuery) -> tuple[RuntimeKind, str | None]:
    """Pop the runtime and the state root from `flags`, and return where to look for the cluster.

    A child of `run` finds its cluster without repeating the flags that were passed to `run`.
    """
    runtime = flags.pop("runtime")
    state_root = flags.pop("state_root")
    if query.run and not query.nodes:
        return query.run.runtime, query.run.state_root
    run_info = current_run_cluster()
    if run_info is None or is_from_command_line("state_root"):
        return runtime, state_root
    has_run_node_name = any(map(KnownCluster(run_info.name).has_node, query.nodes))
    is_default = query.run is not None or query.default == run_info.name
    has_run_node_index = is_default and all(node.isdecimal() for node in query.nodes)
    targets_run_node = not query.clusters and (has_run_node_name or has_run_node_index)
    if query.name != run_info.name and not targets_run_node:
        return runtime, state_root
    if not is_from_command_line("runtime"):
        runtime = run_info.runtime
    return runtime, run_info.state_root


def pop_clusters(flags: dict[str, Any]) -> tuple[tuple[str, ...], str]:
    """Pop the clusters named by positional arguments, ``--cluster`` or ``--config`` from `flags`.

    Returns:
        The named clusters, and the default from the environment, which applies if the command line names none.
        If the ``--config`` file names the cluster, its runtime becomes the default in `flags`.
    """
    args = flags.pop("words", ())
    flag_value = flags.pop("cluster")
    default = ""
    if is_from_environment("cluster"):
        default = flag_value
    elif flag_value is not None:
        args = (*args, flag_value)
    clusters = tuple(dict.fromkeys(args))
    if "" in clusters:
        # Without this, `delete "$NAME"` would delete the only cluster if the variable is not set.
        raise UsageError("the cluster name is empty", hint="omit it, or check the variable that holds it")
    config: ConfigFile | None = flags.pop("config")
    if config is None or clusters:
        return clusters, default
    spec = config.lookup_spec()
    if "name" not in config.fields and current_run_cluster() is not None:
        return (), ""
    if not (is_from_command_line("runtime") or is_from_environment("runtime")):
        flags["runtime"] = spec.runtime
    return (_name_from_config(config, default),), default


def _name_from_config(config: ConfigFile, env_name: str) -> str:
    """Return the name of the cluster that `create` created from a configuration file."""
    config_name = config.lookup_spec().name
    run_info = current_run_cluster()
    if "name" not in config.fields:
        return env_name or config_name
    # A cluster may have been created from this file under another name.
    if run_info is not None and run_info.name != config_name:
        raise _name_conflict_error(config, config_name, f'`run` is using the cluster "{run_info.name}"')
    if env_name not in ("", config_name):
        raise _name_conflict_error(config, config_name, f'{options.env_var("name")} is set to "{env_name}"')
    return config_name


def _name_conflict_error(config: ConfigFile, name: str, other: str) -> UsageError:
    hint = f"specify one: {with_option(raw_args(), '-c', 'NAME')}"
    return UsageError(f'`{config.path}` specifies the cluster "{name}", but {other}', code="which-cluster", hint=hint)


_NEVER_CLUSTER_NAMES = {"cluster", "sentinel"}
"""Server commands that are also likely names of clusters. As the first argument, they mean the command."""


class ClusterNames:
    """Tells whether an argument is the name of a managed cluster. See `list_clusters` for `optional_engine`.

    A command passes this on to its context, which then need not list the clusters again.
    """

    def __init__(self, runtime: RuntimeKind, state_root: str | None, *, optional_engine: bool = False) -> None:
        self._runtime: RuntimeKind = runtime
        self._state_root = state_root
        self._optional_engine = optional_engine
        self._inventory: Inventory | None = None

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
        self._inventory = anyio.run(
            partial(list_clusters, self._runtime, state_root=self._state_root, optional_engine=self._optional_engine)
        )
        return any(listed.record.name == name for listed in self._inventory.clusters)

    def inventory_for(self, runtime: RuntimeKind, state_root: str | None) -> Inventory | None:
        """Return the clusters that `exists` has listed, if it has done so for this runtime and state root."""
        if (runtime, state_root) != (self._runtime, self._state_root):
            return None
        return self._inventory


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
