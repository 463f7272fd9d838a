"""What `batch` replies, what it refuses, and that no selection or flag passes from one command to the next."""

import io
import json
import re
import sys
from pathlib import Path

import pytest

from valkey_bootstrap.cli.commands.batch import MAX_LINE_BYTES
from valkey_bootstrap.data.script import Script

VERSION = b'["--version"]\n'


@pytest.fixture
def batch(command, monkeypatch, tmp_path):
    """Return a function that sends lines or lists of arguments to one `batch`, and returns its replies."""
    monkeypatch.chdir(tmp_path)

    def send(*requests):
        lines = [line if isinstance(line, bytes) else json.dumps(line).encode() + b"\n" for line in requests]
        with monkeypatch.context() as patch:
            patch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"".join(lines))))
            done = command("batch")
        assert (done.returncode, done.stderr) == (0, "")
        assert done.stdout.isascii()
        replies = [json.loads(line) for line in done.stdout.splitlines()]
        assert len(replies) == len(requests)
        return replies

    return send


def test_each_reply_equals_the_result_of_the_command(command, batch):
    command.ok("create", "shop", "--nodes", 1)
    requests = [["list", "--json"], ["status", "-o", "env"], ["reset"], ["rest"], [], ["serve", "--help"], ["-h"]]
    for args, reply in zip(requests, batch(*requests), strict=True):
        done = command(*args)
        assert reply == {"exit_code": done.returncode, "stdout": done.stdout, "stderr": done.stderr}


def test_unchanged_seed_data_is_parsed_once(command, batch, monkeypatch):
    Path("seed.txt").write_text("SET stock 10\n")
    Path("other.txt").write_text("SET stock 10\n")
    command.ok("create", "shop", "--nodes", 1, "--from", "seed.txt")
    scanned = []
    scan = Script.scan

    def record_scan(script, **options):
        scanned.append(Path(script.name).name)
        return scan(script, **options)

    monkeypatch.setattr(Script, "scan", record_scan)
    reset = ["reset", "shop"]
    replies = batch(reset, ["status"], reset, [*reset, "--from", "other.txt"])
    assert scanned == ["seed.txt", "other.txt"]
    assert [reply["exit_code"] for reply in replies] == [0] * 4


def test_a_reset_loads_an_edit_that_keeps_the_size_and_the_time(command, batch):
    seed = Path("seed.txt")
    seed.write_text("SET stock 10\n")
    command.ok("create", "shop", "--nodes", 1, "--from", seed)
    edit = "cp -p seed.txt old.txt; echo SET stock 99 >seed.txt; touch -r old.txt seed.txt"
    reset = ["reset", "shop"]
    replies = batch(reset, ["run", "--name", "shop", "--", "sh", "-c", edit], reset)
    assert [reply["exit_code"] for reply in replies] == [0] * 3
    assert command.servers.simulation.nodes["shop0"].data["db0"] == {"stock": "99"}


def test_no_cluster_or_flag_passes_to_the_next_command(command, batch):
    command.ok("create", "shop", "--nodes", 1)
    _, unnamed, logged, plain = batch(["reset", "shop"], ["reset"], ["restart", "-vv", "--json"], ["restart"])
    assert "needs the name of the cluster" in unnamed["stderr"]
    assert "phase.started" in logged["stderr"]
    assert "phase.started" not in plain["stderr"]
    assert (plain["exit_code"], plain["stdout"][:1] == "{") == (0, False)


@pytest.mark.parametrize(
    "line",
    [
        b"\n",
        b"reset\n",
        b'"reset"\n',
        b'{"reset": 1}\n',
        b'["reset", 1]\n',
        b'["cli", "AUTH", "secret"\n',
        b'["\xff"]\n',
        b'["load", "a\\u0000"]\n',
        b'["load", "\\ud800"]\n',
        pytest.param(b"[" * 100_000 + b"\n", id="nested"),
        pytest.param(b"[" + b"1" * 5000 + b"]\n", id="long number"),
    ],
)
def test_a_malformed_line_gets_a_usage_error(batch, line):
    refused, answered = batch(line, VERSION)
    assert (refused["exit_code"], refused["stdout"], answered["exit_code"]) == (2, "", 0)
    assert re.fullmatch(r"error: .* \(usage\)\n\nhint: .*\n", refused["stderr"])
    assert "secret" not in refused["stderr"]


def test_a_line_that_begins_with_the_program_gets_a_hint(batch):
    (reply,) = batch(["valkey-bootstrap", "status"])
    assert "omit the program's name" in reply["stderr"]


@pytest.mark.parametrize("line", [b'\xef\xbb\xbf["--version"]\r\n', b'["--version"]'], ids=["Windows", "unterminated"])
def test_other_spellings_of_a_line(batch, line):
    (reply,) = batch(line)
    assert reply["exit_code"] == 0


@pytest.mark.parametrize("excess", [0, 1, 2, MAX_LINE_BYTES + 2, 3 * MAX_LINE_BYTES])
def test_a_line_beyond_the_limit_gets_one_reply(batch, excess):
    long, short = batch(VERSION.rjust(MAX_LINE_BYTES + excess), VERSION)
    assert ("longer than 1 MiB" in long["stderr"]) == bool(excess)
    assert short["exit_code"] == 0


@pytest.mark.parametrize(
    "line", ["batch", "serve", "top", "status shop --watch", "logs -qf", "cli shop subscribe news", "cli MONITOR"]
)
def test_what_never_ends_is_refused(command, batch, line):
    command.ok("create", "shop", "--nodes", 1)
    refused, answered = batch(line.split(), VERSION)
    assert (refused["exit_code"], answered["exit_code"]) == (2, 0)
    assert "cannot run inside `batch`" in refused["stderr"]


@pytest.mark.parametrize("args", [["load", "-"], ["load", "/dev/stdin"]])
def test_a_command_cannot_read_the_next_line(command, batch, args):
    command.ok("create", "shop", "--nodes", 1)
    loaded, answered = batch(args, VERSION)
    assert "is empty" in loaded["stderr"]
    assert answered["exit_code"] == 0


def test_a_child_process_writes_into_the_reply_and_its_exit_code_is_no_signal(batch):
    script = r"cat; printf 'caf\303\251 \377'; echo oh >&2; exit 130"
    child, answered = batch(["run", "-q", "--nodes", "6", "sh", "-c", script], VERSION)
    assert child == {"exit_code": 130, "stdout": "café \N{REPLACEMENT CHARACTER}", "stderr": "oh\n"}
    assert answered["exit_code"] == 0


def test_without_a_temporary_directory_it_says_so(command, monkeypatch, tmp_path):
    monkeypatch.setattr("tempfile.tempdir", str(Path(tmp_path, "missing")))
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(VERSION)))
    assert "set TMPDIR" in command.fails(2, "batch")
