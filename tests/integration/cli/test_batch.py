"""`batch` as a process: under `run`, with signals, without a reader, and on a terminal."""

import json
import os
import pty
import re
import signal
import subprocess
from contextlib import contextmanager

import psutil
import pytest

from tests.support.commands.rigs import every_mode
from tests.support.raw_client import ask
from tests.support.waiting import until

PIPES = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}


@contextmanager
def started(command, *args, **streams):
    with subprocess.Popen(command.argv(*args), env=command.env(), text=True, **PIPES | streams) as process:
        try:
            yield process
        finally:
            process.terminate()


def send(process, *args):
    print(json.dumps(args), file=process.stdin, flush=True)


def call(process, *args):
    send(process, *args)
    return json.loads(process.stdout.readline())


def ok(process, *args):
    reply = call(process, *args)
    assert reply["exit_code"] == 0, reply
    return reply["stdout"]


@pytest.mark.core("process-cluster")
@pytest.mark.sampled("process-cluster", "docker-sentinel")
@every_mode
def test_a_suite_resets_the_cluster_of_run(rig, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text("SET stock 10\n")
    command = rig.command
    flags = ("-q", "--nodes", 2, "--replicas", 1, "--from", seed)
    with started(command, "run", *flags, "--", *command.argv("batch")) as run:
        assert ok(run, "cli", "DECR", "stock") == "9\n"
        ok(run, "kill", "--key", "stock", "--promote")
        ok(run, "reset")
        assert ok(run, "cli", "DECR", "stock") == "9\n"

        seed.write_text("SET stock 20\nNONSENSE\n")
        assert call(run, "reset")["exit_code"] != 0
        assert ok(run, "cli", "GET", "stock") == "9\n"

        seed.write_text("SET stock 20\n")
        ok(run, "cli", "CLIENT", "PAUSE", "60000", "WRITE")
        ok(run, "reset")
        assert ok(run, "cli", "GET", "stock") == "20\n"
        assert run.communicate(timeout=120)[0] == ""
        assert run.returncode == 0
    rig.assert_nothing_left()


def test_repeated_resets_notice_every_change(processes, tmp_path):
    seed = tmp_path / "seed.d"
    seed.mkdir()
    file = seed / "stock.txt"
    file.write_text("SET stock 10\n")
    command = processes.in_mode("standalone").command
    with started(command, "run", "-q", "--from", seed, "--", *command.argv("batch")) as run:
        replies = [re.sub(r"\d+\.\ds", "", repr(call(run, "reset"))) for _ in range(3)]
        assert len(set(replies)) == 1

        # The edit keeps the size and the modification time.
        times = file.stat()
        file.write_text("SET stock 20\n")
        os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns))
        ok(run, "reset")
        assert ok(run, "cli", "GET", "stock") == "20\n"

        (seed / "values.txt").write_text("".join(f"SET key{number} {'x' * 10_000}\n" for number in range(500)))
        for _ in range(2):
            ok(run, "reset")
        assert ok(run, "cli", "DBSIZE") == "501\n"

        ok(run, "cli", "CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", "4mb")
        assert "(keys-missing)" in call(run, "reset")["stderr"]


def test_replies_equal_those_of_new_processes_and_no_descriptor_stays_open(command, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text("SET greeting café\n")
    command.ok("create", "shop", "--mode", "standalone", "--base-port", "auto", "--generate-password", "--from", seed)
    wrong_password = tmp_path / "wrong"
    wrong_password.write_text("wrong\n")
    lines = ("reset shop", "cli GET greeting", f"cli --password-file {wrong_password} PING", "cli PING", "cli", "reset")

    def without_times(*parts):
        return re.sub(r"\d+\.\ds", "", repr(parts))

    expected = [command(*line.split()) for line in lines]
    descriptors = []
    with started(command, "batch") as batch:
        for _ in range(3):
            for line, done in zip(lines, expected, strict=True):
                reply = call(batch, *line.split())
                assert without_times(*reply.values()) == without_times(done.returncode, done.stdout, done.stderr)
            descriptors.append(psutil.Process(batch.pid).num_fds())
    assert len(set(descriptors)) == 1


@pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
@pytest.mark.parametrize("state", ["idle", "cli", "run"])
def test_a_signal_ends_it(command, tmp_path, signum, state):
    with started(command, "batch") as batch:
        port = int(ok(batch, "--mode", "standalone", "--base-port", "auto", "-q").rpartition(":")[2])
        if state == "cli":
            send(batch, "cli", "--timeout", "100", "BLPOP", "jobs", "0")
            until(lambda: ask(port, "INFO", "clients")["blocked_clients"] == 1)
        if state == "run":
            # The child takes the signal, and succeeds.
            script = 'trap "exit 0" INT TERM; touch "$0"; while :; do sleep 0.1; done'
            send(batch, "run", "-q", "--name", "valkey", "sh", "-c", script, str(tmp_path / "started"))
            until((tmp_path / "started").exists)
        batch.send_signal(signum)
        assert batch.wait(60) == 128 + signum
        exit_codes = [json.loads(line)["exit_code"] for line in batch.stdout]
        assert exit_codes == {"idle": [], "cli": [128 + signum], "run": [0]}[state]
        assert batch.stderr.read() == ""


def test_ctrl_c_that_also_ends_its_writer_prints_nothing(command):
    """While it is suspended, both arrive."""
    with started(command, "batch") as batch:
        ok(batch, "--version")
        for signum in (signal.SIGSTOP, signal.SIGINT):
            batch.send_signal(signum)
        batch.stdin.close()
        batch.send_signal(signal.SIGCONT)
        assert (batch.wait(60), batch.stderr.read()) == (130, "")


def test_it_exits_quietly_if_its_reader_is_gone(command):
    with started(command, "batch") as batch:
        batch.stdout.close()
        send(batch, "--version")
        assert (batch.wait(60), batch.stderr.read()) == (0, "")


def test_on_a_terminal_it_says_what_it_expects(command):
    keyboard, terminal = pty.openpty()
    with os.fdopen(keyboard, "wb", buffering=0) as keys, started(command, "batch", stdin=terminal) as batch:
        os.close(terminal)
        keys.write(b'["--version"]\n\x04')
        stdout, stderr = batch.communicate(timeout=60)
    assert "one JSON array of arguments per line" in stderr
    assert (batch.returncode, json.loads(stdout)["stderr"]) == (0, "")
