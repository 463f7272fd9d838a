"""Reads the `nodes.conf` of stopped nodes, and rebuilds a lost one from what other nodes know."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from valkey_bootstrap.operations.nodes.data_files import inspect_data, read_files
from valkey_bootstrap.planning.server_config import NODES_FILE
from valkey_bootstrap.reconcile.rules.rebuild_nodes_conf import is_valid_nodes_conf, rebuild_nodes_conf
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim, parse_claim
from valkey_bootstrap.runtimes.base import Record, Runtime


async def restore_nodes_conf(runtime: Runtime, record: Record, current: Mapping[str, bytes]) -> dict[str, bytes]:
    """Replace the `current` files that are corrupt or missing, and return the new ones. Corrupt files are backed up."""
    restored = await rebuild_lost_nodes_confs(runtime, record, current)
    for name, content in restored.items():
        corrupt = current[name]
        backup = {f"{NODES_FILE}.damaged": corrupt} if corrupt else {}
        await runtime.put(record.name, name, {**backup, NODES_FILE: content})
    return restored


async def rebuild_lost_nodes_confs(runtime: Runtime, record: Record, current: Mapping[str, bytes]) -> dict[str, bytes]:
    """Rebuild the `nodes.conf` of each server that has lost only that file, and is known to another server."""
    corrupt = [name for name, content in current.items() if content and not is_valid_nodes_conf(content)]
    missing = [name for name, content in current.items() if not content]
    data = await inspect_data(runtime, record, missing)
    lost = {*corrupt, *(name for name in missing if not data[name].missing)}
    if not lost:
        return {}
    # Prefer running servers: they know the latest changes, even those that did not bump an epoch.
    peers_with_files = sorted(record.with_files - lost, key=lambda name: (name not in record.running, name))
    files = await read_files(runtime, record.name, peers_with_files, NODES_FILE)
    peer_files = [files[name] for name in peers_with_files]
    contents = {
        node.name: rebuild_nodes_conf(node.addresses.bus_port, peer_files) for node in record.nodes if node.name in lost
    }
    return {name: content for name, content in contents.items() if content}


async def read_claims(runtime: Runtime, cluster: str, names: Iterable[str]) -> dict[str, SlotClaim]:
    """Return the slot claims stored by stopped nodes. Nodes without a readable `nodes.conf` are omitted."""
    return parse_claims(await read_files(runtime, cluster, names, NODES_FILE))


def parse_claims(files: Mapping[str, bytes]) -> dict[str, SlotClaim]:
    claims = {name: parse_claim(content) for name, content in files.items()}
    return {name: claim for name, claim in claims.items() if claim is not None}
