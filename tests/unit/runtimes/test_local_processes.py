"""Local processes: how they are recognised and stopped, and what is removed. No server is needed."""

from __future__ import annotations

import errno
import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import anyio
import psutil
import pytest

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import Conflict, NodeFailed, RuntimeUnavailable
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.ports import TIME_WAIT_HOLDER, without_time_wait
from valkey_bootstrap.planning.site import Host, ServerInfo, Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes import daemons, exit_wait, local_ports, owners, process
from valkey_bootstrap.runtimes.process import ProcessRuntime
from valkey_bootstrap.runtimes.records import reserved_ports
from valkey_bootstrap.runtimes.state_root import state_error


async def prepared(root: Path, name: str = "t") -> ProcessRuntime:
    """Record a cluster of two nodes, which never ran."""
    server = ServerInfo("valkey", (9, 1, 0), "/bin/valkey-server")
    site = Site("process", (Host("here"),), server, local_ports.taken_ports(), seed=os.getpid())
    runtime = ProcessRuntime(root)
    site = replace(site, reserved_ports=reserved_ports(await runtime.inventory()))
    await runtime.prepare(build_plan(ClusterSpec(name=name, nodes=2, replicas=0, base_port="auto"), site))
    return runtime


SAVING = """
import pathlib, signal, sys, time

def save(*_):
    while not pathlib.Path("may-end").exists():
        time.sleep(0.01)
    print("saved", flush=True)
    sys.exit()

signal.signal(signal.SIGTERM, save)
print("ready", flush=True)
signal.pause()
"""

REFUSING = """
import pathlib, signal, sys

def refuse(*_):
    if pathlib.Path("may-end").exists():
        sys.exit()
    print("can't exit", flush=True)

signal.signal(signal.SIGTERM, refuse)
print("ready", flush=True)
while True:
    signal.pause()
"""


