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
from datetime import UTC, datetime
from pathlib import Path

import psutil

from scripts._bench.failures import Failure

CONNTRACK = Path("/proc/sys/net/netfilter")
ROOM = 0.8
"""How full the kernel's conntrack table may become."""
ROOM_SECONDS = 180.0
"""How long to wait for free conntrack entries. A closed connection stays in the table for 120 s."""


def connections_of(nodes: int) -> int:
    """Return how many entries one run may leave in the table.

    Nodes that meet open more links than they keep, and the tools connect to every node.
    """
    return 4 * nodes * nodes


def await_room(nodes: int, tell: Callable[[str], None], folder: Path = CONNTRACK) -> None:
    """Wait until the kernel's conntrack table has capacity for one run.

    If the table is full, the kernel drops packets that open connections, and runs take ten times longer regardless of
    the tool. The table exists only if a firewall tracks connections, as Docker's does.

    Raises:
        BenchmarkError: the table is too small, or stayed too full for `CONNTRACK_WAIT_SECONDS`.
    """
    end, reported = time.monotonic() + ROOM_SECONDS, False
    while (table := _read_table(folder)) is not None:
        count, most = table
        if count + connections_of(nodes) < ROOM * most:
            return
        hint = f"raise net.netfilter.nf_conntrack_max to {2 * connections_of(nodes)}, or measure fewer nodes"
        if connections_of(nodes) >= ROOM * most:
            raise Failure(f"{nodes} nodes need more than the {most} entries of the connection table", hint)
        if time.monotonic() > end:
            raise Failure(f"the connection table has {count} of {most} entries for over {ROOM_SECONDS:g} s", hint)
        if not reported:
            tell(f"waiting for room in the connection table ({count} of {most} entries) ...")
            reported = True
        time.sleep(1)


def _read_table(folder: Path) -> tuple[int, int] | None:
    try:
        return int((folder / "nf_conntrack_count").read_text()), int((folder / "nf_conntrack_max").read_text())
    except OSError:
        return None


def allow_files(nodes: int) -> None:
    """Raise the limit of open files if it is too low. Servers and tools inherit it.

    Raises:
        BenchmarkError: the hard limit is too low.
    """
    # A server has two links to every other server, some files, and its clients. The tool and the monitor have one
    # connection to each server.
    wanted = 4 * nodes + 256
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY or soft >= wanted:
        return
    if hard != resource.RLIM_INFINITY and hard < wanted:
        raise Failure(f"{nodes} nodes need {wanted} open files, and the limit is {hard}", f"`ulimit -Hn {wanted}`")
    resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def limit_cores(cores: int) -> None:
    """Restrict this process to some of its cores. Servers and tools inherit that.

    Raises:
        BenchmarkError: the system has no CPU affinity, or fewer cores.
    """
    if sys.platform != "linux":
        raise Failure("--cores needs Linux", "leave it out")
    available = sorted(os.sched_getaffinity(0))
    if cores > len(available):
        raise Failure(f"{cores} cores are not available", f"pass --cores {len(available)}")
    os.sched_setaffinity(0, available[:cores])


def version_of(*command: str) -> str:
    """Return the version that a binary prints, such as ``9.1.2``.

    Raises:
        BenchmarkError: the binary cannot be run, or prints no version.
    """
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        raise Failure(
            f"`{command[0]}` cannot be run: {error}", "give the path of a program for this machine"
        ) from error
    found = re.search(r"(?:v=|\s)(\d+\.\d+\.\d+)", done.stdout)
    if found is None:
        said = next(iter(done.stdout.splitlines()), "nothing")
        raise Failure(f"`{command[0]}` says no version, but {said!r}", "give the path of another program")
    return found[1]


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


def name_processor() -> str:
    """Return the CPU model, or the architecture if the OS does not report one."""
    try:
        found = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    except OSError:
        found = None
    return found[1] if found else platform.machine()


def count_gibibytes() -> int:
    """Return the size of the machine's memory."""
    return round(psutil.virtual_memory().total / 2**30)
