"""Looks at the files of stopped servers before they start, for losses that a server itself would not notice."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.operations.servers.keeping_keys import read_files
from valkey_bootstrap.operations.servers.programs import base_file
from valkey_bootstrap.planning.configuration import NODES_FILE, append_only_index, saves_every_write, snapshot_file
from valkey_bootstrap.reconcile.rules.lost_identity import is_whole, rebuilt
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.records import spec_of


async def restore_identities(runtime: Runtime, record: Record, names: Collection[str]) -> frozenset[str]:
    """Give servers a new `nodes.conf` if theirs is damaged or gone, and return their names. A damaged one is kept."""
    found = await new_nodes_files(runtime, record, names)
    for name, content in found.items():
        damaged = await runtime.read(record.name, name, NODES_FILE)
        kept = {f"{NODES_FILE}.damaged": damaged} if damaged else {}
        await runtime.put(record.name, name, {**kept, NODES_FILE: content})
    return frozenset(found)


async def new_nodes_files(runtime: Runtime, record: Record, names: Collection[str]) -> dict[str, bytes]:
    """Return a `nodes.conf` for each of these servers that has lost only that file, and that another one knows."""
    present = await read_files(runtime, record.name, names, NODES_FILE)
    damaged = [name for name, content in present.items() if content and not is_whole(content)]
    gone = [name for name, content in present.items() if not content]
    lost = {*damaged, *await _with_data(runtime, record, gone)}
    if not lost:
        return {}
    # A running server knows of the latest changes, even of those that have raised no epoch.
    witnesses = sorted(record.with_files - lost, key=lambda name: (name not in record.running, name))
    files = await read_files(runtime, record.name, witnesses, NODES_FILE)
    others = [files[name] for name in witnesses]
    found = {node.name: rebuilt(node.addresses.bus_port, others) for node in record.nodes if node.name in lost}
    return {name: content for name, content in found.items() if content}


async def _with_data(runtime: Runtime, record: Record, names: Iterable[str]) -> list[str]:
    settings = spec_of(record).settings
    file = append_only_index(settings) if saves_every_write(settings) else snapshot_file(settings)
    beginnings = await _first_bytes(runtime, record, dict.fromkeys(names, file))
    return [name for name, beginning in beginnings.items() if beginning]


async def without_base(runtime: Runtime, record: Record, names: Iterable[str]) -> dict[str, str]:
    """Return the servers whose append-only files begin with a snapshot that is empty or gone, each with a sentence.

    A server takes an empty one for one without keys, and starts.
    """
    settings = spec_of(record).settings
    if not saves_every_write(settings):
        return {}
    index = append_only_index(settings)
    lists = await read_files(runtime, record.name, names, index)
    bases = {name: base_file(index, content) for name, content in lists.items()}
    snapshots = {name: file for name, file in bases.items() if file.endswith(".rdb")}
    beginnings = await _first_bytes(runtime, record, snapshots)
    return {name: f"{snapshots[name]} is empty or gone" for name, beginning in beginnings.items() if not beginning}


async def _first_bytes(runtime: Runtime, record: Record, files: Mapping[str, str]) -> Mapping[str, bytes]:
    """Return the first byte of a file of each node. `files` is by node."""
    found, errors = await run_per_node(files, lambda name: runtime.read_beginning(record.name, name, files[name], 1))
    if errors:
        raise next(iter(errors.values()))
    return found
