"""Feeds generated input to the parsers, guided by coverage."""
# ruff: noqa: INP001 - a standalone script

from __future__ import annotations

import argparse
import gzip
import json
import sys
import tempfile
from collections.abc import Callable
from multiprocessing import Process
from pathlib import Path

import atheris

# `slots` loops over 16384 slots, which would dominate the run time if it were instrumented.
with atheris.instrument_imports(include=["valkey_bootstrap"], exclude=["valkey_bootstrap.planning.slots"]):
    from tests.support import hostile_input as hostile

SEEDS = {
    "nodes": [f"{'a' * 40} 127.0.0.1:7000@17000,name myself,master - 0 0 1 connected 0-99 [7->-{'b' * 40}]\n"],
    "info": [
        "# Cluster\r\ncluster_state:ok\r\ncluster_my_epoch:1\r\nrole:slave\r\nmaster_link_status:up\r\n",
        "valkey_version:9.1.2\r\nmaster_repl_offset:5\r\nslave0:ip=::1,port=7003,state=online\r\ndb0:keys=1,expires=0",
    ],
    "record": [json.dumps({"format_version": 1, "name": "x", "nodes": [], "server": {"name": "", "path": ""}})],
    "specification": [json.dumps({"name": "x", "nodes": "6", "settings": {"save": ""}, "zones": "a,b"})],
    "words": ["valkey/valkey:9.1-alpine", "172.17.0.1\thost-gateway.valkey-bootstrap", "[::1]:7000"],
    "replies": ['[[0, 16383, ["127.0.0.1", 7000, "a"]], null]'],
}
"""Target -> valid inputs, from which the fuzzer starts."""

_RECORDS = b"\xfa\x01a\xc0\x01\xf3\x01j\x01\x00\x05\xfe\x00\x00\x01a\x01b\xfc12345678\x04\x01h\x01\x01a\x01b\xff"
FILES = {
    "snapshot": [b"VALKEY080" + _RECORDS + bytes(8), b"REDIS0004\x00\x01a\xc1\x01\x02\x02\x01s\x00\xff"],
    "commands": [b"SET a \"b\\x41\" # c\r\nEVAL 'x' 0;\n", "SET a 1".encode("utf-16"), gzip.compress(b"SET a 1")],
    "protocol": [b"*2\r\n$3\r\nGET\r\n$1\r\na\r\nPING\r\n"],
}
"""Seed inputs for the data file readers, which take bytes."""


def fuzz_reply(text: str) -> None:
    """Pass a server's reply, written as JSON, to every function that reads replies."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return
    for read in hostile.REPLIES.values():
        read(value)


TARGETS: dict[str, Callable[[str], None]] = {**hostile.TEXTS, "replies": fuzz_reply}
NAMES = [*TARGETS, *FILES]


def fuzz(target: str, seconds: int) -> None:
    """Fuzz one target in this process, which exits when an input raises an exception or the time is up."""
    corpus = Path(tempfile.mkdtemp(prefix=f"valkey-bootstrap-fuzz-{target}-"))
    for index, seed in enumerate(FILES.get(target) or [text.encode() for text in SEEDS[target]]):
        (corpus / str(index)).write_bytes(seed)

    def run_input(data: bytes) -> None:
        if target in FILES:
            hostile.read_data(data)
        else:
            TARGETS[target](data.decode(errors="replace"))

    options = {
        "max_total_time": seconds,
        "verbosity": 0,
        "print_final_stats": 1,
        "artifact_prefix": f"{corpus.parent}/valkey-bootstrap-{target}-",
    }
    atheris.Setup([sys.argv[0], str(corpus), *(f"-{key}={value}" for key, value in options.items())], run_input)
    atheris.Fuzz()


def main() -> int:
    """Fuzz all targets at the same time, and return the number of targets that failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(NAMES)}; all by default")
    parser.add_argument("--seconds", type=int, default=60, help="for each target (60)")
    args = parser.parse_args()
    targets = args.targets or NAMES
    if unknown := set(targets) - set(NAMES):
        parser.error(f"no such target: {', '.join(sorted(unknown))}")
    processes = {target: Process(target=fuzz, args=(target, args.seconds)) for target in targets}
    for process in processes.values():
        process.start()
    failed = []
    for target, process in processes.items():
        process.join(args.seconds + 60)
        if process.is_alive():
            process.kill()
            process.join()
        if process.exitcode != 0:
            failed.append(target)
        sys.stdout.write(f"{target}: {'something was found' if process.exitcode else 'nothing was found'}\n")
    return len(failed)


if __name__ == "__main__":
    sys.exit(main())
