"""Network namespaces for tests, in which packets can be dropped or blocked."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from tests.support.engine.isolated_engine import netns_prefix
from tests.support.prerequisites import require_binary, require_root, skip_or_fail
from tests.support.soak import oracle

_SETUP = """
set -e
ip link set lo up
eval "$1"
echo ready
# Wait for the end of the tests, also if they are killed.
read -r _ || true
"""


@contextmanager
def isolated_network(setup: str) -> Iterator[int]:
    """Create a network namespace, and yield a PID in it for `netns_prefix` and `NetnsCommand`. Requires root.

    Args:
        setup: shell commands that set up its firewall rules. If they fail, the test is skipped or fails.
    """
    require_root()
    for name in ("unshare", "nsenter", "ip", "iptables"):
        require_binary(name, "root")
    with subprocess.Popen(
        ["unshare", "--net", "bash", "-c", _SETUP, "own-network", setup], text=True, start_new_session=True,
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stderr is not None
        try:
            if process.stdout.readline() != "ready\n":
                skip_or_fail("root", f"no such network can be made: {process.stderr.read().strip()}")
            yield process.pid
        finally:
            process.kill()


def run_in_netns(pid: int, *argv: str, lines: str = "", cwd: Path | None = None) -> str:
    """Run a command in a process's network namespace, and return its output. It must exit with 0."""
    result = subprocess.run(
        [*netns_prefix(pid), *argv], input=lines, capture_output=True, text=True, timeout=120, check=False, cwd=cwd
    )
    assert result.returncode == 0, result.stderr
    return result.stdout


def verify_in_netns(pid: int, cluster: oracle.ExpectedCluster) -> Sequence[str]:
    """Run `verify_cluster` in a process's network namespace, and return the problems."""
    problems: list[str] = json.loads(run_in_netns(pid, sys.executable, oracle.__file__, lines=cluster.to_json()))
    return problems
