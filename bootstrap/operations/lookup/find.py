"""Finds the cluster and the nodes that a command or an API call refers to."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.errors import RuntimeUnavailable, UsageError
from valkey_bootstrap.operations.lookup.cluster_query import ClusterQuery, KnownCluster, choose_cluster
from valkey_bootstrap.operations.lookup.host_names import by_host_names
from valkey_bootstrap.operations.observe.status import describe_nodes
from valkey_bootstrap.operations.security.protection import open_deployment
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Access, Deployment, resolve_node
from valkey_bootstrap.runtimes import Inventory, ListedCluster, list_clusters
from valkey_bootstrap.runtimes.base import Record

DIAL_SECONDS = 1.0
"""How long to wait for a server to accept a connection before its address is considered free."""


async def find_any(
    query: ClusterQuery, runtime: str = "auto", *, state_root: str | None = None, stopped: bool = True
) -> ListedCluster | tuple[str, ...]:
    """Return the managed cluster that the query selects, or the query's addresses if they belong to none.

    Args:
        stopped: whether an address also matches a stopped cluster, provided that no other server responds there. The
            match may not be the cluster that the caller expects, so callers that delete data must pass False.

    Raises:
        UsageError: no cluster matches, or several do.
        Conflict: the cluster's record cannot be read.
        RuntimeUnavailable: an engine cannot be queried, and either no cluster was found or the query has no name.
    """
    if query.name:
        # Looking up one name is faster than listing all clusters. It also raises an error for an unreadable record,
        # whereas a listing skips that cluster.
        inventory = await list_clusters(runtime, state_root=state_root, name=query.name)
        if inventory.found:
            return only(inventory.found, query.name)
    try:
        inventory = await list_clusters(runtime, state_root=state_root)
    except RuntimeUnavailable:
        if query.clusters and not query.name:
            # The addresses alone are enough to reach external servers.
            return query.clusters
        raise
    known = [known_cluster(each.record) for each in inventory.found]
    try:
        chosen = choose_cluster(query, known, complete=not inventory.errors)
    except UsageError as error:
        _raise_if_engine_failed(error, inventory.errors, known)
        _mention_stopped_engine(error, inventory, query.name)
        raise
    if isinstance(chosen, tuple):
        if not stopped:
            return chosen
        return await _stopped_at(chosen, inventory.found) or chosen
    found = only([each for each in inventory.found if each.record.name == chosen], chosen)
    if found.record.error:
        raise found.record.error
    if query.addresses and await _are_foreign(query.addresses, found):
        return query.addresses
    return found


def _raise_if_engine_failed(
    error: UsageError, failures: Sequence[RuntimeUnavailable], known: Sequence[KnownCluster]
) -> None:
    """Raise an engine failure in preference to `error`, since that engine may be running the cluster."""
    if error.code == "which-cluster" and known:
        for failure in failures:
            failure.hint = f"name the cluster, for example `-c {known[0].name}`; or {failure.hint}"
    raise_first(failures)


def _mention_stopped_engine(error: UsageError, inventory: Inventory, name: str) -> None:
    """Extend the hint for a missing cluster: it may belong to an engine that is not running."""
    if not inventory.stopped_engine or error.code != "no-such-cluster":
        return
    cluster = f'"{name}"' if name else "it"
    start_engine = f"start Docker if {cluster} runs in containers"
    if inventory.found:
        error.hint = f"{start_engine}; {error.hint}"
    else:
        error.hint = f"{start_engine}; or {error.hint}"


async def open_found(found: ListedCluster | tuple[str, ...], access: Access, *, every_seed: bool = False) -> Deployment:
    """Return the deployment for a result of `find_cluster_or_seeds`.

    Raises:
        Unreachable: no server responds at these addresses.
    """
    if isinstance(found, ListedCluster):
        return await open_deployment(found.record, found.runtime, access)
    from valkey_bootstrap.operations.lookup.discover import discover
    from valkey_bootstrap.operations.lookup.server_addresses import parse_targets

    return await discover([target.address for target in parse_targets(found)], access, every_seed=every_seed)


async def _stopped_at(addresses: Sequence[str], found: Sequence[ListedCluster]) -> ListedCluster | None:
    """Return the stopped cluster with these addresses. None if there are several, or if a server responds there."""
    stopped = [each for each in found if not each.record.running and _spellings(each.record).issuperset(addresses)]
    if len(stopped) != 1:
        return None
    return None if await _any_accepts(addresses) else stopped[0]


async def _are_foreign(addresses: Sequence[str], found: ListedCluster) -> bool:
    """Return whether the addresses belong to stopped nodes of the cluster, and another server is now using one."""
    record = found.record
    nodes = [node.name for node in record.nodes if not node.addresses.spellings.isdisjoint(addresses)]
    if not record.running.isdisjoint(nodes):
        return False
    running = await found.runtime.are_running(record.name, nodes)
    return set(running.values()) == {False} and await _any_accepts(addresses)


async def _any_accepts(addresses: Sequence[str]) -> bool:
    from valkey_bootstrap.runtimes.port_probes import LocalOrigin

    for address in map(Address.parse, addresses):
        dial = await LocalOrigin().dial(address.host, address.port, timeout=DIAL_SECONDS)
        if dial.outcome == "open":
            return True
    return False


def known_cluster(record: Record) -> KnownCluster:
    """Return the name and the addresses by which a command line can refer to a recorded cluster."""
    if not record.running:
        return KnownCluster(record.name)
    return KnownCluster(record.name, _spellings(record))


def _spellings(record: Record) -> frozenset[str]:
    return frozenset().union(*(node.addresses.spellings for node in record.nodes))


def only(found: Sequence[ListedCluster], name: str) -> ListedCluster:
    """Return the only cluster with this name. Raises `UsageError` if several runtimes have one."""
    if len(found) == 1:
        return found[0]
    kinds = listing([each.record.runtime for each in found])
    raise UsageError(
        f'there are {len(found)} clusters "{name}": {kinds}',
        code="which-cluster",
        hint=f"choose one with --runtime {found[0].record.runtime} or --runtime {found[1].record.runtime}",
    )


def raise_first(errors: Sequence[RuntimeUnavailable]) -> None:
    """Raise `RuntimeUnavailable` if an engine could not be queried.

    That engine may have clusters, so "there is no cluster" would be a guess.
    """
    if errors:
        raise errors[0]


async def find_node(deployment: Deployment, ref: str | int) -> Node:
    """Return the node that a name, an index, a ``host:port`` or a node id prefix refers to."""
    names = await by_host_names(deployment, [ref])
    ref = names.get(ref, ref)
    try:
        return resolve_node(ref, deployment.nodes)
    except UsageError:
        # The reference may be a node id. Ids are queried only as a fallback, since a name must work even if no node
        # responds.
        async with deployment.clients() as clients:
            rows = describe_nodes(deployment, await clients.poll())
        return resolve_node(ref, deployment.nodes, {row.name: row.id for row in rows})
