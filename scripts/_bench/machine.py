"""Prepares the machine for a measurement, and describes the machine for the results."""

from __future__ import annotations

import os
import platform
import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path

import psutil

from scripts._bench.failures import BenchmarkError

CONNTRACK = Path("/proc/sys/net/netfilter")
MAX_CONNTRACK_USAGE = 0.8
"""How full the kernel's conntrack table may become."""
CONNTRACK_WAIT_SECONDS = 180.0
"""How long to wait for free conntrack entries. A closed connection stays in the table for 120 s."""


def max_connections(nodes: int) -> int:
    """Return how many entries one run may leave in the table.

    Nodes that meet open more links than they keep, and the tools connect to every node.
    """
    return 4 * nodes * nodes


def wait_for_conntrack(nodes: int, log: Callable[[str], None], directory: Path = CONNTRACK) -> None:
    """Wait until the kernel's conntrack table has capacity for one run.

    If the table is full, the kernel drops packets that open connections, and runs take ten times longer regardless of
    the tool. The table exists only if a firewall tracks connections, as Docker's does.

    Raises:
        BenchmarkError: the table is too small, or stayed too full for `CONNTRACK_WAIT_SECONDS`.
    """
    deadline, reported = time.monotonic() + CONNTRACK_WAIT_SECONDS, False
    while (table := _read_table(directory)) is not None:
        count, limit = table
        if count + max_connections(nodes) < MAX_CONNTRACK_USAGE * limit:
            return
        hint = f"raise net.netfilter.nf_conntrack_max to {2 * max_connections(nodes)}, or measure fewer nodes"
        if max_connections(nodes) >= MAX_CONNTRACK_USAGE * limit:
            raise BenchmarkError(f"{nodes} nodes need more than the {limit} entries of the connection table", hint)
        if time.monotonic() > deadline:
            raise BenchmarkError(
                f"the connection table has {count} of {limit} entries for over {CONNTRACK_WAIT_SECONDS:g} s", hint
            )
        if not reported:
            log(f"waiting for room in the connection table ({count} of {limit} entries) ...")
            reported = True
        time.sleep(1)


def _read_table(directory: Path) -> tuple[int, int] | None:
    try:
        return int((directory / "nf_conntrack_count").read_text()), int((directory / "nf_conntrack_max").read_text())
    except OSError:
        return None


def raise_file_limit(nodes: int) -> None:
    """Raise the limit of open files if it is too low. Servers and tools inherit it.

    Raises:
        BenchmarkError: the hard limit is too low.
    """
    # A server has two links to every other server, some files, and its clients. The tool and the monitor have one
    # connection to each server.
    needed = 4 * nodes + 256
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= needed:
        return
    if hard != resource.RLIM_INFINITY and hard < needed:
        raise BenchmarkError(
            f"{nodes} nodes need {needed} open files, and the limit is {hard}", f"`ulimit -Hn {needed}`"
        )
    resource.setrlimit(resource.RLIMIT_NOFILE, (needed, hard))


def limit_cores(cores: int) -> None:
    """Restrict this process to some of its cores. Servers and tools inherit that.

    Raises:
        BenchmarkError: the system has no CPU affinity, or fewer cores.
    """
    if sys.platform != "linux":
        raise BenchmarkError("--cores needs Linux", "leave it out")
    available = sorted(os.sched_getaffinity(0))
    if cores > len(available):
        raise BenchmarkError(f"{cores} cores are not available", f"pass --cores {len(available)}")
    os.sched_setaffinity(0, available[:cores])


def version_of(*command: str) -> str:
    """Return the version that a binary prints, such as ``9.1.2``.

    Raises:
        BenchmarkError: the binary cannot be run, or prints no version.
    """
    try:
        result = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        raise BenchmarkError(
            f"`{command[0]}` cannot be run: {error}", "give the path of a program for this machine"
        ) from error
    match = re.search(r"(?:v=|\s)(\d+\.\d+\.\d+)", result.stdout)
    if match is None:
        output = next(iter(result.stdout.splitlines()), "nothing")
        raise BenchmarkError(f"`{command[0]}` says no version, but {output!r}", "give the path of another program")
    return match[1]


def docker_version() -> str:
    """Return the engine's version, such as ``Docker 28.2.2``."""
    import docker
    from docker.errors import DockerException

    try:
        with closing(docker.from_env(timeout=5)) as engine:
            return f"Docker {engine.version()['Version'].partition('+')[0]}"
    except DockerException:
        return "no Docker"


def describe() -> dict[str, str | int]:
    """Return the date, and the properties of the machine that results depend on."""
    return {
        "date": datetime.now(UTC).isoformat(timespec="seconds"),
        "system": platform.system(),
        "kernel": platform.release(),
        "architecture": platform.machine(),
        "cores": len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count() or 1,
        "python": platform.python_version(),
    }


def cpu_model() -> str:
    """Return the CPU model, or the architecture if the OS does not report one."""
    try:
        match = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:
        match = None
    return match[1] if match else platform.machine()


def total_memory_gib() -> int:
    """Return the size of the machine's memory."""
    return round(psutil.virtual_memory().total / 2**30)
