"""Work that was begun is finished, even if anyio or asyncio cancels the task."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import threading
from functools import partial

import anyio
import pytest
import trio

import valkey_bootstrap
from valkey_bootstrap import UsageError
from valkey_bootstrap.concurrency import in_thread, run_shielded


@pytest.mark.parametrize("times", [1, 3])
async def test_a_cancelled_task_waits_for_its_thread(times: int) -> None:
    began, go, done = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        began.set()
        go.wait(60)
        done.set()

    task = asyncio.create_task(in_thread(work))
    while not began.is_set():
        await anyio.sleep(0.001)
    for _ in range(times):
        task.cancel()
        await anyio.sleep(0.01)
    assert not task.done()
    go.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert done.is_set()


@pytest.mark.usefixtures("simulated_time")
async def test_a_timeout_of_asyncio_is_raised_after_the_work() -> None:
    ended = []

    async def work() -> None:
        await anyio.sleep(0.1)
        ended.append(True)

    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.02):
            await run_shielded(work)
    assert ended == [True]


@pytest.mark.usefixtures("simulated_time")
async def test_a_cancelled_scope_still_gets_the_result() -> None:
    async def work() -> int:
        await anyio.sleep(0.05)
        return 1

    results = []
    with anyio.move_on_after(0.01) as scope:
        results.append(await run_shielded(work))
        await anyio.sleep(5)
    assert scope.cancelled_caught
    assert results == [1]


async def test_an_error_is_raised_as_itself() -> None:
    async def work() -> None:
        raise ValueError("no")

    with pytest.raises(ValueError, match="no"):
        await run_shielded(work)


def test_the_end_of_asyncio_run_lets_work_finish() -> None:
    """`asyncio.run` cancels all tasks at its end, also those that `run_shielded` creates."""
    steps: list[str] = []
    cancelled = threading.Event()

    def work() -> None:
        steps.append("began")
        cancelled.wait(60)
        steps.append("ended")

    async def clean_up() -> None:
        await in_thread(work)
        await anyio.sleep(0.01)
        steps.append("clean")

    async def main() -> None:
        cleaning = asyncio.create_task(run_shielded(clean_up))
        bystander = asyncio.create_task(anyio.sleep_forever())
        bystander.add_done_callback(lambda _: cancelled.set())
        while not steps:
            await asyncio.sleep(0.001)
        assert not cleaning.done()

    asyncio.run(main())
    assert steps == ["began", "ended", "began", "ended", "clean"]


def test_a_thread_can_clean_up_after_the_main_thread_has_ended() -> None:
    """Then `concurrent.futures` starts no thread any more."""
    program = """
import asyncio, threading
from valkey_bootstrap.concurrency import in_thread

def clean_up():
    threading.main_thread().join()
    print(asyncio.run(in_thread(str.upper, "clean")))

threading.Thread(target=clean_up).start()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (done.stdout, done.stderr) == ("CLEAN\n", "")


def test_another_event_loop_is_refused() -> None:
    for call in (valkey_bootstrap.clusters, partial(valkey_bootstrap.form, "127.0.0.1:1")):
        with pytest.raises(UsageError, match="needs an asyncio event loop"):
            trio.run(call)
