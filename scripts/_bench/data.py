"""Measures loading and saving the data of a six-node local cluster, compared with valkey-cli."""

from __future__ import annotations

import shlex
import tempfile
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from scripts._bench.failures import Failure
from scripts._bench.loading import fill_with_strings, plain_server
from scripts._bench.programs import COMMAND, run_program
from valkey_bootstrap import ClusterSpec, blocking

COMMANDS = 21_000
SEEDED = 1000


def run_data(server: str, cli: str, keys: int) -> Iterator[str]:
    """Yield the table rows. Each command is timed once, end to end, on servers with default settings."""
    yield f"{'seconds':34} {'ours':>7} {'valkey-cli':>11} {'ours is faster':>15}"
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as folder:
        spec = ClusterSpec(name="bench-data", runtime="process", base_port="auto", server=server, state_root=folder)
        with blocking.cluster(spec) as cluster:
            first = cluster.endpoints()[0]

            def row(title: str, ours: str, theirs: str, wanted: int, *, empty: bool = True) -> str:
                took = []
                for line in (theirs, f"{shlex.join(COMMAND)} {ours} -c {cluster.name}"):
                    if empty:
                        cluster.reset()
                    took.append(run_program(["sh", "-c", f"{line} >/dev/null"], folder).seconds)
                    if (found := sum(answer.reply for answer in cluster.call("DBSIZE", which="primaries"))) != wanted:
                        raise Failure(f"{title}: the cluster has {found} keys instead of {wanted}", "run it again")
                return f"{title:34} {took[1]:7.2f} {took[0]:11.2f} {took[0] / took[1]:15.2f}"

            kinds = ("SET key:{0} value", "HSET user:{0} name a age 1", "RPUSH list:{0} a b")
            file = Path(folder, "commands.txt")
            file.write_text("".join(f"{kinds[number % 3].format(number)}\n" for number in range(COMMANDS)))
            ports = [node.addresses.host.port for node in cluster.nodes[:3]]
            # `--pipe` does not follow redirects, so every primary gets the whole file and rejects the others' keys.
            theirs = _side_by_side(f"{cli} -p {port} --pipe <{file} 2>&1" for port in ports)
            yield row(f"a file of {COMMANDS} commands", f"load {file}", theirs, COMMANDS)
            with _standalone(server, folder, keys) as source:
                theirs = f"{cli} --cluster import {first} --cluster-from {source} --cluster-copy"
                yield row(f"a server with {keys} keys", f"load {source}", theirs, keys)
            # Otherwise valkey-cli has to wait five seconds for its RDB snapshot.
            cluster.call("CONFIG", "SET", "repl-diskless-sync-delay", "0")
            theirs = _side_by_side(f"{cli} -p {port} --rdb {folder}/{port}.rdb" for port in ports)
            yield row(f"saving {keys} keys", f"save {folder}/saved.d", theirs, keys, empty=False)
            cluster.reset()
            empty = _reset_milliseconds(cluster)
            file.write_text("".join(f"SET key:{number} value\n" for number in range(SEEDED)))
            cluster.load(file)
            cluster.save(Path(folder, "seed.d"))
        for title, data in (("commands", file), ("keys of snapshots", Path(folder, "seed.d"))):
            with blocking.cluster(spec, from_=data) as cluster:
                took = _reset_milliseconds(cluster)
            yield f"a reset with {SEEDED} {title}: {took:.0f} ms, without data {empty:.0f} ms"


def _side_by_side(commands: Iterable[str]) -> str:
    """Return a shell command that runs all commands concurrently and waits for them."""
    return "".join(f"{command} >/dev/null & " for command in commands) + "wait"


def _reset_milliseconds(cluster: blocking.Cluster) -> float:
    took = []
    for _ in range(21):
        began = time.monotonic()
        cluster.reset()
        took.append(time.monotonic() - began)
    return median(took) * 1000


@contextmanager
def _standalone(server: str, folder: str, keys: int) -> Iterator[str]:
    """Yield the address of a standalone server that holds `keys` small keys."""
    with plain_server(server, folder) as client:
        fill_with_strings(client, keys)
        yield f"127.0.0.1:{client.get_connection_kwargs()['port']}"
