"""Starts server processes that outlive this process, and finds them again.

A server is recognised by its process id together with its start time or its working folder, or else by its log. On
Linux, a recorded server is found without psutil, which is slow to import.
"""

from __future__ import annotations

import fcntl
import json
import os
import platform
import signal
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.runtimes.base import Action
from valkey_bootstrap.runtimes.binaries import server_environment

if TYPE_CHECKING:
    import psutil

PROCESS_FILE = "process.json"
LOG_FILE = "server.log"
KILL_SECONDS = 10.0
PAUSE_SECONDS = 1.0
END_SECONDS = 2.0
"""Seconds for which the log may stay open after a server was killed. A child that saves data ends a second later."""
OLDEST_SECONDS = 24 * 3600
"""Seconds after which a process on another machine may count as ended. Moving many slots may take hours."""

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_MACHINE_ID = Path("/etc/machine-id")


def spawn(server: str, arguments: Sequence[str], folder: Path) -> int:
    """Start a server in a session of its own, and return its process id.

    The server appends its output to its log file, which stays locked until the server ends (see `in_use`). It inherits
    no other open files: otherwise, the port of a web server that starts clusters would stay in use.
    """
    import subprocess

    log = os.open(folder / LOG_FILE, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    # A server inherits the signals that this thread blocks, and without SIGTERM it could not be stopped.
    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, ())
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, blocked) if blocked else None
    try:
        with suppress(OSError):  # The file system may have no locks.
            fcntl.flock(log, fcntl.LOCK_EX | fcntl.LOCK_NB)
        # `os.posix_spawn` cannot start sessions in the Python of conda-forge.
        started = subprocess.Popen(
            [server, *arguments],
            env=server_environment(),
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            start_new_session=True,
            preexec_fn=unblock,  # noqa: PLW1509 - it takes no lock that another thread could hold
        )
    except OSError as error:
        raise RuntimeUnavailable(
            f"cannot start {server}: {(error.strerror or str(error)).lower()}",
            code="server-not-started",
            hint="see whether a limit on processes or memory is reached: `ulimit -a`",
        ) from error
    finally:
        os.close(log)
    # The server outlives this object, which would warn about that, and could later collect the exit status.
    started.returncode = 0
    pid = started.pid
    document = {"pid": pid, "started": process_start(pid), "folder": _identity(folder)}
    replace_private(folder / PROCESS_FILE, json.dumps(document).encode())
    return pid


def _identity(folder: Path) -> list[int]:
    """Return what distinguishes a folder from its copies, and stays the same when the folder is moved."""
    found = folder.stat()
    return [found.st_dev, found.st_ino]


