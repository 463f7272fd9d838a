"""`run`: the environment of its command, exit codes, signals, and the deletion of the cluster."""

from __future__ import annotations

import json
import os
import pty
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.support.commands.real import Command
from tests.support.engine.containers import image_of
from tests.support.paths import PROJECT
from tests.support.prerequisites import find_server
from tests.support.waiting import read_stderr_until, wait_for_exit

pytestmark = pytest.mark.servers

THREE = ("--nodes", 3, "--replicas", 0)
"""The smallest cluster for which no warning is printed."""

KEPT = ("--name", "kept")

CLIENT = """
import json, os, pathlib, redis

given = {name: value for name, value in os.environ.items() if name.startswith("VALKEY_")}
login = {}
if "VALKEY_PASSWORD_FILE" in given:
    login["username"] = given["VALKEY_USERNAME"]
    login["password"] = pathlib.Path(given["VALKEY_PASSWORD_FILE"]).read_text()
if "VALKEY_CA_FILE" in given:
    login["ssl_ca_certs"] = given["VALKEY_CA_FILE"]
with redis.cluster.RedisCluster.from_url(given["VALKEY_URL"], decode_responses=True, **login) as client:
    client.set("key", "1")
    print(json.dumps({"given": given, "password": login.get("password"), "key": client.get("key")}))
"""

LISTENING = """
import os, signal, socket, sys

# Not sigwait: a byte is written for each delivery, so that a second one is seen, too.
heard, told = socket.socketpair()
told.setblocking(False)
signal.set_wakeup_fd(told.fileno())
for each in ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2"):
    signal.signal(getattr(signal, each), lambda *_: None)
print("up", flush=True)
while (signum := heard.recv(1)[0]) != signal.SIGUSR1:
    print(signal.Signals(signum).name, flush=True)
sys.exit(5)
"""

SLOW_DELETION = """
import pathlib, sys
import anyio
import valkey_bootstrap.operations.lifecycle.delete as module
from valkey_bootstrap.cli import main

delete, released = module.delete_locked, pathlib.Path(sys.argv.pop(1))

async def slow(*args):
    print("deleting", file=sys.stderr, flush=True)
    while not released.exists():
        await anyio.sleep(0.02)
    return await delete(*args)

module.delete_locked = slow
sys.exit(main())
"""


@pytest.fixture(scope="module")
def kept(shared_command: Command) -> Iterator[Command]:
    """A command with the cluster that `KEPT` selects for `run`. It is ready immediately, and is not deleted."""
    named = Command(shared_command.root, {"VALKEY_BOOTSTRAP_NAME": "kept"})
    named.ok(*THREE, "--base-port", "auto")
    yield named
    named.ok("delete", "kept")
    named.assert_nothing_left()


def script(directory: Path, source: str) -> list[str]:
    path = directory / "script.py"
    path.write_text(source)
    return [sys.executable, str(path)]


