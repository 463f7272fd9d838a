"""Reads the `nodes.conf` of stopped nodes, and rebuilds a lost one from what other nodes know."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from valkey_bootstrap.operations.nodes.data_files import inspect_data, read_files
from valkey_bootstrap.planning.configuration import NODES_FILE
from valkey_bootstrap.reconcile.rules.rebuild_nodes_conf import is_whole, rebuilt
from valkey_bootstrap.reconcile.rules.slot_claims import SlotClaim, read_claim
from valkey_bootstrap.runtimes.base import Record, Runtime


async def restore_identities(runtime: Runtime, record: Record, present: Mapping[str, bytes]) -> dict[str, bytes]:
    """Replace the `current` files that are corrupt or missing, and return the new ones. Corrupt files are backed up."""
    found = await new_nodes_files(runtime, record, present)
    for name, content in found.items():
        damaged = present[name]
        kept = {f"{NODES_FILE}.damaged": damaged} if damaged else {}
        await runtime.put(record.name, name, {**kept, NODES_FILE: content})
    return found


async def new_nodes_files(runtime: Runtime, record: Record, present: Mapping[str, bytes]) -> dict[str, bytes]:
    """Rebuild the `nodes.conf` of each server that has lost only that file, and is known to another server."""
    damaged = [name for name, content in present.items() if content and not is_whole(content)]
    gone = [name for name, content in present.items() if not content]
    data = await inspect_data(runtime, record, gone)
    lost = {*damaged, *(name for name in gone if not data[name].missing)}
    if not lost:
        return {}
    # Prefer running servers: they know the latest changes, even those that did not bump an epoch.
    witnesses = sorted(record.with_files - lost, key=lambda name: (name not in record.running, name))
    files = await read_files(runtime, record.name, witnesses, NODES_FILE)
    others = [files[name] for name in witnesses]
    found = {node.name: rebuilt(node.addresses.bus_port, others) for node in record.nodes if node.name in lost}
    return {name: content for name, content in found.items() if content}


async def read_claims(runtime: Runtime, cluster: str, names: Iterable[str]) -> dict[str, SlotClaim]:
    """Return the slot claims stored by stopped nodes. Nodes without a readable `nodes.conf` are omitted."""
    return parse_claims(await read_files(runtime, cluster, names, NODES_FILE))


def parse_claims(files: Mapping[str, bytes]) -> dict[str, SlotClaim]:
    claims = {name: read_claim(content) for name, content in files.items()}
    return {name: claim for name, claim in claims.items() if claim is not None}
