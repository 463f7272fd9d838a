"""Feeds generated input to the parsers, guided by coverage."""
# ruff: noqa: INP001 - a standalone script

from __future__ import annotations

import argparse
import gzip
import json
import sys
import tempfile
from collections.abc import Callable, Sequence
from multiprocessing import Process
from pathlib import Path
from typing import NamedTuple

import atheris

# `slots` loops over 16384 slots, which would dominate the run time if it were instrumented.
with atheris.instrument_imports(include=["valkey_bootstrap"], exclude=["valkey_bootstrap.planning.slots"]):
    from tests.support import hostile_input as hostile


class Target(NamedTuple):
    """A parser, and the valid inputs from which the fuzzer starts."""

    parse: Callable[[bytes], object]
    seeds: Sequence[bytes]


def text_target(parse: Callable[[str], None], *seeds: str) -> Target:
    """Return the target for a parser that takes text instead of bytes."""
    return Target(lambda data: parse(data.decode(errors="replace")), [seed.encode() for seed in seeds])


def fuzz_reply(text: str) -> None:
    """Pass a server's reply, written as JSON, to every function that reads replies."""
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return
    for read in hostile.REPLIES.values():
        read(value)


_RECORDS = b"\xfa\x01a\xc0\x01\xf3\x01j\x01\x00\x05\xfe\x00\x00\x01a\x01b\xfc12345678\x04\x01h\x01\x01a\x01b\xff"
TARGETS = {
    "nodes": text_target(
        hostile.nodes, f"{'a' * 40} 127.0.0.1:7000@17000,name myself,master - 0 0 1 connected 0-99 [7->-{'b' * 40}]\n"
    ),
    "info": text_target(
        hostile.info,
        "# Cluster\r\ncluster_state:ok\r\ncluster_my_epoch:1\r\nrole:slave\r\nmaster_link_status:up\r\n",
        "valkey_version:9.1.2\r\nmaster_repl_offset:5\r\nslave0:ip=::1,port=7003,state=online\r\ndb0:keys=1,expires=0",
    ),
    "record": text_target(
        hostile.record, json.dumps({"format_version": 1, "name": "x", "nodes": [], "server": {"name": "", "path": ""}})
    ),
    "specification": text_target(
        hostile.specification, json.dumps({"name": "x", "nodes": "6", "settings": {"save": ""}, "zones": "a,b"})
    ),
    "words": text_target(
        hostile.words, "valkey/valkey:9.1-alpine", "172.17.0.1\thost-gateway.valkey-bootstrap", "[::1]:7000"
    ),
    "url": text_target(
        hostile.url,
        "redis://app:p%40ss@localhost:7000/1",
        "valkey://secret@[::1]?db=2",
        "rediss://localhost?password=p@ss&ssl_ca_certs=/ca.crt&ssl_cert_reqs=none&ssl_check_hostname=False",
    ),
    "replies": text_target(fuzz_reply, '[[0, 16383, ["127.0.0.1", 7000, "a"]], null]'),
    "cli": Target(hostile.cli_input, [b"SET a \"b\\x41\" 'c\\'d'\r\n# e\nINFO all\nPSUBSCRIBE __key*\nexit\n"]),
    "snapshot": Target(
        hostile.read_data, [b"VALKEY080" + _RECORDS + bytes(8), b"REDIS0004\x00\x01a\xc1\x01\x02\x02\x01s\x00\xff"]
    ),
    "commands": Target(
        hostile.read_data,
        [b"SET a \"b\\x41\" # c\r\nEVAL 'x' 0;\n", "SET a 1".encode("utf-16"), gzip.compress(b"SET a 1")],
    ),
    "protocol": Target(hostile.read_data, [b"*2\r\n$3\r\nGET\r\n$1\r\na\r\nPING\r\n"]),
}


def fuzz(target: str, seconds: int) -> None:
    """Fuzz one target in this process, which exits when an input raises an exception or the time is up."""
    parse, seeds = TARGETS[target]
    corpus = Path(tempfile.mkdtemp(prefix=f"valkey-bootstrap-fuzz-{target}-"))
    for index, seed in enumerate(seeds):
        (corpus / str(index)).write_bytes(seed)
    options = {
        "max_total_time": seconds,
        "verbosity": 0,
        "print_final_stats": 1,
        "artifact_prefix": f"{corpus.parent}/valkey-bootstrap-{target}-",
    }
    atheris.Setup([sys.argv[0], str(corpus), *(f"-{key}={value}" for key, value in options.items())], parse)
    atheris.Fuzz()


def main() -> int:
    """Fuzz all targets at the same time, and return the number of targets that failed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"of {', '.join(TARGETS)}; all by default")
    parser.add_argument("--seconds", type=int, default=60, help="for each target (60)")
    args = parser.parse_args()
    targets = args.targets or list(TARGETS)
    if unknown := set(targets) - set(TARGETS):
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