@contextmanager
def started(
    command: Command, *args: str | float | Path, argv: list[str] | None = None
) -> Iterator[subprocess.Popen[str]]:
    """`run` in a session of its own: without a terminal, as in CI."""
    with subprocess.Popen(
        argv or command.argv("run", *THREE, *args), env={**command.env(), "PYTHONPATH": str(PROJECT)}, text=True,
        start_new_session=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as process:  # fmt: skip
        try:
            yield process
        finally:
            process.kill()


def line_of(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    return process.stdout.readline().strip()


# The command's environment, arguments and streams.


@pytest.mark.core
def test_a_command_with_a_cluster_of_its_own(command: Command, tmp_path: Path) -> None:
    outer = Command(command.root, {"VALKEY_PASSWORD_FILE": "/of/another", "VALKEY_CA_FILE": "/of/another"})
    done = outer("run", *THREE, "--", *script(tmp_path, CLIENT))
    assert done.returncode == 0, done.stderr
    document = json.loads(done.stdout)
    assert document["key"] == "1"
    given = {name: text for name, text in document["given"].items() if not name.startswith("VALKEY_BOOTSTRAP")}
    first, *rest = given["VALKEY_CLUSTER_NODES"].split(",")
    assert len(rest) == 2
    name = given["VALKEY_CLUSTER_NAME"]
    assert given == {
        "VALKEY_CLUSTER_NAME": name,
        "VALKEY_CLUSTER_NODES": ",".join([first, *rest]),
        "VALKEY_HOST": "127.0.0.1",
        "VALKEY_PORT": first.rpartition(":")[2],
        "VALKEY_REPLICAS": "",
        "VALKEY_SENTINELS": "",
        "VALKEY_URL": f"redis://{first}",
    }
    lines = done.stderr.splitlines()
    assert lines[0].startswith(f'Creating cluster "{name}": 3 nodes')
    assert lines[-2].startswith(f'Cluster "{name}" is ready (')
    assert f": running {shlex.quote(sys.executable)} " in lines[-2]
    assert lines[-1] == f'Deleted cluster "{name}"'
    command.assert_nothing_left()


@pytest.mark.sampled("process")
def test_a_command_authenticates_over_tls(rig, tmp_path):
    protected = ("--tls", "--generate-password", "--user", "app", "-q")
    # The oldest server, which is always built with TLS.
    server = ("--image", image_of("redis-7.0")) if rig.runtime == "docker" else ("--server", find_server("redis-7.0"))
    done = rig("run", "--name", rig.name, *THREE, *protected, *server, "--", *script(tmp_path, CLIENT))
    assert done.returncode == 0, done.stderr
    assert rig.runtime == "docker" or done.stderr == "", "only an old engine causes a warning"
    document = json.loads(done.stdout)
    assert document["key"] == "1"
    assert (document["given"]["VALKEY_CLUSTER_NAME"], document["given"]["VALKEY_USERNAME"]) == (rig.name, "app")
    assert document["given"]["VALKEY_URL"].startswith("rediss://")
    assert document["password"]
    assert not [name for name, text in document["given"].items() if document["password"] in text]
    rig.assert_nothing_left()


@pytest.mark.sampled("process")
def test_commands_without_a_name_leave_the_development_cluster_alone(rig, tmp_path):
    rig.ok("create", "--nodes", 1)
    rig.ok("cli", "SET", "a", "mine")
    # With processes, only the state directory tells the two clusters apart.
    name = rig.name if rig.runtime == "process" else f"{rig.name}-run"
    commands = """
        "$@" cli FLUSHALL && "$@" stop --node 0 && "$@" delete "$VALKEY_CLUSTER_NAME" && "$@" delete --dry-run
    """
    flags = ("--nodes", 1, "--name", name, "--state-root", tmp_path / "other")
    done = rig("run", *flags, "--", "sh", "-c", commands, "sh", sys.executable, "-m", "valkey_bootstrap")
    assert f'Deleted cluster "{name}"\n' in done.stderr
    assert (done.stdout.splitlines()[0], f"  {rig.name}  " in done.stdout) == ("OK", False)
    assert rig.ok("cli", "GET", "a") == "mine\n"


def test_flags_after_the_command_are_its_own(kept: Command) -> None:
    for separator in ((), ("--",)):
        done = kept("run", *KEPT, *separator, "echo", "--nodes", 9, "--", "-q", "--progress", "json")
        assert (done.returncode, done.stdout) == (0, "--nodes 9 -- -q --progress json\n")
        assert "nothing was changed" in done.stderr
        assert done.stderr.endswith('Kept cluster "kept": it already existed\n')
    assert kept("status", "--exit-code").returncode == 0


def test_stdin_is_passed_through_and_quiet_is_quiet(kept: Command) -> None:
    done = subprocess.run(
        kept.argv("run", *KEPT, "-q", "cat"), input="a\nb\n", capture_output=True, text=True,
        timeout=60, env=kept.env(), check=False,
    )  # fmt: skip
    assert (done.returncode, done.stdout, done.stderr) == (0, "a\nb\n", "")


def test_the_command_gets_the_descriptors_that_run_inherited_and_no_others(kept: Command) -> None:
    script = '"$@" sh -c "cat <&7; ls /proc/\\$\\$/fd" 7<<<hello'
    done = subprocess.run(
        ["bash", "-c", script, "-", *kept.argv("run", "-q", *KEPT)],
        env=kept.env(), stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=120, check=False,
    )  # fmt: skip
    assert done.stdout.split() == ["hello", "0", "1", "2", "7"], done.stderr


def test_background_processes_of_the_command_are_not_awaited(kept: Command, tmp_path: Path) -> None:
    output = tmp_path / "output"
    with output.open("w") as stdout:
        done = subprocess.run(
            kept.argv("run", *KEPT, "sh", "-c", "sleep 300 & echo $!"), stdout=stdout, stderr=subprocess.DEVNULL,
            timeout=60, env=kept.env(), check=False,
        )  # fmt: skip
    assert done.returncode == 0
    left = psutil.Process(int(output.read_text()))
    assert left.is_running()
    left.kill()
    wait_for_exit([left])


def test_nothing_reads_the_progress(kept: Command) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    done = subprocess.run(
        kept.argv("run", *KEPT, "sh", "-c", "echo done; exit 3"), stdout=subprocess.PIPE, stderr=writing, text=True,
        timeout=60, env=kept.env(), check=False,
    )  # fmt: skip
    os.close(writing)
    assert (done.returncode, done.stdout) == (3, "done\n")


# Exit codes.


@pytest.mark.parametrize(("line", "code"), [("exit 0", 0), ("exit 3", 3), ("kill -KILL $$", 137), ("kill $$", 143)])
def test_the_exit_code_is_the_commands(kept: Command, line: str, code: int) -> None:
    done = kept("run", *KEPT, "sh", "-c", line)
    assert (done.returncode, done.stdout) == (code, "")
    assert "error" not in done.stderr


def test_commands_that_cannot_be_run(command: Command, tmp_path: Path) -> None:
    plain, directory = tmp_path / "plain", tmp_path / "folder"
    plain.write_text("text")
    directory.mkdir()
    for code, name, program in (
        (127, "command-not-found", "nothing-such"),
        (127, "command-not-found", tmp_path / "nothing"),
        (126, "command-not-executable", plain),
        (126, "command-not-executable", directory),
    ):
        # `--progress` after the command is an argument of the command.
        stderr = command.fails(code, "run", *THREE, program, "--progress", "json")
        assert stderr.startswith("error: ")
        assert f"({name})\n\nhint: " in stderr
    stderr = command.fails(127, "run", *THREE, "--progress", "json", "--", "nothing-such", "--progress", "plain")
    assert {"event": "error", "code": "command-not-found", "exit_code": 127}.items() <= json.loads(stderr).items()
    assert "there is no command to run (usage)\n\nhint: " in command.fails(2, "run", *THREE)
    assert "`valkey-bootstrap run --help`" in command.fails(2, "run", "--output", "env", "true").replace(
        "python -m valkey_bootstrap", "valkey-bootstrap"
    )
    command.assert_nothing_left()


def test_a_script_that_the_system_refuses(kept: Command, tmp_path: Path) -> None:
    headless = tmp_path / "headless"
    headless.write_text("text\n")
    headless.chmod(0o755)
    stderr = kept.fails(126, "run", *KEPT, headless)
    assert "cannot be executed: Exec format error (command-not-executable)" in stderr


@pytest.mark.parametrize(("code", "exit_code"), [(0, 3), (7, 7)])
def test_a_deletion_that_fails(command: Command, code: int, exit_code: int) -> None:
    lock = command.root / ".held.lock"
    with started(command, "--name", "held", "sh", "-c", "echo up; read code; exit $code") as process:
        assert line_of(process) == "up"
        lock.mkdir()
        _, stderr = process.communicate(f"{code}\n", timeout=60)
        lock.rmdir()
    assert process.returncode == exit_code
    assert "(state-root)" in stderr
    command.ok("delete", "--orphans")
    command.assert_nothing_left()


# Signals.


def test_signals_are_forwarded_once(kept: Command, tmp_path: Path) -> None:
    with started(kept, "--name", "kept", "-q", *script(tmp_path, LISTENING)) as process:
        assert line_of(process) == "up"
        for signum in (signal.SIGTERM, signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGUSR2, signal.SIGTERM):
            process.send_signal(signum)
            assert line_of(process) == signum.name
        # SIGUSR1 arrives after all signals that were passed on before.
        process.send_signal(signal.SIGUSR1)
        rest, stderr = process.communicate(timeout=60)
    assert (process.returncode, rest, stderr) == (5, "", "")


def test_a_signal_that_ends_the_command(command: Command) -> None:
    with started(command, "sh", "-c", "echo up; exec sleep 60") as process:
        assert line_of(process) == "up"
        process.send_signal(signal.SIGTERM)
        _, stderr = process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGTERM
    assert "Deleted cluster" in stderr
    command.assert_nothing_left()


def test_a_keyboard_signal_reaches_the_command_once(kept: Command, tmp_path: Path) -> None:
    ours, theirs = pty.openpty()
    take = "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execv(sys.argv[1], sys.argv[1:])"
    argv = kept.argv("run", *KEPT, "-q", *script(tmp_path, LISTENING))
    output = ""

    def wait_for_output(word: str) -> None:
        nonlocal output
        while word not in output:
            output += os.read(ours, 4096).decode()

    with subprocess.Popen(
        [sys.executable, "-c", take, *argv], stdin=theirs, stdout=theirs, stderr=theirs, env=kept.env(), cwd=PROJECT,
        start_new_session=True,
    ) as process:  # fmt: skip
        try:
            wait_for_output("up")
            for key, name in ((b"\x03", "SIGINT"), (b"\x1c", "SIGQUIT")):
                os.write(ours, key)
                wait_for_output(name)
            # A signal that only `run` gets is passed on at a terminal, too.
            process.send_signal(signal.SIGTERM)
            wait_for_output("SIGTERM")
            process.send_signal(signal.SIGUSR1)
            assert process.wait(60) == 5
        finally:
            process.kill()
    # Read the rest of the output, up to this mark.
    os.write(theirs, b"end of it")
    wait_for_output("end of it")
    os.close(ours)
    os.close(theirs)
    assert [output.count(name) for name in ("SIGINT", "SIGQUIT", "SIGTERM")] == [1, 1, 1], output


def test_a_hangup_that_is_ignored_stays_ignored(kept: Command) -> None:
    ask = "import signal; print(signal.getsignal(signal.SIGHUP).name, signal.getsignal(signal.SIGQUIT).name)"
    argv = ["sh", "-c", 'trap "" HUP; exec "$@"', "sh", *kept.argv("run", *KEPT, sys.executable, "-c", ask)]
    with started(kept, argv=argv) as process:
        assert line_of(process) == "SIG_IGN SIG_DFL"
        assert process.wait(60) == 0


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGHUP], ids=lambda each: each.name)
def test_a_signal_while_the_cluster_is_created(command: Command, tmp_path: Path, signum: signal.Signals) -> None:
    mark = tmp_path / "mark"
    with started(command, "--progress", "plain", "touch", mark) as process:
        read_stderr_until(process, "Started")
        process.send_signal(signum)
        stdout, stderr = process.communicate(timeout=60)
    assert (process.returncode, stdout) == (128 + signum, "")
    assert "Nothing is left" in stderr
    assert not mark.exists()
    command.assert_nothing_left()


