"""Decides which cluster a command uses, and whether it may change, empty or delete it. Nothing else decides that.

The functions are pure. `choose_cluster` asks for the clusters that it needs to know, and `find.py` lists them.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Literal, NamedTuple

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup import selection_errors as errors
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterQuery,
    KnownCluster,
    Location,
    is_address,
    split_addresses,
)
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.text import listing


class Search(NamedTuple):
    """A request to list the clusters in a location. With `name` it lists only that one, which is faster."""

    location: Location
    name: str | None = None


class Listing(NamedTuple):
    """The result of a `Search`. It is incomplete if a container engine could not be queried."""

    clusters: Sequence[KnownCluster]
    is_complete: bool = True


class Choice(NamedTuple):
    """The cluster that a command uses.

    Args:
        search: the search that found it. A cluster to delete need not exist.
        name: "" if this tool did not create it.
        addresses: the addresses that selected it, if any.
        is_outside_project: whether it is shown because the project has no cluster.
    """

    search: Search
    name: str = ""
    addresses: tuple[str, ...] = ()
    is_outside_project: bool = False


Listings = Mapping[Search, Listing]

_Origin = Literal["explicit", "environment", "run", "implicit"]
"""What selected a cluster: the command line or its file, only an environment variable, `run`, or nothing."""


def choose_cluster(query: ClusterQuery, listings: Listings) -> Choice | Search:  # noqa: PLR0911 - one for each case
    """Return the cluster, or a search whose result has to be added to `listings` first. The first matching case wins.

    Raises:
        UsageError: no cluster matches, several do, or the command has to name the cluster.
    """
    run = query.run

    # Case 1: the command line has a name or addresses.
    if query.clusters:
        return _choose_specified(query, listings, query.clusters, "explicit")

    # Case 2: the --config file has a name. But a cluster may have been created from it under another name.
    if query.file and query.file.name:
        if run and run.name != query.file.name:
            raise errors.name_conflict_error(query, f'`run` is using the cluster "{run.name}"')
        if query.default not in ("", query.file.name):
            raise errors.name_conflict_error(query, f'VALKEY_BOOTSTRAP_NAME is set to "{query.default}"')
        return _choose_specified(query, listings, (query.file.name,), "explicit")

    # Case 3: the file has no name. It stands for the cluster that `create` or `run` makes of it.
    if query.file and not run:
        if query.default:
            return _choose_specified(query, listings, split_addresses(query.default), "explicit")
        return _choose_specified(query, listings, (ClusterSpec().name,), "implicit")

    # Case 4: a NODE is a full name or an address.
    if not all(node.isdecimal() for node in query.nodes):
        choice = _choose_by_node(query, listings)
        if choice is not None:
            return choice

    # Case 5: the environment variable is set.
    if query.default and not query.file:
        return _choose_specified(query, listings, split_addresses(query.default), "environment")

    # Case 6: `run` started the command. Another location may have a cluster of the same name.
    if run:
        state_root = query.location.state_root if query.has_state_root_flag else run.state_root
        return _choose_named(query, listings, Search(Location(run.runtime, state_root), run.name), "run")

    # Case 7: nothing names a cluster, so there has to be exactly one.
    if query.purpose == "empty":
        raise errors.unnamed_reset_error(query)
    search = Search(query.location)
    if search not in listings:
        return search
    return _choose_only(query, search, listings[search])


def specified_cluster(query: ClusterQuery) -> str:
    """Return the cluster's name or addresses, if they are known without listing clusters. Otherwise ""."""
    return choose_cluster(query, {}).name or ",".join(query.addresses)


def _choose_specified(
    query: ClusterQuery, listings: Listings, refs: tuple[str, ...], origin: _Origin
) -> Choice | Search:
    """Choose by a CLUSTER: one name, or addresses, which may belong to a managed cluster."""
    if not is_address(refs[0]):
        return _choose_named(query, listings, Search(_locate(query, refs[0]), refs[0]), origin)
    if query.purpose == "empty":
        raise errors.unnamed_reset_error(query)
    search = Search(query.location)
    if search not in listings:
        return search
    for cluster in listings[search].clusters:
        if cluster.addresses.issuperset(refs):
            check_access(query, cluster.name, [cluster], origin)
            return Choice(search, cluster.name, refs)
    return Choice(search, addresses=refs)


def _locate(query: ClusterQuery, name: str) -> Location:
    """A child of `run` can name its cluster without repeating the flags that were passed to `run`."""
    run = query.run
    if run is None or run.name != name or query.has_state_root_flag:
        return query.location
    return Location(query.location.runtime if query.has_runtime_flag else run.runtime, run.state_root)


