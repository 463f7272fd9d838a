"""Measures the whole `create` command with and without TLS."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path

from scripts._bench import machine
from scripts._bench.child import MeasuredProcess
from scripts._bench.failures import BenchmarkError
from scripts._bench.formation import TIMEOUT, bootstrap_argv, clean_environment
from scripts._bench.results import spread
from scripts._bench.turns import record


def measure(nodes: int, server: str, *, tls: bool) -> float:
    """Create a cluster of local processes, and return the seconds until the command exited.

    Raises:
        BenchmarkError: the command did not create a healthy cluster.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        selector = ["--runtime", "process", "--state-root", f"{directory}/state", "--name", f"bench-{os.getpid()}"]
        flags = [
            "--nodes",
            str(nodes),
            "--replicas",
            "1",
            "--server",
            server,
            "--base-port",
            "auto",
            "--output",
            "json",
        ]
        child = MeasuredProcess(
            [*bootstrap_argv("create"), *selector, *flags, *(["--tls"] if tls else [])],
            clean_environment(),
            Path(directory),
        )
        try:
            child.join(TIMEOUT)
            if child.code != 0 or child.ended is None:
                raise BenchmarkError(
                    f"the command made no cluster: {child.complaint()}", "give a server with TLS by --server"
                )
            if json.loads(child.stdout.read_text())["health"] != "ok":
                raise BenchmarkError("the cluster is not healthy", "run it by itself")
            return child.ended - child.began
        finally:
            child.stop()
            subprocess.run(
                [*bootstrap_argv("delete", "--quiet"), *selector],
                env=clean_environment(),
                capture_output=True,
                check=False,
            )


def run_encrypted(sizes: Sequence[int], runs: int, server: str, log: Callable[[str], None]) -> list[str]:
    """Return the table rows: seconds, and the ratio of each pair of runs."""
    lines = [f"{'nodes':6} {'plain':20} {'TLS':20} TLS/plain"]
    for nodes in sizes:
        machine.raise_file_limit(nodes)
        pairs = []
        for iteration in range(runs):
            machine.wait_for_conntrack(nodes, log)
            plain, encrypted = (measure(nodes, server, tls=tls) for tls in (False, True))
            pairs.append((plain, encrypted))
            record(f"create, {nodes} nodes", plain_seconds=plain, TLS_seconds=encrypted)
            log(f"{nodes} nodes {iteration + 1}/{runs}  plain {plain:.2f} s, TLS {encrypted:.2f} s")
        cells = " ".join(f"{spread(column)!s:20}" for column in zip(*pairs, strict=True))
        lines.append(f"{nodes:<6} {cells} {spread(encrypted / plain for plain, encrypted in pairs)}")
    return lines
