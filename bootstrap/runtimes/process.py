"""Runs servers as local processes, with one directory per cluster under a state root.

``<root>/<cluster>/cluster.json`` is the cluster's record. Each node has a subdirectory next to it, with its
configuration, data and log. A new cluster's directory has a temporary name until it contains the record, so a directory
without a record was not created by this tool and is left alone.

Every command imports this module, and many only read a record. Modules needed only for changes are imported lazily.
"""

from __future__ import annotations

import os
import platform
import shlex
import shutil
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import partial, wraps
from pathlib import Path
from typing import Any, NamedTuple, ParamSpec, TypeVar

import anyio

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import Conflict, NodeFailed, RuntimeUnavailable
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.configuration import (
    ACL_FILE,
    CONFIG_FILE,
    NODES_FILE,
    SENTINEL_FILE,
    identity_file,
    program_arguments,
)
from valkey_bootstrap.planning.plan import Plan, PlannedNode, SymbolValues
from valkey_bootstrap.planning.ports import lasting_holders, taken_error
from valkey_bootstrap.planning.site import Host, ServerInfo, Site
from valkey_bootstrap.planning.spec import Pull, given_ports
from valkey_bootstrap.runtimes import daemons
from valkey_bootstrap.runtimes.base import (
    LOG_LINES,
    NOTHING,
    STOP_SECONDS,
    Action,
    ProbeOrigin,
    Record,
    Secrets,
    no_network,
)
from valkey_bootstrap.runtimes.binaries import find_server, server_environment
from valkey_bootstrap.runtimes.binary_probes import written_format
from valkey_bootstrap.runtimes.exit_wait import await_end
from valkey_bootstrap.runtimes.file_locks import claimed, deleted_meanwhile, root_of, state_error, state_errors
from valkey_bootstrap.runtimes.nodes_conf import for_another_program, with_equal_shards
from valkey_bootstrap.runtimes.records import (
    amended_record,
    dump_record,
    load_program,
    load_record,
    newcomers,
    program_text,
    record_text,
    reserved_ports,
    with_programs,
)
from valkey_bootstrap.runtimes.secret_files import FOLDER, store_files, stored_files
from valkey_bootstrap.runtimes.servers import Server, ServerState
from valkey_bootstrap.runtimes.stored_state import StoredState

RECORD_FILE = "cluster.json"
PROGRAM_FILE = "program.json"
PORTS_LOCK = ".ports"
FOLLOW_SECONDS = (0.2, 1.0)
"""The minimum and maximum interval for polling a log. The interval doubles while nothing is written."""

P = ParamSpec("P")
T = TypeVar("T")


def _in_a_thread(method: Callable[P, T]) -> Callable[P, Coroutine[Any, Any, T]]:
    """Make a blocking method asynchronous by running it in a worker thread."""

    @wraps(method)
    async def call(*args: P.args, **kwargs: P.kwargs) -> T:
        return await in_thread(method, *args, **kwargs)

    return call


