"""Copies files within a node's container, which may be stopped and have no shell. All functions block.

The engine can only extract archives there. But an entry replaces a directory of its name, and may be a hard link. That
is enough to empty a directory, and to move files.
"""

from __future__ import annotations

import io
import tarfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from tarfile import TarInfo
from tempfile import TemporaryFile

from valkey_bootstrap.planning.server_config import DATA_DIR, STAGING_DIR
from valkey_bootstrap.runtimes.engine.client import EngineClient
from valkey_bootstrap.runtimes.engine.containers import open_archive, require_container
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors
from valkey_bootstrap.runtimes.state_root import state_errors


def stage_copy(api: EngineClient, name: str, node: str, entry: str, state_root: Path) -> list[TarInfo]:
    """Copy an entry into the staging directory, and return its members."""
    finish_copy(api, name, node)
    # The engine locks the container while it sends, so the archive waits on disk.
    with engine_errors(f"copy {entry} on {node}"), TemporaryFile(dir=state_root) as spool:
        container = require_container(api, name, node)["Id"]
        chunks, _ = api.get_archive(container, f"{DATA_DIR}/{entry}")
        for chunk in chunks:
            with state_errors(state_root):
                spool.write(chunk)
                spool.flush()
        spool.seek(0)
        with tarfile.open(fileobj=spool) as archive:
            members = archive.getmembers()
        spool.seek(0)
        api.put_archive(container, f"{DATA_DIR}/{STAGING_DIR}", spool)
    return members


def finish_copy(api: EngineClient, name: str, node: str, members: Sequence[TarInfo] = (), target: str = "") -> None:
    """Replace `target` with the staged members, if there are any, and empty the staging directory."""
    entries = [TarInfo(target)] if members else []
    for member in members:
        if member.isfile():
            member.type, member.linkname, member.size = tarfile.LNKTYPE, f"{STAGING_DIR}/{member.name}", 0
        member.name = str(PurePosixPath(target, *PurePosixPath(member.name).parts[1:]))
        member.pax_headers = {}
        entries.append(member)
    staging = TarInfo(STAGING_DIR)
    staging.type, staging.mode = tarfile.DIRTYPE, 0o755
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        for entry in (*entries, TarInfo(STAGING_DIR), staging):
            archive.addfile(entry)
    with engine_errors(f"copy files on {node}"):
        api.put_archive(require_container(api, name, node)["Id"], DATA_DIR, buffer.getvalue())


def read_entry_sizes(api: EngineClient, name: str, node: str) -> Counter[str]:
    sizes: Counter[str] = Counter()
    with (
        engine_errors(f"list the files of {node}"),
        open_archive(api, require_container(api, name, node)["Id"], ".") as stream,
        tarfile.open(fileobj=stream, mode="r|") as archive,
    ):
        for member in archive:
            sizes[member.name.removeprefix("./").partition("/")[0]] += member.size
    return sizes
