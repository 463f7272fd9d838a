"""Runs coroutines and async context managers in threads with their own event loops, even during interpreter exit.

anyio's blocking portal cannot do this: a portal that is still open at exit, or in a forked child, hangs forever.
"""

from __future__ import annotations

import asyncio
import atexit
import os
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Future, InvalidStateError
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, suppress
from contextvars import Context, copy_context
from functools import partial
from inspect import isawaitable
from types import TracebackType
from typing import Any, Generic, TypeVar, TypeVarTuple, cast

import anyio

from valkey_bootstrap import clock
from valkey_bootstrap.concurrency import is_interpreter_exiting, start_in_thread
from valkey_bootstrap.errors import UsageError

T = TypeVar("T")
Ts = TypeVarTuple("Ts")
_ExceptionInfo = tuple[type[BaseException] | None, BaseException | None, TracebackType | None]

OTHER_LOOP_SECONDS = 60.0
"""Under gevent or eventlet, how long a call waits for those of other greenlets."""

_open_contexts: set[ThreadedContext[Any]] = set()


class _EventLoop(asyncio.SelectorEventLoop):
    """An event loop that ignores a frozen clock, works at interpreter exit, and can be suspended."""

    # nest_asyncio's replacement in the parent class does not call `run_forever`, so it could not resume.
    run_until_complete = asyncio.BaseEventLoop.run_until_complete

    def __init__(self) -> None:
        super().__init__()
        self._own_thread = threading.get_ident()
        self._suspended_until: Future[Any] | None = None

    def call_soon(
        self, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.Handle:
        """Wake the loop if needed. Under gevent, `wrap_future` of Python 3.14 mistakes other threads for this one."""
        if threading.get_ident() != self._own_thread:
            return self.call_soon_threadsafe(callback, *args, context=context)
        return super().call_soon(callback, *args, context=context)

    def time(self) -> float:
        return clock.monotonic()

    async def getaddrinfo(self, host: bytes | str | None, port: bytes | str | int | None, **options: int) -> Any:
        """Resolve a name without the default executor, which rejects new work once the main thread has exited."""
        return await asyncio.wrap_future(start_in_thread(partial(socket.getaddrinfo, host, port, **options)))

    def suspend_until(self, future: Future[Any]) -> None:
        """Stop running until the future is done, so that other loops can run; see `_wait_for_other_loops`."""
        self._suspended_until = future
        self.stop()

    def run_forever(self) -> None:
        super().run_forever()
        if self._suspended_until is not None:
            self._suspended_until.result()
            self._suspended_until = None
            _wait_for_other_loops()
            super().run_forever()


def _wait_for_other_loops() -> None:
    """Wait until this thread can run a loop. Green threads share a native one, and so take turns."""
    deadline = clock.monotonic() + OTHER_LOOP_SECONDS
    while _is_loop_running():
        if clock.monotonic() > deadline:
            raise UsageError(
                f"another event loop has been running in this thread for {OTHER_LOOP_SECONDS:g} s",
                code="no-asyncio",
                hint="under gevent or eventlet, make one blocking call at a time, and none from a coroutine or "
                "an observer",
            )
        time.sleep(0.01)


def _is_loop_running() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def _run_loop(call: Callable[[], Awaitable[T]]) -> T:
    return anyio.run(call, backend_options={"loop_factory": _EventLoop})


def run(call: Callable[[], Awaitable[T]]) -> T:
    """Run an asynchronous function in a thread with its own event loop, and return its result."""

    @asynccontextmanager
    async def call_context() -> AsyncIterator[T]:
        result = call()
        yield await result if isawaitable(result) else result  # a mock may be synchronous

    context = ThreadedContext(call_context())
    try:
        with context as result:
            return result
    except RuntimeError:
        if context.started or not is_interpreter_exiting():
            raise
    return _run_loop(call)  # the thread could not be started


class ThreadedContext(Generic[T]):
    """Adapts an async context manager for `with`. A context that is still open at interpreter exit is closed then."""

    def __init__(self, manager: AbstractAsyncContextManager[T]) -> None:
        self._manager = manager
        self._pid = os.getpid()
        self._caller_native_id = threading.get_native_id()
        self._context_vars = copy_context()
        # Python would wait for a non-daemon thread before it runs the exit handlers.
        # gevent may replace the class after this module is imported, and the original one could then not be joined.
        self._thread = threading.Thread(
            target=Context().run, args=(self._run,), name="valkey-bootstrap loop", daemon=True
        )
        self._entered: Future[T] = Future()
        self._exit_request: Future[_ExceptionInfo] = Future()
        self._exited: Future[bool | None] = Future()

    @property
    def started(self) -> bool:
        return self._thread.ident is not None

    def __enter__(self) -> T:
        try:
            _open_contexts.add(self)
            self._thread.start()
            return self._entered.result()
        except BaseException:
            self.__exit__(*sys.exc_info())
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        if os.getpid() != self._pid or sys.is_finalizing():
            return None  # the thread runs neither in a forked child nor after the exit handlers
        with suppress(InvalidStateError):  # both the application and the exit handler may call this
            self._exit_request.set_result((kind, error, traceback))
        try:
            return self._exited.result() if self.started else None
        finally:
            _open_contexts.discard(self)
            if self._thread.is_alive():
                self._thread.join()  # one KeyboardInterrupt does not abandon the cleanup, but another one does

    def _run(self) -> None:
        suppressed = None
        try:
            _wait_for_other_loops()
            suppressed = _run_loop(self._run_context)
        except BaseException as error:  # noqa: BLE001 - propagated to the caller
            if self._entered.done():
                self._exited.set_exception(error)
                return
            self._entered.set_exception(error)
        self._exited.set_result(suppressed)

    async def _run_context(self) -> bool | None:
        """Enter the context, and exit it on request. A request that arrives during entry cancels the entry."""
        _inherit_context_vars(self._context_vars)
        exit_request = asyncio.wrap_future(self._exit_request)
        with anyio.CancelScope() as scope:

            def cancel(_: object) -> None:
                scope.cancel()

            exit_request.add_done_callback(cancel)
            value = await self._manager.__aenter__()
            exit_request.remove_done_callback(cancel)
            self._entered.set_result(value)
            if threading.get_native_id() == self._caller_native_id:
                # Green threads share a native thread, which can run only one loop. Calls inside the block need theirs.
                cast("_EventLoop", asyncio.get_running_loop()).suspend_until(self._exit_request)
            return await self._manager.__aexit__(*await exit_request)
        # If the exit handler cancelled the entry, a daemon thread is still waiting in `__enter__`. Make it exit
        # quietly.
        self._entered.set_exception(SystemExit())
        return None


def _inherit_context_vars(caller: Context) -> None:
    """Copy the caller's context variables, except those that belong to this event loop."""
    current = copy_context()
    for variable, value in caller.items():
        if variable not in current:
            variable.set(value)


@atexit.register
def _close_open_contexts() -> None:
    """Close every open context, even if one fails. Non-daemon threads have exited by now; daemon threads still run."""
    with ExitStack() as stack:
        for context in tuple(_open_contexts):
            stack.callback(context.__exit__, None, None, None)
