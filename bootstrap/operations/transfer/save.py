"""Takes RDB snapshots from running servers, as a replica would, and saves a cluster's snapshots in a directory."""

from __future__ import annotations

import errno
import json
import os
from collections.abc import Callable, Collection, Coroutine, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path
from typing import IO, Any

import anyio

from valkey_bootstrap import clock
from valkey_bootstrap.concurrency import in_thread, run_concurrently, run_per_node, run_shielded
from valkey_bootstrap.data.file_types import write_all
from valkey_bootstrap.data.rdb_format import FULLY_KNOWN_VERSIONS
from valkey_bootstrap.data.snapshot import Snapshot, UnsupportedData
from valkey_bootstrap.data.snapshot_summary import scan_snapshot
from valkey_bootstrap.errors import Conflict, NodeFailed, NotConverged, UsageError
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.context import begin_operation
from valkey_bootstrap.operations.observe.status import not_healthy_error
from valkey_bootstrap.operations.state.policy_table import Intent
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.slots import is_partition
from valkey_bootstrap.reconcile.config_overrides import ConfigOverride, apply_override, external_override, read_journals
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.commands import UNPAUSE, write_pause_command
from valkey_bootstrap.reconcile.rules.temporary_settings import MARKERS
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, parse_info, responding_servers
from valkey_bootstrap.text import listing, plural

MANIFEST_FILE = "saved.json"
PARTIAL_SUFFIX = ".part"

PAUSE_SECONDS = 10.0
"""The maximum time for which servers pause writes, even if this process is killed."""


@dataclass(frozen=True, slots=True)
class Saved:
    """The result of `save`.

    Args:
        name: the cluster's name.
        folder: the directory that contains the files.
        files: the name of each snapshot -> its size in bytes.
        keys: how many keys the primaries had just before the snapshots.
        paused: how many seconds writes were paused for; None if they were not paused.
    """

    name: str
    folder: str
    files: Mapping[str, int]
    keys: int
    paused: float | None

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {"format_version": FORMAT_VERSION, **asdict(self)}


async def slot_owners(cluster: Deployment, clients: Clients) -> dict[str, NodeView]:
    """Poll the nodes, and call `require_slot_owners`."""
    return require_slot_owners(cluster, await clients.poll_with_retries())


def require_slot_owners(cluster: Deployment, views: Views) -> dict[str, NodeView]:
    """Return the primaries with slots. Raises `Conflict` unless each slot has exactly one. Replicas may be down."""
    owners = {name: view for name, view in responding_servers(views).items() if view.slots}
    fully_covered = is_partition(sorted(pair for view in owners.values() for pair in view.slots))
    moving = any(view.open_slots for view in owners.values())
    if moving or not fully_covered:
        error = not_healthy_error(cluster, cluster.topology.check_converged(views), len(views))
        if moving:
            error.cli_hint = f"if slots are being migrated, try again afterward; otherwise {error.cli_hint}"
        raise error
    return owners


async def take_snapshots(
    clients: Clients,
    store: Callable[[str, bytes], None],
    phase: PhaseReporter,
    *,
    timeout: float,
    pause_writes: bool = False,
) -> float | None:
    """Take a snapshot of each server. With `pause_writes`, return how long writes were paused.

    `store` is called in a worker thread with the name of a server and the next chunk of its snapshot.
    """
    await _wait_for_background_saves(clients, phase, timeout)
    waiting = set(clients.names)
    all_started = anyio.Event()
    sizes = dict.fromkeys(clients.names, 0)
    started_at = anyio.current_time()
    paused: float | None = None

    def on_started(name: str) -> None:
        waiting.discard(name)
        if not waiting:
            all_started.set()

    async def write(name: str, chunk: bytes) -> None:
        await in_thread(store, name, chunk)
        sizes[name] += len(chunk)
        phase.progress(0, f"{sum(sizes.values()) / 1e6:.0f} MB")

    async def take_snapshot(name: str) -> None:
        async with clients.streaming(name) as connection:
            await connection.snapshot(partial(write, name), partial(on_started, name), timeout)

    async def end_pause() -> None:
        nonlocal paused
        with anyio.move_on_after(PAUSE_SECONDS - (anyio.current_time() - started_at)):
            await all_started.wait()
        if waiting or anyio.current_time() - started_at >= PAUSE_SECONDS:
            message = f"the {PAUSE_SECONDS:g} s write pause expired before all snapshots started: {listing([*waiting])}"
            raise NotConverged(message, code="pause-ended", hint="try again, or omit --same-moment")
        await clients.run_checked({name: [UNPAUSE] for name in clients.names})
        paused = anyio.current_time() - started_at

    phase.progress(0, "servers may wait 5 s before starting")
    tasks: list[Callable[[], Coroutine[Any, Any, None]]] = [partial(take_snapshot, name) for name in clients.names]
    try:
        if pause_writes:
            pause = write_pause_command(PAUSE_SECONDS)
            await clients.run_checked({name: [pause] for name in clients.names})
            tasks.append(end_pause)
        await run_concurrently(tasks)
    finally:
        if pause_writes and paused is None:
            await run_shielded(partial(run_per_node, clients.names, lambda name: clients.run(name, UNPAUSE)))
    return paused