class ProcessRuntime:
    """Runs servers as local processes; see `runtimes.base.Runtime`.

    Args:
        server: the path of the server binary, or None to search for one.
        owner: the PID of the process that owns new clusters. They become orphans when it exits.
    """

    kind = "process"

    def __init__(
        self, root: str | os.PathLike[str] | None = None, *, server: str | None = None, owner: int | None = None
    ) -> None:
        self.root = root_of(root)
        self._given_server = server
        self._owner = owner
        self._replaces_server = False
        self._server: ServerInfo | None = None

    def with_server(self, path: str, *, pull: Pull = "missing") -> ProcessRuntime:
        del pull
        other = ProcessRuntime(self.root, server=path)
        other._replaces_server = True
        return other

    async def fetch(self, record: Record | None, reporter: Reporter) -> None:
        """Do nothing, since server binaries are not downloaded."""

    @_in_a_thread
    def survey(self, record: Record | None = None, *, names: Collection[str] = ()) -> Site:
        from valkey_bootstrap.runtimes import listening

        del names  # local processes announce no names
        server = self._find_server(record)
        self._server = server
        records = self._inventory(None)
        return Site(
            runtime=self.kind,
            hosts=(Host(platform.node() or "localhost"),),
            server=server,
            taken_ports=_with_cluster_names(listening.taken_ports(), records),
            reserved_ports=reserved_ports(records),
            ephemeral_ports=listening.ephemeral_ports(),
            seed=int.from_bytes(os.urandom(4)),
        )

    def _find_server(self, record: Record | None) -> ServerInfo:
        if record is None or self._replaces_server:
            return find_server(self._given_server)
        if shutil.which(record.server_path):
            return find_server(record.server_path)
        # This tool may be running in a newer image with the server at a different path. Commands compare the binaries.
        try:
            return find_server(self._given_server)
        except RuntimeUnavailable as error:
            error.message = f'the server of "{record.name}" is gone: {record.server} was at {record.server_path}'
            error.hint = "put it back, or install another one on the PATH"
            if record.discovery.has_slots:
                error.hint = f"put it back, or name another one: `valkey-bootstrap upgrade {record.name} --server PATH`"
            raise

    @_in_a_thread
    def ask_format(self, server: ServerInfo) -> int:
        return written_format(server.path, server_environment())

    @_in_a_thread
    def inventory(self, name: str | None = None) -> Sequence[Record]:
        return self._inventory(name)

    @_in_a_thread
    def are_running(self, name: str, nodes: Collection[str]) -> Mapping[str, bool | None]:
        directories = [self._folder(name) / node for node in nodes]
        visible = set(daemons.running(directories))
        visible |= daemons.started_manually([each for each in directories if each not in visible])
        return {each.name: each in visible or daemons.has_locked_log(each) for each in directories}

    @_in_a_thread
    def port_holders(self, ports: Collection[int]) -> Mapping[int, str]:
        from valkey_bootstrap.runtimes import listening

        return lasting_holders(listening.held(ports))

    def claim(self, name: str) -> AbstractAsyncContextManager[None]:
        return claimed(self.root, f".{name}.lock", name)

    @_in_a_thread
    def prepare(self, plan: Plan) -> SymbolValues:
        folder = self._folder(plan.name)
        with state_errors(folder), _ports_lock(self.root):
            if self._record(folder) is None:
                # Ports may have been taken since the survey. Explicitly chosen ones may belong to a stopped cluster.
                given = given_ports(plan.spec)
                _refuse_taken([node for node in plan.nodes if node.port in given], {}, patient=True)
                chosen = [node for node in plan.nodes if node.port not in given]
                if chosen:
                    _refuse_taken(chosen, reserved_ports(self._inventory(None)))
                self._make_folder(folder, plan)
            for node in plan.nodes:
                (folder / node.name).mkdir(mode=0o700, exist_ok=True)
        # Servers report their directory with symbolic links resolved.
        return SymbolValues({"folder": str(folder.resolve())})

    @_in_a_thread
    def amend(self, plan: Plan) -> None:
        folder = self._folder(plan.name)
        with state_errors(folder), _ports_lock(self.root):
            existing = self._record(folder)
            if existing is None:
                raise deleted_meanwhile(plan.name)
            new_nodes = newcomers(plan, existing)
            if new_nodes:
                others = [record for record in self._inventory(None) if record.name != plan.name]
                _refuse_taken(new_nodes, reserved_ports(others))
            for node in plan.nodes:
                (folder / node.name).mkdir(mode=0o700, exist_ok=True)
            daemons.replace_private(folder / RECORD_FILE, amended_record(plan, existing).encode())

    @_in_a_thread
    def store_state(self, name: str, state: StoredState) -> None:
        folder = self._folder(name)
        existing = self._record(folder)
        if existing is None:
            raise deleted_meanwhile(name)
        with state_errors(folder):
            daemons.replace_private(folder / RECORD_FILE, record_text(replace(existing, state=state)).encode())

    @_in_a_thread
    def start(
        self, name: str, node: PlannedNode, files: Mapping[str, bytes], *, first: Mapping[str, bytes] = NOTHING
    ) -> None:
        folder = self._folder(name) / node.name
        if not (self._folder(name) / RECORD_FILE).exists():
            raise deleted_meanwhile(name)
        if daemons.running([folder]):
            return
        _refuse_hidden(folder)
        assert self._server is not None, "the plan was made for what `survey` found"
        _refuse_taken([node], {})
        with state_errors(folder):
            folder.mkdir(mode=0o700, exist_ok=True)
            if (folder / NODES_FILE).exists():
                files = {NODES_FILE: _repaired_nodes_file(folder, self._server), **files}
            if (folder / identity_file(node)).exists() and (folder / ACL_FILE).exists():
                files = {file: content for file, content in files.items() if file != ACL_FILE}
            if not any(folder.iterdir()):
                files = {**first, **files}
            _put_files(folder, files)
            daemons.spawn(self._server.path, program_arguments(node, str(folder)), folder)

    @_in_a_thread
    def provide(self, name: str, node: PlannedNode) -> None:
        folder = self._folder(name) / node.name
        with state_errors(folder):
            folder.mkdir(mode=0o700, exist_ok=True)

    @_in_a_thread
    def note_program(self, name: str, node: str) -> None:
        assert self._server is not None, "it has started the node"
        _put_files(self._folder(name) / node, {PROGRAM_FILE: program_text(self._server).encode()})

    @_in_a_thread
    def put(self, name: str, node: str, files: Mapping[str, bytes]) -> None:
        _put_files(self._folder(name) / node, files)

    @_in_a_thread
    def read(self, name: str, node: str, file: str) -> bytes:
        path = self._folder(name) / node / file
        with state_errors(path), suppress(FileNotFoundError):
            return path.read_bytes()
        return b""

    @_in_a_thread
    def read_beginning(self, name: str, node: str, file: str, size: int) -> bytes:
        path = self._folder(name) / node / file
        with state_errors(path), suppress(FileNotFoundError), path.open("rb") as opened:
            return opened.read(size)
        return b""

    @_in_a_thread
    def changed_at(self, name: str, node: str, file: str) -> float:
        path = self._folder(name) / node / file
        with state_errors(path), suppress(FileNotFoundError):
            return path.stat().st_mtime
        return 0.0

    @_in_a_thread
    def store_secrets(self, name: str, files: Mapping[str, bytes]) -> None:
        store_files(self._folder(name) / FOLDER, files)

    @_in_a_thread
    def stored_secrets(self, name: str) -> Secrets:
        return stored_files(self._folder(name) / FOLDER)

    async def control(self, name: str, node: str, action: Action, *, timeout: float = STOP_SECONDS) -> None:
        send = partial(self._control, name, node, action)
        ended = await in_thread(send)
        if action in ("stop", "kill"):
            await await_end(node, ended, send, timeout=timeout)

    async def cut(self, record: Record, nodes: Collection[str], *, undo: bool = False) -> None:
        del nodes, undo
        raise no_network(record.name)

    async def partition(self, record: Record, nodes: Collection[str], *, undo: bool = False) -> None:
        del nodes, undo
        raise no_network(record.name)

    @_in_a_thread
    def logs(self, name: str, node: str, *, tail: int | None = None) -> str:
        return _read_log(self._folder(name) / node, tail)

    async def follow(self, name: str, node: str, *, tail: int | None = 0) -> AsyncIterator[str]:
        path = self._folder(name) / node / daemons.LOG_FILE
        # The existing log may be long, so read it only if lines from it were requested.
        start = None if tail == 0 else 0
        read = await in_thread(_read_from, path, start)
        shortest, longest = FOLLOW_SECONDS
        pause = shortest
        while read is not None:
            lines = _last_lines(read.text, tail)
            if lines:
                yield lines
            tail = None
            pause = shortest if read.text else min(2 * pause, longest)
            await anyio.sleep(pause)
            read = await in_thread(_read_from, path, read.next_offset)

    @_in_a_thread
    def remove(self, name: str, nodes: Collection[str] | None = None) -> Sequence[str]:
        folder = self._folder(name)
        for leftover in self.root.glob(f".new-{name}.*"):
            shutil.rmtree(leftover, ignore_errors=True)
        # Acquiring and releasing the ports lock removes its file, which a killed command may have left behind. If
        # another command holds the lock, that command removes the file.
        with suppress(Conflict), _ports_lock(self.root, timeout=0):
            pass
        # The servers are killed, not stopped: their data is removed too, and saving it first would only take time.
        lost = [pid for pid, node in daemons.lost(folder).items() if nodes is None or node in nodes]
        left = [f"process {pid}" for pid in daemons.kill(lost)]
        if not (folder / RECORD_FILE).exists():
            return tuple(left)
        if nodes is None:
            left += _remove_nodes([path for path in folder.iterdir() if path.is_dir()])
        else:
            left += _remove_nodes([folder / node for node in nodes])
        if nodes is None and not left:
            # Remove the record last, so that an interrupted removal can be retried. Once renamed, the directory is
            # treated as a leftover, which the next command removes.
            with state_errors(folder):
                left += _remove_tree(folder.rename(self._temporary_folder(name)))
        return tuple(left)

    @_in_a_thread
    def inspect(self, name: str) -> Mapping[str, Server]:
        record = self._record(self._folder(name))
        if record is None:
            return {}
        folders = {node.name: self._folder(name) / node.name for node in record.nodes}
        alive = daemons.running(list(folders.values()))
        return {node: _server(folder, alive.get(folder)) for node, folder in folders.items()}

    def vantages(self, record: Record) -> Sequence[ProbeOrigin]:
        from valkey_bootstrap.runtimes.port_probes import LocalOrigin

        del record
        return (LocalOrigin(),)

    def _folder(self, name: str) -> Path:
        return self.root / name

    def _temporary_folder(self, name: str) -> Path:
        import tempfile

        return Path(tempfile.mkdtemp(prefix=f".new-{name}.", dir=self.root))

    def _inventory(self, name: str | None) -> tuple[Record, ...]:
        if name is not None:
            record = self._record(self._folder(name))
            if record is None:
                return ()
            return (record,)
        try:
            # Cluster names contain no dots, but a directory that was moved aside may: NAME.old.
            folders = sorted(path for path in self.root.iterdir() if "." not in path.name)
        except (FileNotFoundError, NotADirectoryError):
            return ()
        except OSError as error:
            raise state_error(self.root, error) from error
        return tuple(filter(None, map(self._readable_record, folders)))

    def _readable_record(self, folder: Path) -> Record | None:
        try:
            return self._record(folder)
        except Conflict as error:
            return Record(folder.name, self.kind, {}, 0, (), "", "", error=error)
        except RuntimeUnavailable:
            return None

    def _record(self, folder: Path) -> Record | None:
        try:
            text = (folder / RECORD_FILE).read_text()
        except (FileNotFoundError, NotADirectoryError):
            return None
        except OSError as error:
            raise state_error(folder, error) from error
        try:
            record = load_record(text, runtime=self.kind, folder=str(folder))
        except ValueError as error:
            raise Conflict(
                f"the record {folder / RECORD_FILE} cannot be read: {error}",
                code="bad-record",
                hint="use the version of valkey-bootstrap that wrote it, or, if no server runs there, move "
                f"the folder away: `mv {shlex.quote(str(folder))} {shlex.quote(f'{folder}.old')}`",
            ) from error
        folders = {folder / node.name: node.name for node in record.nodes}
        record = replace(
            record,
            running=frozenset(folders[each] for each in daemons.running(list(folders))),
            empty=frozenset(
                node.name for node in record.nodes if not (folder / node.name / identity_file(node)).exists()
            ),
            orphan=daemons.owner_gone(record.owner),
        )
        noted = {name: _noted_program(each) for each, name in folders.items()}
        return with_programs(record, {name: program for name, program in noted.items() if program})

    def _make_folder(self, folder: Path, plan: Plan) -> None:
        for leftover in self.root.glob(f".new-{plan.name}.*"):
            shutil.rmtree(leftover)
        if folder.exists():
            raise Conflict(
                f"the folder {folder} exists, and valkey-bootstrap did not create it",
                code="folder-taken",
                hint="choose another --name or --state-root",
            )
        made = self._temporary_folder(plan.name)
        try:
            created_at = datetime.now(UTC).isoformat()
            owner = daemons.owner(self._owner) if self._owner else {}
            record = dump_record(plan, created_at=created_at, owner=owner)
            daemons.write_private(made / RECORD_FILE, record.encode())
            made.rename(folder)
        except BaseException:
            shutil.rmtree(made, ignore_errors=True)
            raise

    def _control(self, name: str, node: str, action: Action) -> Callable[[], bool]:
        folder = self._folder(name) / node
        pid = daemons.running([folder]).get(folder)
        if pid is None:
            raise NodeFailed(
                f"{node} is not running",
                code="not-running",
                hint=f"start it: `valkey-bootstrap start {name}`",
            )
        return daemons.control_process(pid, action)


