"""Reads and checks the sources of data, all of them before anything is loaded."""

from __future__ import annotations

import json
import os
import shutil
from codecs import BOM_UTF16_BE, BOM_UTF16_LE, iterdecode
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations
from pathlib import Path
from tempfile import TemporaryFile

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.data.files import PIECE
from valkey_bootstrap.data.script import Script
from valkey_bootstrap.data.snapshot import MAGIC, Contents, Snapshot
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.lookup.cluster_query import is_address
from valkey_bootstrap.operations.transfer.save import DESCRIPTION, UNFINISHED, refuse_moved, slot_owners, take_snapshots
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.settings import plain_value
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.slots import slots_text
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.clients import open_clients
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.reconcile.nodes import Unreachable
from valkey_bootstrap.reconcile.rules.migrations import reads_format
from valkey_bootstrap.reconcile.rules.views import Silent

SUFFIXES = (".rdb", ".txt", ".valkey", ".redis")
"""The files that count in a folder without a description."""

LIMITS = {"cluster-databases": "1", "proto-max-bulk-len": "512mb"}
"""The settings that decide whether data fits a cluster, with their defaults."""


@dataclass(slots=True)
class Data:
    """Snapshots with their contents, and scripts with their numbers of commands."""

    snapshots: dict[Snapshot, Contents] = field(default_factory=dict)
    scripts: dict[Script, int] = field(default_factory=dict)

    def refuse_unfit(self, server: ServerInfo, settings: Mapping[str, str], *, modules: bool) -> None:
        """Raise `UsageError` if a cluster with this server and these settings could not take all keys."""
        databases, largest = (int(plain_value(settings.get(key, default))) for key, default in LIMITS.items())
        for snapshot, contents in self.snapshots.items():
            if not reads_format(server, snapshot.format):
                needed = "Valkey 9" if snapshot.format >= 80 else "the Redis that wrote it, or a newer one"
                raise snapshot.unusable(f"has format {snapshot.format}, which {server} cannot read", f"use {needed}")
            if (last := max(contents.keys, default=0)) >= databases:
                hint = f"give it the setting cluster-databases={last + 1}, which needs Valkey 9"
                raise snapshot.unusable(f"has keys in database {last}, which the cluster does not have", hint)
            if contents.largest + 11 > largest:
                hint = f"give it the setting proto-max-bulk-len={contents.largest // 2**20 + 1}mb"
                raise snapshot.unusable("has a value that is larger than the cluster accepts", hint)
            if contents.needs_modules and not modules:
                raise snapshot.unusable(
                    "has keys of modules, and the cluster has none", "use --module, or another image"
                )


@dataclass(slots=True)
class Sources:
    """Paths of files and folders, or HOST:PORT of servers, to which `access` connects."""

    places: Sequence[str]
    access: Access
    _data: Data | None = None

    async def full_names(self) -> tuple[str, ...]:
        """Return the places as a command in any folder has to name them."""
        return tuple([await in_thread(_full_name, place) for place in self.places])

    async def read(self, reporter: Reporter, timeout: float) -> Data:
        """Return the data. It is read once: later calls return what the sources had then."""
        if self._data is None:
            found: list[Snapshot | Script] = []
            for place in self.places:
                if await in_thread(_is_server, place):
                    found += await self._fetch(place, reporter, timeout)
                else:
                    found += await in_thread(_open_place, Path(place))
            files = plural(len(found), "file")
            with reporter.phase("check", f"Checking {files}", f"Checked {files}"):
                self._data = await in_thread(_surveyed, found)
        return self._data

    async def _fetch(self, place: str, reporter: Reporter, timeout: float) -> list[Snapshot]:
        """Take snapshots of a server, or of all primaries of its cluster, into temporary files without names."""
        from valkey_bootstrap.operations.lookup.discover import discover

        addresses = {place: Address.parse(place)}
        async with open_clients(self.access.connect, addresses) as clients:
            if isinstance(view := (await clients.poll_patiently())[place], Silent):
                login = view.code == "login"
                hint = "give its login with --from-password-file and --from-user" if login else ""
                raise Unreachable(f"{place} {view.reason}", code="login-failed" if login else "unreachable", hint=hint)
        cluster = await discover([addresses[place]], self.access) if view.cluster_mode else None
        with ExitStack() as stack, reporter.phase("fetch", f"Fetching from {place}", f"Fetched from {place}") as phase:
            async with open_clients(self.access.connect, cluster.addresses if cluster else addresses) as clients:
                owners = await slot_owners(cluster, clients) if cluster else {place: view}
                files = {name: stack.enter_context(await in_thread(TemporaryFile)) for name in owners}
                await take_snapshots(clients, files, phase, timeout=timeout)
                if cluster:
                    await refuse_moved(cluster, clients, owners)
            return [await in_thread(Snapshot, name, file) for name, file in files.items()]


