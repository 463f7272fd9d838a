"""Gives each worker of a test run ports of its own.

The clusters of a test are in a folder of their own, so other tests do not know them. Without this, another cluster
could take the ports of a stopped one before it starts again.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from valkey_bootstrap.planning import ports
from valkey_bootstrap.planning.site import Site

_all_bases = ports._random_bases


def own_share(whole: range) -> range:
    """Return the part of some ports that belongs to this worker."""
    workers = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))
    # A worker that replaces a crashed one gets a new number.
    worker = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw")) % workers
    size = len(whole) // workers
    return whole[size * worker : size * (worker + 1)]


def own_bases(nodes: int, site: Site) -> Iterator[int]:
    """Return the first ports that a cluster with `--base-port auto` may get. This replaces `_random_bases`."""
    # From 17400 on are the bus ports of `free_block`, and from 20000 on those of these clusters.
    everywhere = [base for base in sorted(_all_bases(nodes, site)) if base + nodes <= 17400]
    share = own_share(range(everywhere[0], everywhere[-1] + 1))
    mine = [base for base in everywhere if base in share and base + nodes <= share.stop] or everywhere
    first = site.seed % len(mine)
    return iter([*mine[first:], *mine[:first]])


def keep_ports_apart() -> None:
    """Use `own_bases` in this process from now on."""
    ports._random_bases = own_bases
