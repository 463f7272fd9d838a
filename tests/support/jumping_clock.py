"""An event loop whose clock jumps to the next timer when nothing else can happen. So waiting takes no time."""

import asyncio
import selectors
import socket
import threading

ITERATION_SECONDS = 0.0001
"""What an iteration of a busy loop takes. Otherwise a retry without a pause would never reach its deadline."""


class JumpingLoop(asyncio.SelectorEventLoop):
    """`on_jump` is called with the seconds that pass. While a thread of the package works, no time passes."""

    def __init__(self, on_jump=lambda _seconds: None):
        self.now = 0.0
        self.on_jump = on_jump
        super().__init__(_JumpingSelector(self))

    def time(self):
        return self.now

    async def getaddrinfo(self, host, port, **options):
        """Resolve a name in this thread. The clock would jump while the loop waits for its executor."""
        return socket.getaddrinfo(host, port, **options)


class _JumpingSelector(selectors.DefaultSelector):
    def __init__(self, loop):
        super().__init__()
        self._loop = loop
        self._earlier_threads = set(threading.enumerate())  # another test may have left one that hangs

    def select(self, timeout=None):
        # Check the threads first: one that has exited by then has already woken the loop.
        threads = set(threading.enumerate()) - self._earlier_threads
        working = any(thread.name == "valkey-bootstrap" for thread in threads)
        events = super().select(0)
        if events or timeout == 0:
            if not working:
                self._loop.now += ITERATION_SECONDS
            return events
        if working or timeout is None:
            return super().select(0.001)
        self._loop.now += timeout
        self._loop.on_jump(timeout)
        return []