def _is_server(place: str) -> bool:
    return is_address(place) and not Path(place).exists()


def _full_name(place: str) -> str:
    if _is_server(place):
        return place
    return str(Path(place).resolve())


def _open_place(path: Path) -> list[Snapshot | Script]:
    try:
        return [_open_file(file) for file in (_files_in(path) if path.is_dir() else [path])]
    except (OSError, UnicodeError) as error:
        place, reason = getattr(error, "filename", None) or path, getattr(error, "strerror", None) or error
        raise UsageError(f"`{place}` cannot be read: {reason}", code="bad-source") from error


def _files_in(folder: Path) -> Iterator[Path]:
    files = sorted(file for file in folder.iterdir() if not file.name.startswith("."))
    suffixes = {file.suffix for file in files}
    reason, hint = "", ""
    if UNFINISHED in suffixes:
        reason, hint = "is from a `save` that did not finish", "save again"
    elif ".manifest" in suffixes or folder / "appendonlydir" in files:
        reason = "has append-only files, whose snapshots lack the latest writes"
        hint = "name its dump.rdb if the server has stopped, or HOST:PORT of the running server"
    elif not suffixes & set(SUFFIXES):
        reason = f"has no files that end in {', '.join(SUFFIXES)}"
    elif folder / DESCRIPTION in files:
        try:
            files = sorted(
                {*files, *(folder / name for name in json.loads((folder / DESCRIPTION).read_text())["files"])}
            )
        except (ValueError, LookupError, TypeError):
            reason = f"has a damaged {DESCRIPTION}"
    if reason:
        raise UsageError(f"`{folder}` {reason}", code="bad-source", hint=hint)
    return (file for file in files if file.suffix in SUFFIXES)


def _open_file(path: Path) -> Snapshot | Script:
    with path.open("rb") as file, ExitStack() as stack:
        begin = file.peek(9)[:9]
        kind = Snapshot if MAGIC.match(begin) else Script
        wide = begin.startswith((BOM_UTF16_LE, BOM_UTF16_BE))
        if not wide and os.fstat(file.fileno()).st_size > 4 * PIECE:
            return kind(str(path), file)
        # A pipe cannot be read twice, PowerShell writes UTF-16, and a small file may be edited while tests run.
        copy = stack.enter_context(TemporaryFile())
        if wide:
            copy.writelines(text.encode() for text in iterdecode(iter(partial(file.read, 1 << 20), b""), "utf-16"))
        shutil.copyfileobj(file, copy)
        copy.flush()
        return kind(str(path), copy)


def _surveyed(files: Sequence[Snapshot | Script]) -> Data:
    snapshots = {file: file.survey(with_slots=len(files) > 1) for file in files if isinstance(file, Snapshot)}
    for one, other in combinations(snapshots, 2):
        if both := snapshots[one].slots & snapshots[other].slots:
            hint = "give one file of each shard, not those of its replicas; or load them one after the other"
            raise one.unusable(f"and `{other.name}` both have keys in {slots_text(both)}", hint)
    return Data(snapshots, {file: file.survey() for file in files if isinstance(file, Script)})
