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


def own_share(whole: range) -> range:
    """Return this worker's share of a port range."""
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    # A worker that replaces a crashed one gets a new number.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % workers
    size = len(whole) // workers
    return whole[size * worker : size * (worker + 1)]


def own_bases(nodes: int, site: Site) -> Iterator[int]:
    """Return the candidate base ports for `--base-port auto`. This replaces `_random_bases`."""
    # The bus ports of `free_block` start at 17400, and those of these clusters at 20000.
    everywhere = [base for base in sorted(_all_bases(nodes, site)) if base + nodes <= 17400]
    share = own_share(range(everywhere[0], everywhere[-1] + 1))
    mine = [base for base in everywhere if base in share and base + nodes <= share.stop] or everywhere
    first = site.seed % len(mine)
    return iter([*mine[first:], *mine[:first]])


def keep_ports_apart() -> None:
    """Use `own_bases` in this process from now on."""
    ports._random_bases = own_bases
