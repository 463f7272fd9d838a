"""What the package decides on Windows, with a changed `sys.platform`. `test_wine.py` runs it there."""

import errno
import socket
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from valkey_bootstrap import platforms
from valkey_bootstrap.errors import RuntimeUnavailable, UsageError
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes import choose_runtime, list_clusters, local_ports
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors

WITHOUT_POSIX = """
import asyncio, signal, sys
import anyio._backends._asyncio, click, docker, platformdirs, psutil, pytest, redis, rich.console, structlog

asyncio.new_event_loop().close()  # since Python 3.14, the first call chooses the type of loop by `sys.platform`
sys.platform = "win32"
sys.modules["fcntl"] = sys.modules["termios"] = None
del signal.SIGHUP, signal.SIGQUIT, signal.SIGKILL, signal.SIGCONT, signal.SIGSTOP, signal.SIGTSTP
import valkey_bootstrap.blocking, valkey_bootstrap.cli.screen, valkey_bootstrap.pytest_plugin
import valkey_bootstrap.runtimes.engine.runtime
from valkey_bootstrap.cli import main

assert main(["--help"]) == 0
assert main(["--nodes", "6", "--replicas", "1", "--dry-run"]) == 0
assert main(["serve"]) == 3
"""


@pytest.fixture
def windows(monkeypatch, tmp_path):
    """Windows without an engine, and with `npm` and `npm.cmd` on the PATH."""
    monkeypatch.setattr(platforms, "sys", SimpleNamespace(platform="win32", modules={}))
    monkeypatch.setenv("PATH", str(tmp_path))
    for name in ("npm", "npm.cmd"):
        (tmp_path / name).touch(0o755)


def test_the_command_starts_without_posix_modules():
    argv = [sys.executable, "-c", WITHOUT_POSIX]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert done.stderr.endswith("use containers, or run this command in WSL (no-local-processes)\n")


@pytest.mark.parametrize("fields", [{"runtime": "process"}, {"server": "valkey-server"}, {"bind": "127.0.0.1"}])
async def test_local_processes_are_refused(windows, fields):
    with pytest.raises(RuntimeUnavailable) as caught:
        await choose_runtime(ClusterSpec(**fields))
    assert caught.value.code == "no-local-processes"


async def test_local_processes_are_no_fallback_for_a_missing_engine(windows):
    with pytest.raises(RuntimeUnavailable) as caught:
        await choose_runtime(ClusterSpec())
    assert caught.value.code == "no-engine"
    assert "process" not in caught.value.cli_hint
    assert not (await list_clusters()).errors


def test_an_error_of_the_named_pipe_is_translated(windows):
    class PipeError(Exception):
        pass

    platforms.sys.modules["pywintypes"] = SimpleNamespace(error=PipeError)
    with pytest.raises(RuntimeUnavailable) as caught, engine_errors("list containers"):
        raise PipeError(109, "ReadFile", "The pipe has been ended.")
    assert caught.value.code == "engine-gone"


def test_the_arguments_of_a_batch_file_are_quoted(windows, tmp_path):
    line = platforms.prepare_command(["npm", "test", "a&b", "", "C:\\my files\\"])
    assert line == rf'{tmp_path}/npm.cmd test "a&b" "" "C:\my files\\"'


@pytest.mark.parametrize("argument", ['a"&b', "%PATH%", "a\nb"])
def test_arguments_that_cannot_be_quoted_are_refused(windows, argument):
    with pytest.raises(UsageError, match="batch file"):
        platforms.prepare_command(["npm", argument])


def test_a_process_is_probed_without_a_signal(windows, monkeypatch):
    monkeypatch.setattr(platforms, "os", None)
    assert platforms.is_hidden_process(1)


def test_a_refused_connection_is_described_as_on_posix(windows):
    error = ConnectionRefusedError(errno.EINVAL, "Der Remotecomputer hat die Netzwerkverbindung abgelehnt")
    assert platforms.describe_socket_error(error) == "connection refused"


@pytest.mark.parametrize("number", [8, -2], ids=["macos", "linux"])
def test_the_number_of_a_resolver_error_is_not_an_errno(number):
    assert platforms.describe_socket_error(socket.gaierror(number, "Name not known")) == "name not known"


def test_a_port_is_taken_even_if_its_holder_has_no_name(monkeypatch):
    monkeypatch.setattr(psutil.Process, "name", Mock(side_effect=OSError(errno.EINVAL, "Invalid parameter")))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
        assert port in local_ports.taken_ports([port])
