"""Measures loading and saving the data of a six-node local cluster, compared with valkey-cli."""

from __future__ import annotations

import shlex
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from scripts._bench.failures import BenchmarkError
from scripts._bench.loading import fill_with_strings, plain_server
from scripts._bench.programs import COMMAND, run_timed
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec, blocking

COMMANDS = 21_000
SEEDED = 1000


def run_data(server: str, cli: str, keys: int) -> Iterator[str]:
    """Yield the table rows. Each command is timed once, end to end, on servers with default settings."""
    yield f"{'seconds':34} {'ours':>7} {'valkey-cli':>11} {'valkey-cli/ours':>15}"
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        spec = ClusterSpec(name="bench-data", runtime="process", base_port="auto", server=server, state_root=directory)
        with blocking.cluster(spec) as cluster:
            first = cluster.endpoints()[0]

            def row(title: str, ours: str, theirs: str, expected: int, *, empty: bool = True) -> str:
                elapsed = []
                for line in (theirs, f"{shlex.join(COMMAND)} {ours} -c {cluster.name}"):
                    if empty:
                        cluster.reset()
                    elapsed.append(run_timed(["sh", "-c", f"{line} >/dev/null"], directory).seconds)
                    if (
                        actual := sum(result.reply for result in cluster.call("DBSIZE", which="primaries"))
                    ) != expected:
                        raise BenchmarkError(
                            f"{title}: the cluster has {actual} keys instead of {expected}", "run it again"
                        )
                record(title, seconds=elapsed[1])
                return f"{title:34} {elapsed[1]:7.2f} {elapsed[0]:11.2f} {elapsed[0] / elapsed[1]:15.2f}"

            kinds = ("SET key:{0} value", "HSET user:{0} name a age 1", "RPUSH list:{0} a b")
            file = Path(directory, "commands.txt")
            file.write_text("".join(f"{kinds[number % 3].format(number)}\n" for number in range(COMMANDS)))
            ports = [node.addresses.host.port for node in cluster.nodes[:3]]
            # `--pipe` does not follow redirects, so every primary gets the whole file and rejects the others' keys.
            theirs = _parallel_shell_command(f"{cli} -p {port} --pipe <{file} 2>&1" for port in ports)
            yield row(f"a file of {COMMANDS} commands", f"load {file}", theirs, COMMANDS)
            with _populated_server(server, directory, keys) as source:
                theirs = f"{cli} --cluster import {first} --cluster-from {source} --cluster-copy"
                yield row(f"a server with {keys} keys", f"load {source}", theirs, keys)
            Path(directory, "theirs.d").mkdir()
            theirs = f"{cli} --cluster backup {first} {directory}/theirs.d 2>&1"
            yield row(f"a backup of {keys} keys", f"save {directory}/backup.d", theirs, keys, empty=False)
            # Otherwise valkey-cli has to wait five seconds for its RDB snapshot.
            cluster.call("CONFIG", "SET", "repl-diskless-sync-delay", "0")
            theirs = _parallel_shell_command(f"{cli} -p {port} --rdb {directory}/{port}.rdb" for port in ports)
            yield row("the same, with a tuned script", f"save {directory}/saved.d", theirs, keys, empty=False)
            cluster.reset()
            empty = _reset_milliseconds(cluster)
            file.write_text("".join(f"SET key:{number} value\n" for number in range(SEEDED)))
            cluster.load(file)
            cluster.save(Path(directory, "seed.d"))
        # `per-test` measures a reset with seed commands.
        with blocking.cluster(spec, from_=Path(directory, "seed.d")) as cluster:
            elapsed = _reset_milliseconds(cluster)
        record("reset", ms_without_data=empty, ms_with_snapshot=elapsed)
        yield f"a reset with {SEEDED} snapshot keys: {elapsed / empty:.1f} times as long as without data"


def _parallel_shell_command(commands: Iterable[str]) -> str:
    """Return a shell command that runs all commands concurrently and waits for them."""
    return "".join(f"{command} >/dev/null & " for command in commands) + "wait"


def _reset_milliseconds(cluster: blocking.Cluster) -> float:
    elapsed = []
    for _ in range(21):
        started = time.monotonic()
        cluster.reset()
        elapsed.append(time.monotonic() - started)
    return median(elapsed) * 1000


@contextmanager
def _populated_server(server: str, directory: str, keys: int) -> Iterator[str]:
    """Yield the address of a standalone server that holds `keys` small keys."""
    with plain_server(server, directory) as client:
        fill_with_strings(client, keys)
        yield f"127.0.0.1:{client.get_connection_kwargs()['port']}"
