"""Gives each worker of a test run ports of its own.

The clusters of a test are in a directory of their own, so other tests do not know them. Without this, another cluster
could take the ports of a stopped one before it starts again.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from valkey_bootstrap.planning import ports
from valkey_bootstrap.planning.site import Site

_all_bases = ports._random_bases


def worker_share(port_range: range) -> range:
    """Return this worker's share of a port range."""
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    # A worker that replaces a crashed one gets a new number.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % workers
    size = len(port_range) // workers
    return port_range[size * worker : size * (worker + 1)]


def worker_bases(nodes: int, site: Site) -> Iterator[int]:
    """Return the candidate base ports for `--base-port auto`. This replaces `_random_bases`."""
    # The bus ports of `free_block` start at 17400, and those of these clusters at 20000.
    candidates = [base for base in sorted(_all_bases(nodes, site)) if base + nodes <= 17400]
    share = worker_share(range(candidates[0], candidates[-1] + 1))
    bases = [base for base in candidates if base in share and base + nodes <= share.stop] or candidates
    first = site.seed % len(bases)
    return iter([*bases[first:], *bases[:first]])


def use_worker_ports() -> None:
    """Use `worker_bases` in this process from now on."""
    ports._random_bases = worker_bases
