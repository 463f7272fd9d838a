"""Runs calls for many nodes concurrently, and blocking functions in threads."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextlib import asynccontextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, ParamSpec, TypeVar

import anyio
import anyio.to_thread
from anyio.lowlevel import RunVar

from valkey_bootstrap.errors import BootstrapError, UsageError

T = TypeVar("T")
P = ParamSpec("P")

MAX_THREADS = 16
_limiter: RunVar[anyio.CapacityLimiter] = RunVar("valkey_bootstrap_threads")


async def in_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a blocking function in a thread, and wait for it to finish even if this task is cancelled.

    At most `MAX_THREADS` threads run concurrently. They do not count against the application's own thread limits.

    Raises:
        UsageError: the application is not running an asyncio event loop.
    """
    loop = running_loop()
    async with _get_limiter():
        # A thread that outlived the cancellation could start or remove servers during cleanup. Use a plain future
        # rather than a task, so that `asyncio.run` does not cancel it on shutdown.
        future = start_in_thread(partial(copy_context().run, function, *args, **kwargs))
        return await _wait_shielded(asyncio.wrap_future(future, loop=loop))


async def in_daemon_thread(call: Callable[[], T]) -> T:
    """Run a blocking call that changes nothing. A cancellation abandons it, and the process can exit meanwhile."""
    loop = running_loop()
    return await asyncio.wrap_future(start_in_thread(call, daemon=True), loop=loop)


def start_in_thread(call: Callable[[], T], *, daemon: bool | None = None) -> Future[T]:
    """Start a call in a new thread. An executor would reject new calls once the main thread has exited.

    The process does not wait for a `daemon` thread when it exits, nor for the threads that this one starts.
    """
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(call())
        except BaseException as error:  # noqa: BLE001 - propagated to the caller
            future.set_exception(error)

    future.set_running_or_notify_cancel()
    try:
        threading.Thread(target=run, name="valkey-bootstrap", daemon=daemon).start()
    except RuntimeError:
        if not is_interpreter_exiting():
            raise
        run()  # this blocks the event loop, but the cleanup still happens
    return future


def is_interpreter_exiting() -> bool:
    """Return whether the main thread has exited. Starting a thread may then raise `RuntimeError` on Python 3.12."""
    return not threading.main_thread().is_alive()


def is_patched_by_gevent(module: str) -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched(module))


async def in_cancellable_thread(function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
    """Run a blocking function in a thread, as `in_thread` does, but let a cancellation stop the function.

    The function has to call `anyio.from_thread.check_cancelled` regularly, and must leave nothing to clean up.
    """
    async with _get_limiter():
        return await anyio.to_thread.run_sync(lambda: function(*args, **kwargs), limiter=anyio.CapacityLimiter(1))


async def run_shielded(call: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Run a call to completion even if this task is cancelled. An asyncio cancellation is re-raised afterwards.

    On shutdown, `asyncio.run` cancels every task, including the one created here. The call is then retried, so it must
    be idempotent.
    """
    task = asyncio.ensure_future(call())
    try:
        return await _wait_shielded(task)
    except asyncio.CancelledError:
        if task.cancelled():
            await _wait_shielded(asyncio.ensure_future(call()))
        raise


async def _wait_shielded(future: asyncio.Future[T]) -> T:
    """Wait for a future to complete, however often this task is cancelled, and return its result.

    An anyio shield does not stop `asyncio.Task.cancel`, which `asyncio.timeout` and Ctrl-C under `asyncio.run` use.
    """
    cancelled: asyncio.CancelledError | None = None
    with anyio.CancelScope(shield=True):
        while not future.done():
            try:
                await asyncio.wait([future])
            except asyncio.CancelledError as error:
                cancelled = error
    if cancelled is not None:
        cause = None if future.cancelled() else future.exception()
        raise cancelled from cause
    return future.result()


def running_loop() -> asyncio.AbstractEventLoop:
    """Return the running event loop. Raises `UsageError` if it is not an asyncio loop."""
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        raise UsageError(
            "this function needs an asyncio event loop",
            code="no-asyncio",
            hint="under trio, use the blocking functions in a thread, such as "
            "`await trio.to_thread.run_sync(valkey_bootstrap.blocking.create)`",
        ) from None


def _get_limiter() -> anyio.CapacityLimiter:
    # A limiter only works in the event loop in which it was created.
    try:
        return _limiter.get()
    except LookupError:
        limiter = anyio.CapacityLimiter(MAX_THREADS)
        _limiter.set(limiter)
        return limiter


async def run_per_node(
    names: Iterable[str], call: Callable[[str], Awaitable[T]]
) -> tuple[dict[str, T], dict[str, BootstrapError]]:
    """Run `call` concurrently for each name, and return the results and the errors, both keyed by name.

    A `BootstrapError` does not stop the other calls, so the caller gets an outcome for every node. Any other exception
    is a bug, and cancels them.
    """
    results: dict[str, T] = {}
    errors: dict[str, BootstrapError] = {}

    async def call_node(name: str) -> None:
        try:
            results[name] = await call(name)
        except BootstrapError as error:
            errors[name] = error

    order = list(names)
    if len(order) == 1:
        await call_node(order[0])  # Spawning a task would take longer than most commands.
    else:
        await run_concurrently(partial(call_node, name) for name in order)
    return ({n: results[n] for n in order if n in results}, {n: errors[n] for n in order if n in errors})


async def run_on_all_nodes(names: Iterable[str], call: Callable[[str], Awaitable[T]]) -> dict[str, T]:
    """Return the results of `run_per_node`, or raise its first error once all calls have ended."""
    results, errors = await run_per_node(names, call)
    if errors:
        raise next(iter(errors.values()))
    return results


async def run_concurrently(tasks: Iterable[Callable[[], Coroutine[Any, Any, object]]]) -> None:
    """Run calls concurrently until all are done. The first exception cancels the others and is re-raised."""
    try:
        async with anyio.create_task_group() as group:
            for task in tasks:
                group.start_soon(task)
    except BaseExceptionGroup as errors:
        # Callers catch BootstrapError or a cancellation, so this package never raises an exception group.
        raise first_exception(errors) from None


@asynccontextmanager
async def background_task(call: Callable[[], Coroutine[Any, Any, object]]) -> AsyncIterator[None]:
    """Run a call in the background during the block. If it raises, cancel the block and propagate the exception."""
    try:
        async with anyio.create_task_group() as group:
            group.start_soon(call)
            yield
            group.cancel_scope.cancel()
    except BaseExceptionGroup as errors:
        raise first_exception(errors) from None


def first_exception(group: BaseExceptionGroup) -> BaseException:
    """Return the first exception of a group, descending into nested groups."""
    first = group.exceptions[0]
    return first_exception(first) if isinstance(first, BaseExceptionGroup) else first
