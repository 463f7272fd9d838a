"""Measures `create --from` against a plain server loading the same RDB snapshot, and across command types."""

from __future__ import annotations

import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import psutil
import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import clean_environment
from scripts._bench.programs import COMMAND, TIMEOUT, run_timed
from scripts._bench.turns import record

_POLL_SECONDS = 0.005
_SAMPLE_SECONDS = 0.02
_MIXED = """
for i = ARGV[1], ARGV[2] do
  local kind = i % 4
  if kind == 0 then redis.call('SET', 'string:' .. i, 'value:' .. i)
  elseif kind == 1 then redis.call('SET', 'session:' .. i, 'value:' .. i, 'EX', 86400)
  elseif kind == 2 then redis.call('HSET', 'hash:' .. i, 'name', 'Ada', 'number', i)
  else redis.call('RPUSH', 'list:' .. i, 'a', 'b') end
end
"""
_KEYS_PER_SCRIPT = 100_000
_LINES = {"SET": "SET key:{0} value", "XADD": "XADD events * n {0}", "INCR": "INCR visits:{0}"}


def run_loading(server: str, keys: int, runs: int) -> Iterator[str]:
    """Yield the table rows. Command files have ``keys / 5`` lines, and the large value has ``10 * keys`` bytes."""
    yield f"{'create --nodes 6 --from':44} {'seconds':>8} {'MB':>5} {'against':>8} {'ratio':>6}"
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as name:
        directory = Path(name)
        for title, fill in (("short strings", fill_with_strings), ("keys of four kinds", _fill_with_mixed_types)):
            with plain_server(server, name) as client:
                client.flushall()
                fill(client, keys)
                client.save()
            yield _row(
                f"{keys} {title}; a plain server",
                server,
                directory / "dump.rdb",
                lambda: _time_server_start(server, name),
                runs,
            )

        lines = keys // 5
        for command, line in _LINES.items():
            (directory / command).write_text("".join(f"{line.format(number)}\n" for number in range(lines)))
        for command in ("XADD", "INCR"):
            yield _row(
                f"{lines} lines of {command}; of SET",
                server,
                directory / command,
                lambda: _measure_create(server, directory / "SET")[0],
                runs,
            )

        (directory / "quoted").write_text(f'SET document "{"x" * keys * 10}"\n')
        seconds, megabytes = _measure_create(server, directory / "quoted")
        title = f"a quoted value of {keys / 100_000:g} MB"
        record(title, seconds=seconds, MB=megabytes)
        yield f"{title:44} {seconds:8.2f} {megabytes:5.0f}"


def _row(title: str, server: str, source: Path, measure_baseline: Callable[[], float], runs: int) -> str:
    """Alternate between the command and its baseline, since machine speed drifts."""
    rounds = []
    for _ in range(runs):
        seconds, megabytes = _measure_create(server, source)
        record(title.partition(";")[0], seconds=seconds, MB=megabytes)
        rounds.append((seconds, megabytes, measure_baseline()))
    seconds, megabytes, baseline = map(median, zip(*rounds, strict=True))
    return f"{title:44} {seconds:8.2f} {megabytes:5.0f} {baseline:8.2f} {seconds / baseline:6.1f}"


def _measure_create(server: str, source: Path) -> tuple[float, float]:
    """Return the command's duration in seconds, and its peak memory usage in megabytes."""
    state = str(source.parent / "state")
    argv = [*COMMAND, "create", "bench-data", "--nodes", "6", "--runtime", "process", "--base-port", "auto", "--quiet"]
    argv += ["--server", server, "--from", str(source), "--state-root", state]
    env = {name: value for name, value in clean_environment().items() if name != "PYTHONDONTWRITEBYTECODE"}
    started = time.monotonic()
    peak = 0
    with psutil.Popen(argv, env=env, stdout=subprocess.DEVNULL) as process:
        while process.poll() is None and time.monotonic() < started + TIMEOUT:
            peak = max(peak, process.memory_info().rss)
            time.sleep(_SAMPLE_SECONDS)
        if process.poll() is None:
            process.terminate()
    seconds = time.monotonic() - started
    if process.returncode:
        raise BenchmarkError(f"`create --from {source.name}` ended with {process.returncode}", "see its error above")
    run_timed([*COMMAND, "delete", "bench-data", "--runtime", "process"], state)
    return seconds, peak / 1e6


def _time_server_start(server: str, directory: str) -> float:
    started = time.monotonic()
    with plain_server(server, directory):
        return time.monotonic() - started


def fill_with_strings(client: redis.Redis, keys: int) -> None:
    client.execute_command("DEBUG", "POPULATE", keys)  # type: ignore[no-untyped-call]


def _fill_with_mixed_types(client: redis.Redis, keys: int) -> None:
    for first in range(0, keys, _KEYS_PER_SCRIPT):
        client.eval(_MIXED, 0, first, min(keys, first + _KEYS_PER_SCRIPT) - 1)


@contextmanager
def plain_server(server: str, directory: str) -> Iterator[redis.Redis]:
    """Yield a client for a standalone server, once it has loaded the RDB snapshot in `directory`."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    flags = [
        "--bind",
        "127.0.0.1",
        "--port",
        str(port),
        "--dir",
        directory,
        "--save",
        "",
        "--enable-debug-command",
        "yes",
    ]
    retry = Retry(ConstantBackoff(_POLL_SECONDS), round(TIMEOUT / _POLL_SECONDS))
    with subprocess.Popen([server, *flags], stdout=subprocess.DEVNULL) as process:
        try:
            with redis.Redis("127.0.0.1", port, socket_timeout=TIMEOUT, retry=retry) as client:
                client.dbsize()
                yield client
        finally:
            process.kill()