def _choose_named(query: ClusterQuery, listings: Listings, search: Search, origin: _Origin) -> Choice | Search:
    name = search.name
    assert name is not None
    if query.purpose == "delete":
        ClusterSpec(name=name).check()
    for_all = Search(search.location)
    if for_all in listings:
        search = for_all
    if search not in listings:
        return search
    known = listings[search].clusters
    found = [cluster for cluster in known if cluster.name == name]
    check_access(query, name, found, origin)
    if found or query.purpose == "delete":
        return Choice(search, name)
    if search != for_all and listings[search].is_complete:
        return for_all  # the hint suggests other names
    raise errors.unknown_name_error(query, name, known)


def _choose_by_node(query: ClusterQuery, listings: Listings) -> Choice | Search | None:
    """Return None if no NODE identifies a cluster, as with a node id."""
    search = Search(query.location)
    if query.run and any(map(KnownCluster(query.run.name).has_node, query.nodes)):
        search = Search(_locate(query, query.run.name))
    if search not in listings:
        return search
    known = listings[search].clusters

    # Servers come first: `a-sentinel0` may also be a server of the cluster "a-sentinel".
    owners = {cluster.name for cluster in known if any(map(cluster.has_node, query.nodes))}
    owners = owners or {cluster.name for cluster in known if any(map(cluster.has_sentinel, query.nodes))}
    if len(owners) > 1:
        message = f"these nodes belong to different clusters: {listing(query.nodes)}"
        raise UsageError(message, hint="specify nodes from a single cluster")
    if owners:
        return _choose_named(query, listings, Search(search.location, owners.pop()), "explicit")
    addresses = tuple(filter(is_address, query.nodes))
    if addresses:
        return Choice(search, addresses=addresses)
    for node in query.nodes:
        if node in errors.list_names(known) and not node.isdecimal():
            raise errors.cluster_as_node_error(query.argv, node, has_other_nodes=len(query.nodes) > 1)
    return None


def _choose_only(query: ClusterQuery, search: Search, listed: Listing) -> Choice:
    known = listed.clusters
    candidates = _find_candidates(query, known)
    is_outside_project = False
    if not candidates and query.purpose == "show" and listed.is_complete:
        is_outside_project = True
        candidates = _find_candidates(replace(query, project=""), known)
    if not candidates:
        raise errors.no_cluster_error(query, known)
    names = errors.list_names(candidates)
    if len(names) > 1 or not listed.is_complete:
        raise errors.ambiguous_cluster_error(replace(query, project="") if is_outside_project else query, names, known)
    check_access(query, names[0], candidates, "implicit")
    return Choice(search, names[0], is_outside_project=is_outside_project)


def _find_candidates(query: ClusterQuery, clusters: Sequence[KnownCluster]) -> Sequence[KnownCluster]:
    """Return the clusters that a command without a name may mean. Inside a project, only its own count."""
    if query.project:
        clusters = [cluster for cluster in clusters if cluster.in_project or cluster.name == query.project]

    # Case 1: there are only idle kept clusters. The next test run would erase what the user stores in one.
    active = [cluster for cluster in clusters if not cluster.is_idle_kept]
    if not active:
        return ()

    # Case 2: the command is `delete`. The user may mean the cluster that a test run has just named.
    if query.purpose == "delete":
        return clusters

    # Case 3: the project's named cluster wins over temporary ones, unless the command may be part of their tests.
    if any(cluster.name == query.project for cluster in active):
        return [cluster for cluster in active if cluster.name == query.project or not cluster.unrelated]

    # Case 4: nothing speaks for one of them.
    return active


def check_access(query: ClusterQuery, name: str, found: Sequence[KnownCluster], origin: _Origin) -> None:
    """Raise `UsageError` unless the command may use a cluster. `found` has it once per runtime in which it exists."""
    run = query.run
    is_disposable = False
    if run and run.temporary and run.name == name:
        # Case 1: the command has outlived its `run`, and a later one has reused or replaced the kept cluster.
        if any(cluster.kept and cluster.owner_pid not in (None, run.run_pid) for cluster in found):
            raise errors.taken_over_error(name)
        is_disposable = all(cluster.created_at == run.created_at for cluster in found)

    # Case 2: `reset` without a name or a file. It empties only a cluster that `run` created.
    if query.purpose == "empty" and origin in ("environment", "run") and not is_disposable:
        raise errors.unnamed_reset_error(query)

    # Case 3: `delete` without a name under `run`. It deletes only a cluster that `run` created.
    if query.purpose == "delete" and origin == "run" and not is_disposable:
        raise errors.unnamed_deletion_error(name, "`run` did not create it")

    # Case 4: nothing names it. `delete` spares the clusters of other projects, a change those of other repositories.
    if origin == "implicit" and name != query.project:
        for cluster in found:
            if query.purpose == "delete" and cluster.foreign_directory:
                reason = f"it was created outside this project, in `{cluster.foreign_directory}`"
                raise errors.unnamed_deletion_error(name, reason)
            if query.purpose in ("change", "empty") and cluster.other_repository:
                raise errors.other_repository_error(query, cluster)
