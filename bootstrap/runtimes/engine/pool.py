"""Sends all requests for a Unix socket, a named pipe or an SSH connection through one connection pool."""

from __future__ import annotations

import queue
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from docker.transport.basehttpadapter import BaseHTTPAdapter
from requests import PreparedRequest


class SinglePoolAdapter(BaseHTTPAdapter):
    """A thread-safe transport adapter. It takes its pool from an adapter of the SDK, which it opens on first use."""

    def __init__(self, open_adapter: Callable[[], BaseHTTPAdapter]) -> None:
        super().__init__()
        self._open_adapter = open_adapter
        self._lock = threading.Lock()
        self._pool: Any = None
        self._finalizer: weakref.finalize[[], SinglePoolAdapter] | None = None

    def get_connection(self, url: Any, proxies: Any = None) -> Any:
        with self._lock:
            if not self._is_open():
                if self._finalizer is not None:
                    self._finalizer()
                adapter: Any = self._open_adapter()
                self._pool = adapter.get_connection(url, proxies)
                self._finalizer = weakref.finalize(self, adapter.close)
            return self._pool

    def _is_open(self) -> bool:
        # Finalizers also run when Python exits, possibly before a temporary cluster is deleted.
        return self._finalizer is not None and self._finalizer.alive

    def request_url(self, request: PreparedRequest, proxies: Any) -> str:
        del proxies
        return request.path_url

    def close(self) -> None:
        """Close the idle connections. Closing the whole pool would fail concurrent requests."""
        with self._lock:
            if not self._is_open():
                return
            # urllib3 keeps a stack, with None for each connection that it may still open.
            idle = self._pool.pool
            taken = []
            with suppress(queue.Empty):
                while any(idle.queue):
                    taken.append(idle.get_nowait())
            for connection in taken:
                with suppress(queue.Full):
                    idle.put_nowait(None)
                if connection is not None:
                    connection.close()