@contextmanager
def running(directory: Path, program: str = SAVING, *, child: bool = False) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script in a node's directory. It exits once the file `may-end` exists.

    With `child`, the script belongs to the session of another process, like the child of a server.
    """
    log = directory / daemons.LOG_FILE
    with (
        log.open("wb") as output,
        subprocess.Popen(
            [sys.executable, "-c", program], cwd=directory, stdout=output, start_new_session=not child
        ) as server,
    ):
        while not log.stat().st_size:
            time.sleep(0.01)
        try:
            yield server
        finally:
            server.kill()


def spawn_sleeper(program: Path, directory: Path) -> int:
    """Write a script that only sleeps, start it as the server of a directory, and return its process id."""
    program.write_text("#!/bin/sh\nexec sleep 60\n")
    program.chmod(0o700)
    return daemons.spawn_server(str(program), [str(directory / "valkey.conf")], directory)


async def test_a_server_is_recognised_behind_a_symlink(tmp_path: Path) -> None:
    (tmp_path / "real").mkdir()
    (tmp_path / "link").symlink_to("real")
    runtime = await prepared(tmp_path / "link")
    with running(tmp_path / "real/t/t0"):
        (record,) = await runtime.inventory("t")
        assert record.running == {"t0"}


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a server is found by its working folder")
async def test_a_listing_scans_the_processes_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "abt":
        runtime = await prepared(tmp_path, name)
        (tmp_path / name / f"{name}1" / daemons.LOG_FILE).touch()
    scan = Mock(wraps=psutil.process_iter)
    monkeypatch.setattr(psutil, "process_iter", scan)
    with running(tmp_path / "t" / "t0"):  # its PID is not recorded, so only the scan finds it
        assert [set(record.running) for record in await runtime.inventory()] == [set(), set(), {"t0"}]
    assert scan.call_count == 1
    assert not any(record.running for record in await runtime.inventory())
    assert scan.call_count == 2


async def test_a_server_is_found_before_it_has_entered_its_directory(tmp_path: Path) -> None:
    """The command was killed right after it started the server, which has not read its configuration yet."""
    runtime = await prepared(tmp_path / "s")
    directory = tmp_path / "s/t/t0"
    pid = spawn_sleeper(tmp_path / "server", directory)
    (directory / daemons.PROCESS_FILE).unlink()
    (record,) = await runtime.inventory("t")
    assert record.running == {"t0"}
    assert await runtime.remove("t") == ()
    assert not psutil.pid_exists(pid)


async def test_a_server_that_still_saves_its_data_is_not_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemons, "KILL_SECONDS", 0)
    runtime = await prepared(tmp_path)
    directory = tmp_path / "t/t0"
    with running(directory) as server:
        with pytest.raises(NodeFailed, match=r"t0 did not stop within 0\.01 s"):
            await runtime.control("t", "t0", "stop", timeout=0.01)
        (directory / "may-end").touch()
        await in_thread(server.wait)
        assert (directory / daemons.LOG_FILE).read_text() == "ready\nsaved\n"


async def test_a_server_that_cannot_stop_yet_is_signalled_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exit_wait, "RESEND_SECONDS", 0.01)
    runtime = await prepared(tmp_path)
    directory = tmp_path / "t/t0"
    with running(directory, REFUSING) as server:
        async with anyio.create_task_group() as group:
            group.start_soon(runtime.control, "t", "t0", "stop")
            while "can't exit" not in (directory / daemons.LOG_FILE).read_text():
                await anyio.sleep(0.01)
            (directory / "may-end").touch()
        assert server.poll() is not None


async def test_servers_whose_directories_were_deleted_manually_are_removed_with_their_cluster(tmp_path: Path) -> None:
    runtime = await prepared(tmp_path)
    (tmp_path / "u/u0").mkdir(parents=True)
    with running(tmp_path / "t/t0") as ours, running(tmp_path / "u/u0") as others:
        shutil.rmtree(tmp_path / "t")
        shutil.rmtree(tmp_path / "u")
        await prepared(tmp_path)
        (tmp_path / "t/t0" / daemons.LOG_FILE).touch()
        (record,) = await runtime.inventory("t")
        assert not record.running, "this server belongs to the deleted folder"
        assert await runtime.remove("t") == ()
        assert (ours.poll() is None, others.poll() is None) == (False, True)
        assert await runtime.remove("u") == ()
        assert others.poll() is not None


async def test_a_child_that_outlives_its_server_is_not_a_server(tmp_path: Path) -> None:
    runtime = await prepared(tmp_path)
    with running(tmp_path / "t/t0", child=True):
        (record,) = await runtime.inventory("t")
        assert not record.running


async def test_an_incomplete_removal_can_be_repeated(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    runtime, remove = await prepared(tmp_path), process._remove_tree
    with monkeypatch.context() as patched:
        patched.setattr(process, "_remove_tree", lambda path: [path.name] if path.name == "t1" else remove(path))
        assert await runtime.remove("t") == ("t1",)
    assert [record.name for record in await runtime.inventory()] == ["t"]
    assert await runtime.remove("t") == ()
    await prepared(tmp_path)


async def test_servers_that_cannot_be_seen_from_here_keep_their_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runtime = await prepared(tmp_path / "s")
    directory = tmp_path / "s/t/t0"
    pid = spawn_sleeper(tmp_path / "server", directory)
    (record,) = await runtime.inventory("t")
    assert record.running == {"t0"}
    shutil.copytree(tmp_path / "s", tmp_path / "copy")
    (copied,) = await ProcessRuntime(tmp_path / "copy").inventory("t")
    assert not copied.running, "the server belongs to the original"
    # As on another machine that has the same home directory.
    monkeypatch.setattr(daemons, "find_running", lambda _: {})
    monkeypatch.setattr(daemons, "LOG_RELEASE_SECONDS", 0.01)
    with pytest.raises(Conflict, match="t0 is running on another machine"):
        await runtime.start("t", record.nodes[0], {})
    with pytest.raises(Conflict, match="t0 is running on another machine"):
        await runtime.remove("t")
    assert (directory / daemons.PROCESS_FILE).exists()
    assert daemons.kill_processes([pid]) == ()
    assert await runtime.remove("t") == ()


async def test_a_new_cluster_keeps_its_directory_while_one_with_a_shorter_name_is_removed(tmp_path: Path) -> None:
    runtime = await prepared(tmp_path)
    new = tmp_path / ".new-t-a.x"
    new.mkdir()
    await runtime.remove("t")
    await prepared(tmp_path)
    assert new.exists()


def test_a_directory_of_another_user_is_refused_with_both_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 999)
    error = state_error(Path("/"), PermissionError(errno.EACCES, "Permission denied", "/missing/file"))
    assert (
        error.message
        == "cannot store files in /missing/file: / is owned by user 0, but this command is running as user 999"
    )
    assert "make user 999 the owner" in error.hint


async def test_directories_that_cannot_be_read_are_not_listed(tmp_path: Path) -> None:
    runtime = await prepared(tmp_path)
    # Reading this fails for root, too.
    (tmp_path / "other" / process.RECORD_FILE).mkdir(parents=True)
    assert [record.name for record in await runtime.inventory()] == ["t"]


def test_the_owner_of_a_cluster_still_runs_when_the_clock_was_set(monkeypatch: pytest.MonkeyPatch) -> None:
    owner = owners.owner_info()
    monkeypatch.setattr(psutil.Process, "create_time", lambda _: 1.0)
    assert not owners.has_owner_exited(owner)


def test_an_owner_on_a_machine_with_the_same_name_counts_as_alive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    owner = {**owners.owner_info(), "started": "earlier"}
    assert owners.has_owner_exited(owner)
    (tmp_path / "machine-id").write_text("another\n")
    monkeypatch.setattr(owners, "_MACHINE_ID", tmp_path / "machine-id")
    assert not owners.has_owner_exited(owner)


def test_a_process_of_another_user_that_proc_hides_still_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(pid: int, signum: int) -> None:
        raise PermissionError(pid, signum)

    owner = owners.owner_info()
    monkeypatch.setattr(owners, "process_start_time", lambda _: None)
    assert owners.has_owner_exited(owner)
    monkeypatch.setattr(os, "kill", refuse)
    assert not owners.has_owner_exited(owner)


def test_a_server_does_not_get_the_variable_with_the_password(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VALKEY_BOOTSTRAP_PASSWORD", "needle")
    server = tmp_path / "server"
    server.write_text("#!/bin/sh\nenv\n")
    server.chmod(0o700)
    os.waitpid(daemons.spawn_server(str(server), [str(tmp_path / "valkey.conf")], tmp_path), 0)
    log = (tmp_path / daemons.LOG_FILE).read_text()
    assert "PATH=" in log
    assert "needle" not in log


def test_a_server_gets_signals_that_its_creator_blocks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    server = tmp_path / "server"
    # A shell would unblock the signals itself, and a shebang cannot have a path with a space.
    python = Path(sys.executable)
    monkeypatch.setenv("PATH", str(python.parent))
    code = "import signal; print(signal.pthread_sigmask(signal.SIG_BLOCK, ()))"
    server.write_text(f"#!/usr/bin/env {python.name}\n{code}\n")
    server.chmod(0o700)
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    try:
        os.waitpid(daemons.spawn_server(str(server), [str(tmp_path / "valkey.conf")], tmp_path), 0)
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    assert (tmp_path / daemons.LOG_FILE).read_text() == "set()\n"


def test_a_server_that_the_system_does_not_start_is_named(tmp_path: Path) -> None:
    with pytest.raises(RuntimeUnavailable, match=f"cannot start {tmp_path}/server: no such file"):
        daemons.spawn_server(f"{tmp_path}/server", [str(tmp_path / "valkey.conf")], tmp_path)


def test_the_exit_code_of_an_owner_is_left_to_its_parent() -> None:
    with subprocess.Popen([sys.executable, "-c", "input(); exit(3)"], stdin=subprocess.PIPE) as child:
        owner = owners.owner_info(child.pid)
        assert child.stdin is not None
        child.stdin.write(b"\n")
        child.stdin.close()
        while not owners.has_owner_exited(owner):
            time.sleep(0.01)
        assert child.wait() == 3


def test_a_port_is_free_again_while_a_client_is_still_connected() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        client = socket.create_connection(("127.0.0.1", port))
        server.accept()[0].close()
        assert port in local_ports.taken_ports()
    with client:
        assert port not in local_ports.taken_ports()


def test_a_port_of_any_address_is_busy_where_local_ones_can_be_bound_beside_it(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.2", 0)) as server:
        port = server.getsockname()[1]
        assert not local_ports.busy_ports([port])
        monkeypatch.setattr(sys, "platform", "darwin")
        assert local_ports.busy_ports([port]) == (port,)


def test_the_port_of_a_closed_connection_is_not_tried() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        port = client.getsockname()[1]
        with server.accept()[0]:
            assert port in local_ports.taken_ports()
            client.close()
        assert port not in local_ports.taken_ports()


def test_a_port_that_only_a_closed_connection_holds_becomes_free() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        port = client.getsockname()[1]
        with server.accept()[0]:
            client.close()
    assert local_ports.busy_port_holders([port]) == {port: TIME_WAIT_HOLDER}
    assert not without_time_wait({port: TIME_WAIT_HOLDER})


@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize(("state", "running"), [(b"S", True), (b"T", True), (b"Z", False), (b"X", False)])
def test_a_process_that_is_being_reaped_is_not_running(monkeypatch, state, running):
    name, _, fields = Path("/proc/self/stat").read_bytes().rpartition(b") ")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "read_bytes", lambda _: name + b") " + state + fields[1:])
        started = daemons.process_start_time(os.getpid())
    assert (started is not None) == running
