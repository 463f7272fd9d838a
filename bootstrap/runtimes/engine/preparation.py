"""Prepares clusters: checks that the planned names and ports are free, creates the network, and stores the record.

The functions block.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime

from docker import APIClient
from docker.errors import APIError, NotFound
from docker.types import IPAMConfig, IPAMPool

from valkey_bootstrap.errors import Taken
from valkey_bootstrap.planning.plan import Plan, PlannedNode, SymbolValues, fill_symbols
from valkey_bootstrap.planning.ports import taken_error
from valkey_bootstrap.planning.subnets import Network
from valkey_bootstrap.runtimes import daemons
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.engine.facts import find_place, taken_ports
from valkey_bootstrap.runtimes.engine.failures import engine_errors, name_taken, said_by
from valkey_bootstrap.runtimes.engine.images import Images
from valkey_bootstrap.runtimes.engine.inventory import find_network, list_records
from valkey_bootstrap.runtimes.file_locks import deleted_meanwhile
from valkey_bootstrap.runtimes.records import amended_record, newcomers, record_text
from valkey_bootstrap.runtimes.stored_state import StoredState


def prepare_network(api: APIClient, images: Images, plan: Plan, owner: int | None) -> SymbolValues:
    """Create the network of a cluster, whose labels hold the record."""
    assert plan.network is not None, "containers are planned with a network"
    existing = find_network(api, plan.name)
    _refuse_foreign_objects(api, plan)
    facts = _facts(images, plan)
    if existing is None:
        created_at = datetime.now(UTC).isoformat()
        sources = plan.sources
        for record in list_records(api, plan.name):
            # Only the network was removed. The cluster predates this process.
            created_at = record.created_at
            owner = None
            sources = record.sources
        recorded = replace(fill_symbols(plan, facts), sources=sources)
        with engine_errors(f"create the network {plan.network.name}"):
            _make_network(api, plan.network, recorded, created_at, owner)
    return facts


def replace_record(api: APIClient, images: Images, plan: Plan) -> None:
    """Record the nodes and the specification of a plan."""
    existing = _existing_record(api, plan.name)
    _refuse_foreign_objects(api, plan)
    _refuse_taken(api, newcomers(plan, existing))
    bound = fill_symbols(plan, _facts(images, plan))
    _renew_record(api, plan.name, amended_record(bound, existing))


def replace_state(api: APIClient, name: str, state: StoredState) -> None:
    _renew_record(api, name, record_text(replace(_existing_record(api, name), state=state)))


def _existing_record(api: APIClient, name: str) -> Record:
    for record in list_records(api, name):
        return record
    raise deleted_meanwhile(name)


def _renew_record(api: APIClient, name: str, record: str) -> None:
    """Store a record in the labels of a new volume, and remove older ones."""
    wanted = labels.record_labels(name, record)
    with engine_errors(f"store the record of {name}"):
        found = api.volumes(filters={"label": f"{labels.CLUSTER}={name}"}).get("Volumes") or ()
        stored = {labels.generation_of(each["Labels"]): each for each in found if labels.GENERATION in each["Labels"]}
        latest = max(stored, default=0)
        if not stored or stored[latest]["Labels"].get(labels.RECORD) != wanted[labels.RECORD]:
            _store_record(api, name, latest + 1, wanted)
            latest += 1
        # Remove older record volumes, including any left by a command that was killed at this point.
        for each in (stored[number] for number in stored if number < latest):
            with suppress(NotFound):
                api.remove_volume(each["Name"])


def _store_record(api: APIClient, name: str, generation: int, wanted: Mapping[str, str]) -> None:
    volume = labels.renewal_name(name, generation)
    api.create_volume(volume, labels={**wanted, labels.GENERATION: str(generation)})
    # If the volume existed already, the engine returned it with its old labels.
    made = api.inspect_volume(volume)
    if (made.get("Labels") or {}).get(labels.RECORD) != wanted[labels.RECORD]:
        raise name_taken("volume", [volume])


def _refuse_taken(api: APIClient, nodes: Sequence[PlannedNode]) -> None:
    """Raise `PortTaken` if a port that these nodes publish is in use."""
    wanted = {each.port for node in nodes if node.container for each in node.container.published}
    if not wanted:
        return
    with engine_errors("list the ports in use"):
        containers = api.containers(all=True)
        place = find_place(api.info(), containers)
    taken = taken_ports(containers, place)
    found = {port: taken[port] for port in wanted if port in taken}
    if found:
        raise taken_error(found)


def _facts(images: Images, plan: Plan) -> SymbolValues:
    mapped = {address for node in plan.nodes if node.container for _, address in node.container.hosts}
    if "host-gateway" not in mapped:
        return SymbolValues({})
    return SymbolValues({"host_gateway": images.host_gateway(plan.server)})


def _refuse_foreign_objects(api: APIClient, plan: Plan) -> None:
    """Raise `Conflict` if a resource with a planned name exists and does not belong to the cluster."""
    assert plan.network is not None
    containers = {node.name for node in plan.nodes}
    volumes = {node.container.volume for node in plan.nodes if node.container and node.container.volume}
    with engine_errors("list networks, containers and volumes"):
        found = [
            *(("network", each["Name"], each) for each in api.networks(names=[plan.network.name])),
            *(("container", each["Names"][0].lstrip("/"), each) for each in api.containers(all=True)),
            *(("volume", each["Name"], each) for each in api.volumes().get("Volumes") or ()),
        ]
    planned = {"network": {plan.network.name}, "container": containers, "volume": volumes}
    foreign: dict[str, list[str]] = {}
    for kind, name, each in found:
        if name in planned[kind] and (each.get("Labels") or {}).get(labels.CLUSTER) != plan.name:
            foreign.setdefault(kind, []).append(name)
    for kind, names in foreign.items():
        raise name_taken(kind, sorted(names))


def _make_network(api: APIClient, network: Network, plan: Plan, created_at: str, owner: int | None) -> None:
    try:
        api.create_network(
            network.name,
            driver="bridge",
            ipam=IPAMConfig(
                pool_configs=[IPAMPool(subnet=network.subnet, iprange=network.clients, gateway=network.gateway)]
            ),
            labels=labels.network_labels(plan, created_at=created_at, owner=daemons.owner(owner) if owner else {}),
            check_duplicate=True,
        )
    except APIError as error:
        if "overlap" in said_by(error):
            raise Taken(
                f"another network has just taken the subnet {network.subnet}",
                code="subnet-taken",
                hint="remove that network, and run the same command again",
            ) from error
        raise
