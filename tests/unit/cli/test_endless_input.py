"""Input without an end is refused, and large input is not."""

import io
import subprocess
import sys
from pathlib import Path

import pytest

from valkey_bootstrap import UsageError
from valkey_bootstrap.cli import repl
from valkey_bootstrap.data.file_types import open_file, open_stream


@pytest.mark.parametrize("device", ["/dev/zero", "/dev/urandom"])
def test_a_device_is_not_a_source(device):
    with pytest.raises(UsageError, match="it is a device"):
        open_file(Path(device))


def python_output(expression):
    program = f"import sys; sys.stdout.buffer.write({expression})"
    return subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def test_a_pipe_may_have_null_bytes_only_in_commands():
    with python_output("bytes(10**7)") as writer, pytest.raises(UsageError, match="null bytes"):
        open_stream("pipe", writer.stdout)
    with python_output("b'SET key ' + bytes(10**7)") as writer:
        assert open_stream("pipe", writer.stdout).scan().largest_arg == 10**7


def test_the_lines_of_cli_have_a_limit(monkeypatch):
    monkeypatch.setattr(repl, "MAX_LINE_BYTES", 3 * 2**20)
    value = b"v" * 2**21
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"SET a %b\n\nSET b %b" % (value, value))))
    assert list(repl._piped_commands()) == [[b"SET", b"a", value], [b"SET", b"b", value]]
    with Path("/dev/zero").open(encoding="utf-8") as endless:
        monkeypatch.setattr(sys, "stdin", endless)
        with pytest.raises(UsageError, match="longer than 3 MiB"):
            list(repl._piped_commands())