def _noted_program(folder: Path) -> ServerInfo | None:
    """Return the binary that last ran in a node's directory, or None if none is recorded."""
    with suppress(OSError):
        return load_program((folder / PROGRAM_FILE).read_bytes())
    return None


def _repaired_nodes_file(folder: Path, program: ServerInfo) -> bytes:
    content = with_equal_shards((folder / NODES_FILE).read_bytes())
    writer = _noted_program(folder)
    if writer is not None and writer.is_same(program):
        return content
    return for_another_program(content)


def _put_files(folder: Path, files: Mapping[str, bytes]) -> None:
    with state_errors(folder):
        for file, content in files.items():
            if "/" in file:
                (folder / file).parent.mkdir(mode=0o700, exist_ok=True)
            daemons.replace_private(folder / file, content)


def _remove_nodes(folders: Sequence[Path]) -> list[str]:
    """Kill the servers in these directories, and remove the directories. Return leftover processes and files."""
    alive = daemons.running(folders)
    for folder in folders:
        if folder not in alive:
            _refuse_hidden(folder)
    left = [f"process {pid}" for pid in daemons.kill(alive.values())]
    for folder in folders:
        left += _remove_tree(folder)
    return left


def _refuse_hidden(folder: Path) -> None:
    """Raise `Conflict` if a server that this process cannot see uses a node's directory. See `daemons.is_in_use`."""
    with state_errors(folder):
        if not daemons.in_use(folder):
            return
    raise Conflict(
        f"{folder.name} runs on another machine, in another container, or as another user",
        code="runs-elsewhere",
        hint=f"first stop it there: `valkey-bootstrap stop {folder.parent.name}`",
    )


