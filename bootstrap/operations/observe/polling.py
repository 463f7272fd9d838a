"""Polls nodes until they show something, and reports meanwhile what is missing."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import anyio

from valkey_bootstrap.events import PhaseReporter
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.loop import poll_seconds
from valkey_bootstrap.reconcile.rules.views import Views


class LastPoll(NamedTuple):
    views: Views
    missing: str  # "" if nothing is missing


async def poll_until(
    clients: Clients, find_missing: Callable[[Views], str], phase: PhaseReporter, seconds: float
) -> LastPoll:
    """Poll until `find_missing` finds nothing, or the time is up."""
    last = LastPoll({}, "the nodes do not answer")
    with anyio.move_on_after(seconds):
        while True:
            views = await clients.poll()
            last = LastPoll(views, find_missing(views))
            if not last.missing:
                break
            phase.progress(0, last.missing)
            await anyio.sleep(poll_seconds(len(views)))
    return last