def _store_chunk(files: Mapping[str, IO[bytes]], name: str, chunk: bytes) -> None:
    try:
        write_all(files[name], chunk)
    except OSError as error:
        raise _write_error(f"the snapshot of {name}", error) from error


async def _wait_for_background_saves(clients: Clients, phase: PhaseReporter, timeout: float) -> None:
    """Wait for background saves and AOF rewrites. A busy server would delay the snapshot, or send an older one."""
    busy = list(clients.names)
    with anyio.move_on_after(timeout):
        while True:
            replies = await clients.run_checked({name: [("INFO", "persistence")] for name in clients.names})
            infos = {name: parse_info(str(reply)) for name, (reply,) in replies.items()}
            saving = ("rdb_bgsave_in_progress", "aof_rewrite_in_progress")
            busy = [name for name, info in infos.items() if "1" in map(info.get, saving)]
            if not busy:
                return
            phase.progress(0, f"{listing(busy, 3)} is still saving to disk")
            await anyio.sleep(0.1)
    raise NotConverged(f"{listing(busy)} is still saving to disk after {timeout:g} s", hint="raise --timeout")


async def refuse_moved_slots(cluster: Deployment, clients: Clients, before: Mapping[str, NodeView]) -> None:
    """Raise `Conflict` if slots have changed owners, because the snapshots may then lack their keys."""
    current = await slot_owners(cluster, clients)
    if {view.slots for view in current.values()} != {view.slots for view in before.values()}:
        raise Conflict(
            "slots moved while the snapshots were being taken", code="busy", hint="run the same command again"
        )


async def _immediate_sync_override(cluster: Deployment, primaries: Clients, reporter: Reporter) -> ConfigOverride:
    if cluster.runtime:
        return ConfigOverride({key: value for key, value in MARKERS.items() if key in cluster.configured})
    command = f"valkey-bootstrap save DIR -c {cluster.name}"
    return await external_override(primaries, reporter, command, lambda _: {"repl-diskless-sync-delay": "0"})


async def save(
    deployment: Deployment, directory: Path, reporter: Reporter, *, same_moment: bool, timeout: float
) -> Saved:
    """Write a snapshot of each primary and a manifest, then rename the snapshots to their final names."""
    async with begin_operation(deployment, Intent("save"), reporter) as ctx:
        clients = ctx.clients
        cluster = ctx.deployment
        owners = await slot_owners(cluster, clients)
        paths = {name: _snapshot_path(name, directory) for name in owners}
        with ExitStack() as stack:
            primaries = clients.only(owners)
            # This raises an error if another `save` of these servers is in progress.
            await read_journals(primaries)
            await in_thread(_clear_killed_save, directory, clients.names)
            files = await in_thread(_open_part_files, directory, paths, stack)
            override = await _immediate_sync_override(cluster, primaries, reporter)
            total = plural(len(owners), "primary", "primaries")
            with reporter.phase("save", f"Saving {total}", f"Saved {total}") as phase:
                async with apply_override(override, primaries, reporter):
                    store = partial(_store_chunk, files)
                    paused = await take_snapshots(primaries, store, phase, timeout=timeout, pause_writes=same_moment)
            await refuse_moved_slots(cluster, clients, owners)
            sizes = {paths[name].name: file.tell() for name, file in files.items()}
            keys = sum(view.key_count for view in owners.values())
            saved = Saved(cluster.name, str(directory), sizes, keys, paused)
            try:
                unreadable = await in_thread(
                    _finalize_backup, saved, {paths[name]: file for name, file in files.items()}
                )
            except OSError as error:
                raise _write_error(f"`{directory}`", error) from error
    for reason in unreadable:
        reporter.warn(f"`load` cannot read this backup: {reason}; a server of the same version can start from it")
    return saved


