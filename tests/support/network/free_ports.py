"""Finds free ports for servers that tests start themselves."""

from __future__ import annotations

import socket

from tests.support.network.ports import worker_share

_allocated: set[int] = set()


def free_block(count: int, low: int = 7400) -> int:
    """Return the first of `count` consecutive free ports whose bus ports, 10000 higher, are also free.

    Each pytest-xdist worker has its own share of the 2400 ports starting at `low`. By default, these are below the
    ports that `--base-port auto` uses.
    """
    share = worker_share(range(low, low + 2400))
    for base in share[: len(share) - count + 1]:
        ports = range(base, base + count)
        if _allocated.isdisjoint(ports) and all(can_bind(port) and can_bind(port + 10000) for port in ports):
            _allocated.update(ports)
            return base
    _allocated.clear()
    return free_block(count, low)


def can_bind(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
