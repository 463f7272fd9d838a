"""Chooses the connect timeout of the blocking redis-py cluster clients that applications get.

A killed container's address disappears, so nothing refuses a connection, and each attempt lasts until the timeout. A
short timeout finds the new primary sooner. But these attempts are also all that makes a client's retries last until an
election is over, which takes up to one and a half node timeouts, plus a second.

Async clients get none. Their timeout would include the TLS handshake and every wait for the event loop, so it would
fail on a busy machine although no node is down.
"""

from __future__ import annotations

from collections.abc import Collection

from valkey_bootstrap.planning.addressing import Announcement

MIN_SECONDS = 1.0
"""The shortest timeout. It leaves time for a connection on a busy machine."""

MAX_SECONDS = 5.0
"""The default timeout of redis-py 8. Older versions have none."""

RETRIES = 10
"""The default of redis-py 8. Older clients retry three times, so they get this number along with the timeout."""


def connect_timeout(
    announcement: Announcement | None, *, node_timeout: str, client_options: Collection[str]
) -> float | None:
    """Return the value for `socket_connect_timeout`, or None to keep the client as it is.

    Args:
        announcement: how the containers announce themselves. None for local processes.
        node_timeout: the setting ``cluster-node-timeout``, in milliseconds.
        client_options: the names of the client's keyword arguments.
    """
    # 1. The client connects to a local or published port, which refuses the connection immediately.
    if announcement is None or announcement.strategy != "fixed-address" or "address_remap" in client_options:
        return None
    # 2. The caller has chosen how long to wait.
    if any("timeout" in name or "retry" in name for name in client_options):
        return None
    # 3. The duration of an election is unknown.
    if not node_timeout.isdecimal():
        return None
    # 4. The retries together last for two node timeouts.
    node_seconds = int(node_timeout) / 1000
    return min(max(2 * node_seconds / RETRIES, MIN_SECONDS), MAX_SECONDS)