def _refuse_taken(nodes: Sequence[PlannedNode], reserved: Mapping[int, str], *, patient: bool = False) -> None:
    """Raise `PortTaken` if a port is in use or reserved. `allow_transient` accepts ports that free up on their own."""
    from valkey_bootstrap.runtimes import listening

    ports = [port for node in nodes for port in node.ports]
    taken = listening.held(ports)
    if patient:
        taken = lasting_holders(taken)
    taken |= {port: reserved[port] for port in ports if port in reserved and port not in taken}
    if taken:
        raise taken_error(taken)


def _server(folder: Path, pid: int | None) -> Server:
    log = _read_log(folder, LOG_LINES)
    if pid is not None:
        state: ServerState = "paused" if daemons.paused(pid) else "running"
        return Server(state, f"pid {pid}", log=log, pid=pid)
    if (folder / CONFIG_FILE).exists() or (folder / SENTINEL_FILE).exists():
        return Server("stopped", log=log)
    return Server("missing", log=log)


def _with_cluster_names(taken: Mapping[int, str], records: Sequence[Record]) -> dict[int, str]:
    """Return the ports in use with their holders, attributing the ports of a running cluster to that cluster."""
    ours = reserved_ports([record for record in records if record.running])
    return {port: ours.get(port, holder) for port, holder in taken.items()}


