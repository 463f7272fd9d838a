"""An event loop whose clock jumps to the next timer when nothing else can happen. So waiting takes no time."""

import asyncio
import selectors
import threading


class JumpingLoop(asyncio.SelectorEventLoop):
    """`on_jump` is called with the seconds that pass. While a thread of the package works, no time passes."""

    def __init__(self, on_jump):
        self.now = 0.0
        self.on_jump = on_jump
        super().__init__(_JumpingSelector(self))

    def time(self):
        return self.now


class _JumpingSelector(selectors.DefaultSelector):
    def __init__(self, loop):
        super().__init__()
        self._loop = loop

    def select(self, timeout=None):
        # Check the threads first: one that has exited by then has already woken the loop.
        working = any(thread.name == "valkey-bootstrap" for thread in threading.enumerate())
        events = super().select(0)
        if events or timeout == 0:
            return events
        if working or timeout is None:
            return super().select(0.001)
        self._loop.now += timeout
        self._loop.on_jump(timeout)
        return []