def _snapshot_path(node: str, directory: Path) -> Path:
    return directory / f"{node.replace(':', '-')}.rdb"


def _clear_killed_save(directory: Path, nodes: Collection[str]) -> None:
    """Empty a directory if it contains only the leftovers of a killed `save` of these nodes."""
    snapshots = {_snapshot_path(node, directory) for node in nodes}
    parts = {path.with_suffix(PARTIAL_SUFFIX) for path in snapshots}
    # If the directory is unreadable, `_open_part_files` reports it.
    with suppress(OSError):
        entries = set(directory.iterdir())
        leftovers = parts
        if directory / MANIFEST_FILE in entries:
            # The `save` was killed while renaming the snapshots.
            leftovers = parts | snapshots | {directory / MANIFEST_FILE}
        if entries & parts and entries <= leftovers:
            for path in sorted(entries, key=lambda path: path in parts):
                path.unlink()


def _open_part_files(directory: Path, paths: Mapping[str, Path], stack: ExitStack) -> dict[str, IO[bytes]]:
    """Create a file for each node that only this user can read. `stack` removes those that were not renamed."""
    files: dict[str, IO[bytes]] = {}
    try:
        directory.mkdir(parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise Conflict(
                f"the directory `{directory}` is not empty",
                code="folder-taken",
                hint="specify a new or empty directory",
            )
        for name, path in paths.items():
            part = path.with_suffix(PARTIAL_SUFFIX)
            private = partial(os.open, mode=0o600)
            file = open(part, "x+b", buffering=0, opener=private)  # noqa: SIM115
            # The stack closes the file first: Windows neither removes nor renames a file that is open or mapped.
            stack.callback(part.unlink, missing_ok=True)
            files[name] = stack.enter_context(file)
    except OSError as error:
        raise _write_error(f"`{directory}`", error) from error
    return files


def _finalize_backup(saved: Saved, files: Mapping[Path, IO[bytes]]) -> list[str]:
    """Verify the snapshots and give them their final names. Return why `load` cannot read some intact ones."""
    unreadable = []
    for path, file in files.items():
        try:
            with closing(Snapshot(path.name, file)) as snapshot:
                _verify_snapshot(snapshot)
        except UnsupportedData as error:
            unreadable.append(error.message)
        except UsageError as error:
            raise NodeFailed(f"the snapshot {error.message}", hint="run the same command again") from error
        os.fsync(file.fileno())
        file.close()
    manifest = {**saved.as_dict(), "saved_at": clock.now().isoformat(timespec="seconds")}
    del manifest["folder"]
    Path(saved.folder, MANIFEST_FILE).write_text(json.dumps(manifest, indent=2) + "\n")
    for path in files:
        path.with_suffix(PARTIAL_SUFFIX).rename(path)
    return unreadable


def _verify_snapshot(snapshot: Snapshot) -> None:
    """Read as much of a snapshot as may contain unknown data. A full read takes about a second per million keys."""
    if not snapshot.is_intact():
        raise snapshot.source_error("is truncated or damaged: checksum mismatch")
    if snapshot.rdb_version in FULLY_KNOWN_VERSIONS:
        next(snapshot.read_keys(), None)
    else:
        scan_snapshot(snapshot)


def _write_error(subject: str, error: OSError) -> UsageError:
    hint = "free some space, or use a directory on another disk" if error.errno in (errno.ENOSPC, errno.EDQUOT) else ""
    return UsageError(f"cannot write {subject}: {error.strerror or error}", code="bad-folder", hint=hint)