def deleting(command: Command, released: Path) -> Any:
    argv = [sys.executable, "-c", SLOW_DELETION, str(released), *command.argv("run", *THREE)[3:]]
    return started(command, argv=[*argv, "--name", "going", "sh", "-c", "exit 3"])


def test_a_signal_while_the_cluster_is_deleted_lets_it_finish(command: Command, tmp_path: Path) -> None:
    with deleting(command, tmp_path / "released") as process:
        read_stderr_until(process, "deleting")
        process.send_signal(signal.SIGINT)
        read_stderr_until(process, 'Removing cluster "going" (press Ctrl-C again to stop)')
        (tmp_path / "released").touch()
        _, stderr = process.communicate(timeout=60)
    assert (process.returncode, stderr) == (3, 'Deleted cluster "going"\n')
    command.assert_nothing_left()


def test_a_second_signal_leaves_the_cluster_and_says_how_to_remove_it(command: Command, tmp_path: Path) -> None:
    with deleting(command, tmp_path / "released") as process:
        read_stderr_until(process, "deleting")
        process.send_signal(signal.SIGINT)
        read_stderr_until(process, "Removing")
        process.send_signal(signal.SIGTERM)
        _, stderr = process.communicate(timeout=60)
    assert process.returncode == 128 + signal.SIGTERM
    assert " delete going`" in stderr
    command.ok("delete", "--name", "going")
    command.assert_nothing_left()