@contextmanager
def _ports_lock(root: Path, *, timeout: float = 30) -> Iterator[None]:
    """Hold a lock while ports are checked and recorded, so that two new clusters never choose the same ports."""
    from filelock import FileLock, Timeout

    lock = FileLock(root / PORTS_LOCK)
    try:
        lock.acquire(timeout=timeout)
    except Timeout:
        raise Conflict(
            f"another valkey-bootstrap command has been choosing ports for more than {timeout:g} s",
            code="busy",
            hint="run the same command again",
        ) from None
    try:
        yield
    finally:
        Path(lock.lock_file).unlink(missing_ok=True)
        lock.release()


def _read_log(folder: Path, tail: int | None) -> str:
    read = _read_from(folder / daemons.LOG_FILE, 0)
    if read is None:
        return ""
    return _last_lines(read.text, tail)


class _LogPart(NamedTuple):
    text: str
    next_offset: int


def _read_from(path: Path, offset: int | None) -> _LogPart | None:
    """Read a file from an offset, and return the text and the next offset, or None if its directory is gone.

    An offset of None means the end of the file.
    """
    try:
        with path.open("rb") as file:
            size = os.fstat(file.fileno()).st_size
            if offset is None:
                offset = size
            elif offset > size:
                # The file was truncated or replaced.
                offset = 0
            file.seek(offset)
            content = file.read()
            return _LogPart(content.decode(errors="replace"), file.tell())
    except FileNotFoundError:
        if path.parent.exists():
            return _LogPart("", 0)
        return None


def _last_lines(text: str, tail: int | None) -> str:
    if tail is None:
        return text
    if tail == 0:
        return ""
    return "".join(text.splitlines(keepends=True)[-tail:])


def _remove_tree(path: Path) -> list[str]:
    left: list[str] = []

    def note(_function: object, name: str, exc_info: Any) -> None:
        _, error, _ = exc_info
        if not isinstance(error, FileNotFoundError):
            left.append(f"{name} ({error})")

    if path.exists():
        shutil.rmtree(path, onerror=note)
    return left