def _is_locked(log: int) -> bool | None:
    """Return whether a server has locked an open log. Return None if the file system has no locks."""
    try:
        # With an exclusive lock, two commands that check concurrently would take each other for the server.
        fcntl.flock(log, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return None
    return False


def has_locked_log(directory: Path) -> bool | None:
    """Return whether a server, which this process may not see, has locked its log. None without a log or locks."""
    try:
        with (directory / LOG_FILE).open("rb") as log:
            return _is_locked(log.fileno())
    except OSError:
        return None


def in_use(folder: Path) -> bool:
    """Return whether a server writes to the folder's log, even if this process cannot see the server.

    It may run on another machine that has the same folder, in another container, or as another user.
    """
    with suppress(FileNotFoundError), (folder / LOG_FILE).open("r+b") as log:
        deadline = time.monotonic() + END_SECONDS
        while _is_locked(log.fileno()):
            if time.monotonic() >= deadline:
                return True
            time.sleep(0.01)
    return False


def process_start(pid: int) -> str | None:
    """Return when a process was started, as a text to compare. Return None if it has ended or is a zombie.

    On Linux the text has the id of the boot and the time since then, so that it stays the same when the clock is set.
    """
    if _BOOT_ID.exists():
        with suppress(OSError):
            # The 3rd and the 22nd field of proc_pid_stat(5). The second one, the program's name, may contain spaces.
            fields = Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()
            state = fields[0]
            ticks = int(fields[19])
            if state != b"Z":
                return f"{_BOOT_ID.read_text().strip()} {ticks}"
        return None
    import psutil

    with suppress(psutil.Error, OSError):
        process = psutil.Process(pid)
        if process.status() != psutil.STATUS_ZOMBIE:
            return str(process.create_time())
    return None


def running(folders: Sequence[Path]) -> dict[Path, int]:
    """Return the process id of each folder's server. Folders without a running server are left out.

    A recorded process id counts only if the start time or the working folder fits too, since the system reuses ids. The
    start time does not count in a copy of the folder. The id of a server was never recorded if this tool was killed
    right after starting it. That server is found by its log.
    """
    recorded = {folder: _recorded(folder) for folder in folders}
    found = {folder: pid for folder, pid in recorded.items() if pid is not None}
    # A folder without a log never had a server.
    missing = {folder.resolve(): folder for folder in folders if folder not in found and (folder / LOG_FILE).exists()}
    if missing:
        import psutil

        for process in psutil.process_iter():
            folder = _folder_of(process)
            if folder in missing and _is_server(process, folder):
                found[missing[folder]] = process.pid
    return found


def started_manually(directories: Sequence[Path]) -> set[Path]:
    """Return the node directories in which a user has started a server with the node's configuration file.

    Such a server works in the directory, and listens at a port, unlike a shell or a child that saves data.
    """
    if not directories:
        return set()
    import psutil

    by_path = {str(directory.resolve()): directory for directory in directories}
    started = set()
    for process in psutil.process_iter():
        with suppress(psutil.Error, OSError):
            directory = by_path.get(process.cwd())
            if directory is None:
                continue
            connections = getattr(process, "net_connections" if psutil.version_info >= (6,) else "connections")
            if any(connection.status == psutil.CONN_LISTEN for connection in connections("tcp")):
                started.add(directory)
    return started


def _folder_of(process: psutil.Process) -> Path | None:
    """Return the node's folder that a process would have if it were a server. Return None for a zombie.

    On Linux this is the folder of its output, which a server has from its first moment on. Elsewhere it is its working
    folder, which a server sets only when it reads its configuration.
    """
    import psutil

    try:
        if _BOOT_ID.exists():
            return Path(f"/proc/{process.pid}/fd/1").readlink().parent
        return Path(process.cwd())
    except (psutil.Error, OSError):
        return None


def lost(cluster: Path) -> dict[int, str]:
    """Return the servers of a cluster whose folders were deleted by hand: process id -> name of the node.

    Linux still shows the path of their deleted log. On other systems they are not found.
    """
    import psutil

    found: dict[int, str] = {}
    folder = cluster.resolve()
    for pid in psutil.pids():
        with suppress(OSError):
            log = Path(f"/proc/{pid}/fd/1").readlink()
            # In another container, the same path is another file.
            here = Path(f"/proc/{pid}/ns/mnt").samefile("/proc/self/ns/mnt")
            if here and (log.parent.parent, log.name) == (folder, f"{LOG_FILE} (deleted)"):
                found[pid] = log.parent.name
    return found


_SIGNALS: Mapping[Action, tuple[signal.Signals, ...]] = {
    # A paused process handles SIGTERM only after it was resumed.
    "stop": (signal.SIGTERM, signal.SIGCONT),
    "kill": (signal.SIGKILL,),
    "pause": (signal.SIGSTOP,),
    "resume": (signal.SIGCONT,),
}


def control_process(pid: int, action: Action) -> Callable[[], bool]:
    """Stop, kill, pause or resume a process. Return a function that returns whether the process has ended."""
    import psutil

    try:
        process = psutil.Process(pid)
        for signum in _SIGNALS[action]:
            process.send_signal(signum)
        # On a busy machine, a process goes on for some milliseconds until it notices the signal.
        deadline = time.monotonic() + PAUSE_SECONDS
        while action == "pause" and not paused(pid) and time.monotonic() < deadline:
            time.sleep(0.001)
    except psutil.NoSuchProcess:
        return lambda: True
    return partial(_ended, process)


def kill(pids: Iterable[int]) -> tuple[int, ...]:
    """Kill processes, and wait until they are gone. Return the ids of those that still run after `KILL_SECONDS`."""
    alive = {pid: control_process(pid, "kill") for pid in pids}
    deadline = time.monotonic() + KILL_SECONDS
    while True:
        alive = {pid: ended for pid, ended in alive.items() if not ended()}
        if not alive or time.monotonic() >= deadline:
            return tuple(alive)
        time.sleep(0.01)


def _ended(process: psutil.Process) -> bool:
    import psutil

    with suppress(ChildProcessError):
        # A child process is gone once its exit status was collected.
        return os.waitpid(process.pid, os.WNOHANG)[0] != 0
    try:
        # In some containers the first process does not collect ended processes, and zombies remain for ever. A zombie
        # counts as ended when its last thread has ended: until then it may hold its ports.
        zombie = process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1
        return zombie or not process.is_running()
    except psutil.NoSuchProcess:
        return True


def paused(pid: int) -> bool:
    """Return whether a process was paused by a signal, and waits for another signal to continue."""
    import psutil

    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.NoSuchProcess:
        return False


def _recorded(folder: Path) -> int | None:
    try:
        document = json.loads((folder / PROCESS_FILE).read_text())
        pid = int(document["pid"])
        started = document["started"]
        copied = document["folder"] != _identity(folder)
    except (OSError, ValueError, KeyError, TypeError):
        return None
    now = process_start(pid)
    if now is None:
        with suppress(ChildProcessError):
            os.waitpid(pid, os.WNOHANG)  # A child that has ended would remain as a zombie.
        return None
    if (now == started and not copied) or _works_in(pid, folder):
        return pid
    return None


def _works_in(pid: int, folder: Path) -> bool:
    import psutil

    try:
        return psutil.Process(pid).cwd() == str(folder.resolve())
    except psutil.Error:
        return False


def _is_server(process: psutil.Process, folder: Path) -> bool:
    """Return whether a process is the server of a folder.

    A server writes its output to the folder's log, unlike a shell that was opened in the folder. And it has a session
    of its own, unlike a child that saves its data, which lives on for about a second after the server was killed.
    """
    import psutil

    log = folder / LOG_FILE
    try:
        if os.getsid(process.pid) != process.pid:
            return False
        if _BOOT_ID.exists():
            # The log may only have the same path: in another container, or in a folder that was deleted and made again.
            return log.samefile(f"/proc/{process.pid}/fd/1")
        return any(file.fd == 1 and file.path == str(log) for file in process.open_files())
    except (psutil.Error, OSError):
        return False


def reap_orphans() -> None:
    """Collect the exit status of every child that has ended, if this is the first process of a container.

    Such a process inherits the children of all others, for example servers that another command started. No other code
    of this process may wait for a child meanwhile: it would miss the exit status.
    """
    with suppress(ChildProcessError):
        while os.getpid() == 1 and os.waitpid(-1, os.WNOHANG)[0]:
            pass


def write_private(path: Path, content: bytes) -> None:
    """Write a file that only its owner can read."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "wb") as file:
        file.write(content)


def replace_private(path: Path, content: bytes) -> None:
    """Replace a private file in one step: if this process is killed, the old or the new content remains."""
    temporary = path.with_suffix(".tmp")
    write_private(temporary, content)
    temporary.replace(path)


def owner(pid: int | None = None) -> dict[str, Any]:
    """Describe the process that owns a cluster or a lock, by default this one: its id, start time and machine."""
    pid = pid or os.getpid()
    return {"pid": pid, "started": process_start(pid), "machine": _machine()}


def _machine() -> str:
    """Return a text that tells this machine from others, and on Linux also this container from others.

    Machines may have the same name, for example if they were made from one image, so the text contains the machine's
    id. It is hashed, because machine-id(5) asks not to publish it. A container may have the name of its machine, or
    that of another container, but it has its own namespace of process ids.
    """
    from hashlib import sha256

    parts = [platform.node()]
    with suppress(OSError):
        parts.append(sha256(_MACHINE_ID.read_bytes()).hexdigest()[:12])
    with suppress(OSError):
        parts.append(str(Path("/proc/self/ns/pid").readlink()))
    return " ".join(parts)


def owner_gone(owner: Mapping[str, Any]) -> bool:
    """Return whether an owner (see `owner`) has ended. A process on another machine counts as alive."""
    if isinstance(owner.get("started"), float):
        return _old_owner_gone(owner)
    if not owner or owner.get("machine") != _machine():
        return False
    pid = int(owner["pid"])
    started = process_start(pid)
    if started is None:
        return not _hidden(pid)
    return bool(started != owner["started"])


def _old_owner_gone(owner: Mapping[str, Any]) -> bool:
    """Do what `owner_gone` does, for an owner that 6cdf782 recorded: with the machine's name, and a time in seconds."""
    import psutil

    if owner["machine"] != platform.node():
        return False
    try:
        return bool(abs(psutil.Process(owner["pid"]).create_time() - owner["started"]) > 1)
    except psutil.NoSuchProcess:
        return True


def _hidden(pid: int) -> bool:
    """Return whether another user has a process with this id, which some machines hide in /proc."""
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return False


def outdated(owner: Mapping[str, Any], since: str) -> bool:
    """Return whether what an owner created at `since` (ISO 8601) is older than `OLDEST_SECONDS`.

    Only an owner on another machine or in another container can be outdated, since it cannot be looked up.
    """
    here = _machine()
    if owner.get("machine", here) == here:
        return False
    return (datetime.now(UTC) - datetime.fromisoformat(since)).total_seconds() > OLDEST_SECONDS