def test_a_run_that_is_killed_leaves_an_orphan_which_alone_is_deleted(command):
    command.ok("--nodes", 1, "--replicas", 0, "--base-port", "auto", "--name", "mine")
    with started(command, "--name", "alone", "sh", "-c", "echo up; exec sleep 60") as process:
        assert line_of(process) == "up"
        assert command.json("delete", "--orphans")["deleted"] == [], "its owner is alive"
        process.kill()
        process.wait(60)
    assert {entry["name"]: entry["orphan"] for entry in command.json("list")["clusters"]} == {
        "mine": False,
        "alone": True,
    }
    _, _, port = command.json("status", "alone")["url"].rpartition(":")
    stderr = command.fails(4, "run", "--mode", "standalone", "--base-port", port, "true")
    assert '"alone", an orphan' in stderr
    assert " delete alone`" in stderr
    assert command.json("delete", "--orphans")["deleted"] == ["alone"]
    command.ok("status", "mine", "--exit-code")
    command.ok("delete", "mine")
    command.assert_nothing_left()


def test_a_standalone_server_keeps_its_noun(command: Command) -> None:
    flags = ("--mode", "standalone", "--name", "cache", "--port", "auto")
    assert command("run", *flags, "true").stderr.endswith('Deleted deployment "cache"\n')
    assert 'Deployment "cache" is ready' in command("create", *flags).stderr
    assert command("delete", "cache").stderr == 'Deleted deployment "cache"\n'
