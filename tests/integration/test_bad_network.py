"""Formation with lost or delayed packets. It is slower, and still correct."""

from __future__ import annotations

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import anyio
import anyio.abc
import pytest
from anyio.abc import SocketStream

from tests.support.asking import ask
from tests.support.commands.real import Command
from tests.support.engine.own_engine import Inside
from tests.support.external_servers import Servers
from tests.support.needs import find_server
from tests.support.network.namespaces import judge_in, own_network, run_in
from tests.support.network.relay import Relay
from tests.support.soak.judge import ExpectedCluster, ExpectedNode, configured
from tests.support.soak.scenarios import calm
from tests.support.soak.soaking import insist
from tests.support.soak.worlds import Created
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.client import connector
from valkey_bootstrap.reconcile.clients import TRIES, open_clients
from valkey_bootstrap.reconcile.nodes import Unreachable
from valkey_bootstrap.reconcile.readiness import run_patiently
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure

pytestmark = [pytest.mark.servers, pytest.mark.slow, pytest.mark.timeout(300)]

LOSS = "iptables -A INPUT -i lo -m statistic --mode random --probability 0.05 -j DROP"
DELAY = 0.05
PATIENCE = 150
"""The command's timeout in seconds. On an idle machine, it takes a tenth of this time."""
SIZES = [("valkey-9.1", 6), ("valkey-8.1", 6), ("redis-7.0", 6), ("valkey-9.1", 12)]


def form(command: Command, *words: str | int) -> None:
    done = command(*words, "--timeout", PATIENCE, timeout=PATIENCE + 50)
    assert done.returncode == 0, done.stderr
    assert "is ready" in done.stderr


@pytest.mark.sampled("valkey-9.1-6")
@pytest.mark.root
@pytest.mark.parametrize(("version", "nodes"), SIZES)
def test_one_packet_of_twenty_is_lost(version: str, nodes: int, tmp_path: Path) -> None:
    find_server(version)
    with own_network(LOSS) as pid:
        world = Created(calm("create", version, nodes, 1), tmp_path, Inside(tmp_path / "state", pid=pid))
        try:
            form(world.command, *world.words)
            insist(world.expected_cluster(), world.logs(), partial(judge_in, pid))
            (lost,) = re.findall(r"(?m)^ *(\d+) .*statistic", run_in(pid, "iptables", "-L", "INPUT", "-v", "-n", "-x"))
            assert int(lost) > 0
            world.clear()
        finally:
            world.close()


@pytest.mark.thorough
def test_everything_takes_fifty_milliseconds_each_way(command: Command, server: str, tmp_path: Path) -> None:
    servers = Servers(tmp_path / "servers")
    with Relay(DELAY) as relay:
        doors: dict[int, int] = {}

        def announce(port: int) -> list[str]:
            doors[port] = relay.open(port)
            bus = str(relay.open(port + 10000))
            return ["cluster-announce-ip", "127.0.0.1", "cluster-announce-port", str(doors[port]),
                    "cluster-announce-bus-port", bus]  # fmt: skip

        try:
            started = [servers.start(binary=server, announce=announce) for _ in range(6)]
            nodes = tuple(
                ExpectedNode(each.address, each.port, doors[each.port], configured(each.port)) for each in started
            )
            given = [f"127.0.0.1:{doors[each.port]}" for each in started]
            form(command, "form", *given, "--replicas", 1)
            insist(ExpectedCluster(nodes, (1, 1, 1)), [each.log for each in started])
            # Clients are sent to the relayed ports, too.
            sent = {tuple(node[:2]) for entry in ask(started[0].port, "CLUSTER", "SLOTS") for node in entry[2:]}
            assert sent == {("127.0.0.1", door) for door in (doors[each.port] for each in started)}
        finally:
            servers.close()


@dataclass
class Door:
    """A port that is relayed to a server, and how many connections it has had."""

    port: int
    opened: int = 0


@asynccontextmanager
async def silent_door(server: int, silent: int) -> AsyncIterator[Door]:
    """Relay a new port to a server's port. The first connections get no reply."""

    async def serve(client: SocketStream) -> None:
        door.opened += 1
        async with (
            client,
            await anyio.connect_tcp("127.0.0.1", server) as upstream,
            anyio.create_task_group() as both,
        ):
            if door.opened > silent:
                both.start_soon(hand_on, upstream, client)
            await hand_on(client, upstream)
            both.cancel_scope.cancel()

    async with (
        await anyio.create_tcp_listener(local_host="127.0.0.1") as listener,
        anyio.create_task_group() as serving,
    ):
        door = Door(listener.extra(anyio.abc.SocketAttribute.local_port))
        serving.start_soon(listener.serve, serve)
        yield door
        serving.cancel_scope.cancel()


@pytest.mark.sampled("True")
@pytest.mark.parametrize(("silent", "written"), [(TRIES - 1, True), (TRIES, False)])
async def test_a_proof_write_without_an_answer_is_tried_again(tmp_path: Path, silent: int, written: bool) -> None:
    servers = Servers(tmp_path)
    try:
        async with silent_door(servers.start(cluster=False).port, silent) as door:
            one = run_patiently([("SET", "key", "1")], Address("127.0.0.1", door.port), connector(timeout=1.5))
            if written:
                assert await one == ["OK"]
            else:
                with pytest.raises(Unreachable, match="does not answer in time"):
                    await one
        assert door.opened == TRIES
    finally:
        servers.close()


@pytest.mark.sampled("True")
@pytest.mark.parametrize(("silent", "there"), [(0, True), (TRIES - 1, True), (TRIES, False)])
async def test_nodes_that_did_not_answer_are_asked_again(tmp_path: Path, silent: int, there: bool) -> None:
    servers = Servers(tmp_path)
    try:
        late, prompt = servers.start(), servers.start()
        async with silent_door(late.port, silent) as door, silent_door(prompt.port, 0) as other:
            addresses = {"late": Address("127.0.0.1", door.port), "prompt": Address("127.0.0.1", other.port)}
            async with open_clients(connector(timeout=1.5), addresses) as clients:
                views = await clients.poll_patiently()
        assert list(views) == ["late", "prompt"]
        assert (door.opened, other.opened) == (min(silent + 1, TRIES), 1)
        assert isinstance(views["prompt"], NodeView)
        if there:
            assert isinstance(views["late"], NodeView)
        else:
            assert views["late"] == PollFailure("does not answer in time", "no-answer")
    finally:
        servers.close()


async def hand_on(source: SocketStream, sink: SocketStream) -> None:
    async for piece in source:
        await sink.send(piece)


async def test_no_connection_in_time_is_not_called_a_late_answer() -> None:
    with socket.socket() as full:
        # The kernel drops further connection requests when the queue of a server is full, as a firewall does.
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        waiting = [socket.socket() for _ in range(3)]
        for each in waiting:
            each.setblocking(False)
            each.connect_ex(full.getsockname())
        async with open_clients(connector(timeout=0.3), {"node": Address(*full.getsockname())}) as clients:
            assert await clients.poll() == {"node": PollFailure("accepts no connection in time", "no-connection")}
        for each in waiting:
            each.close()
