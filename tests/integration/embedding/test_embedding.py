"""The API embedded in applications: with another event loop, and with other tasks, clusters and processes."""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from blockbuster import blockbuster_ctx

import valkey_bootstrap
from tests.support.commands.real import Command
from tests.support.paths import PROJECT

pytestmark = pytest.mark.servers

LOOPS = ("asyncio", "uvloop")


def loop_factory(name: str) -> Callable[[], asyncio.AbstractEventLoop]:
    if name == "asyncio":
        return asyncio.new_event_loop
    factory: Callable[[], asyncio.AbstractEventLoop] = pytest.importorskip("uvloop").new_event_loop
    return factory


async def use_cluster(root: str, nodes: int = 2) -> valkey_bootstrap.Status:
    """Use a cluster as an application would."""
    async with valkey_bootstrap.cluster(nodes=nodes, replicas=0, runtime="process", state_root=root) as cluster:
        async with cluster.client(decode_responses=True) as client:
            for number in range(10):
                await client.set(f"key{number}", cluster.name)
                assert await client.get(f"key{number}") == cluster.name
        assert await cluster.logs(0)
        return await cluster.wait()


@pytest.mark.parametrize("loop", LOOPS)
def test_an_application_continues_while_clusters_come_and_go(command: Command, loop: str) -> None:
    """Two clusters concurrently. `blockbuster` fails the test at any call that blocks the loop."""

    async def application() -> list[valkey_bootstrap.Status]:
        return list(await asyncio.gather(use_cluster(str(command.root)), use_cluster(str(command.root))))

    with blockbuster_ctx(), asyncio.Runner(loop_factory=loop_factory(loop)) as runner:
        assert type(runner.get_loop()).__module__.partition(".")[0] == loop
        statuses = runner.run(application())
    assert [status.healthy for status in statuses] == [True, True]
    assert statuses[0].name != statuses[1].name
    addresses = [node.addresses.host for status in statuses for node in status.nodes]
    assert len(set(addresses)) == 4
    command.assert_nothing_left()


@pytest.mark.parametrize("loop", LOOPS)
def test_a_cancelled_application_leaves_nothing(command: Command, loop: str) -> None:
    """Uses the loop's native cancellation, not anyio's, on a task that is creating a cluster."""
    begun = asyncio.Event()

    def observe(event: valkey_bootstrap.Event) -> None:
        if event.name == "node.answered":
            begun.set()

    async def create() -> None:
        root = str(command.root)
        async with valkey_bootstrap.cluster(nodes=3, replicas=0, runtime="process", state_root=root, observer=observe):
            await asyncio.Event().wait()

    async def application() -> None:
        creating = asyncio.create_task(create())
        await begun.wait()
        creating.cancel()
        with pytest.raises(asyncio.CancelledError):
            await creating

    run(application(), loop)
    command.assert_nothing_left()


def run(work: Coroutine[Any, Any, None], loop: str) -> None:
    with asyncio.Runner(loop_factory=loop_factory(loop)) as runner:
        runner.run(work)


PROGRAM = """
import asyncio, json, sys
import valkey_bootstrap

async def main():
    async with valkey_bootstrap.cluster(nodes=3, replicas=0, runtime="process", state_root=sys.argv[1]) as cluster:
        print(json.dumps([cluster.name, [str(each) for each in cluster.endpoints()]]), flush=True)
        sys.stdin.readline()
        print(json.dumps((await cluster.status()).healthy))

asyncio.run(main())
"""


def test_two_concurrent_applications(command: Command) -> None:
    """Both have a cluster at the same time, with other names and other ports, and each removes its own."""
    argv = [sys.executable, "-c", PROGRAM, str(command.root)]
    programs = [
        subprocess.Popen(argv, cwd=PROJECT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) for _ in range(2)
    ]
    try:
        outputs = [json.loads(program.stdout.readline()) for program in programs if program.stdout]
        assert len({name for name, _ in outputs}) == 2
        assert len({address for _, addresses in outputs for address in addresses}) == 6
        assert [program.communicate("\n", timeout=60)[0] for program in programs] == ["true\n", "true\n"]
    finally:
        for program in programs:
            program.kill()
            program.wait(60)
    command.assert_nothing_left()


async def test_servers_inherit_nothing_from_the_application_that_started_them(command: Command) -> None:
    """A web server's reloader makes its socket inheritable; a server that held it would keep the port for ever."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        listening.set_inheritable(True)
        port = listening.getsockname()[1]
        cluster = await valkey_bootstrap.create(nodes=1, replicas=0, runtime="process", state_root=str(command.root))
    with socket.create_server(("127.0.0.1", port)):
        await cluster.delete()
    command.assert_nothing_left()
