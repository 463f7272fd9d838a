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

from tests.support.commands.real import Command
from tests.support.engine.isolated_engine import NetnsCommand
from tests.support.external_servers import ExternalServers
from tests.support.network.namespaces import isolated_network, run_in_netns, verify_in_netns
from tests.support.network.relay import Relay
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask
from tests.support.soak.oracle import ExpectedCluster, ExpectedNode, read_settings
from tests.support.soak.runner import assert_ready
from tests.support.soak.scenarios import fault_free_scenario
from tests.support.soak.worlds import ManagedWorld
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.all_nodes import MAX_ATTEMPTS, open_clients
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.connections.resp import connector
from valkey_bootstrap.reconcile.readiness import run_with_retries
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure

pytestmark = [pytest.mark.servers, pytest.mark.slow, pytest.mark.timeout(300)]

LOSS = "iptables -A INPUT -i lo -m statistic --mode random --probability 0.05 -j DROP"
DELAY = 0.05
TIMEOUT_SECONDS = 150
"""The command's timeout in seconds. On an idle machine, it takes a tenth of this time."""
SIZES = [("valkey-9.1", 6), ("valkey-8.1", 6), ("redis-7.0", 6), ("valkey-9.1", 12)]


def form(command: Command, *args: str | int) -> None:
    done = command(*args, "--timeout", TIMEOUT_SECONDS, timeout=TIMEOUT_SECONDS + 50)
    assert done.returncode == 0, done.stderr
    assert "is ready" in done.stderr


@pytest.mark.sampled("valkey-9.1-6")
@pytest.mark.root
@pytest.mark.parametrize(("version", "nodes"), SIZES)
def test_one_packet_of_twenty_is_lost(version: str, nodes: int, tmp_path: Path) -> None:
    find_server(version)
    with isolated_network(LOSS) as pid:
        world = ManagedWorld(
            fault_free_scenario("create", version, nodes, 1), tmp_path, NetnsCommand(tmp_path / "state", pid=pid)
        )
        try:
            form(world.command, *world.words)
            assert_ready(world.expected_cluster(), world.logs(), partial(verify_in_netns, pid))
            (lost,) = re.findall(
                r"(?m)^ *(\d+) .*statistic", run_in_netns(pid, "iptables", "-L", "INPUT", "-v", "-n", "-x")
            )
            assert int(lost) > 0
            world.clear()
        finally:
            world.close()


@pytest.mark.thorough
def test_everything_takes_fifty_milliseconds_each_way(command: Command, server: str, tmp_path: Path) -> None:
    servers = ExternalServers(tmp_path / "servers")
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
                ExpectedNode(each.address, each.port, doors[each.port], read_settings(each.port)) for each in started
            )
            given = [f"127.0.0.1:{doors[each.port]}" for each in started]
            form(command, "form", *given, "--replicas", 1)
            assert_ready(ExpectedCluster(nodes, (1, 1, 1)), [each.log for each in started])
            # Clients are sent to the relayed ports, too.
            sent = {tuple(node[:2]) for entry in ask(started[0].port, "CLUSTER", "SLOTS") for node in entry[2:]}
            assert sent == {("127.0.0.1", relayed) for relayed in (doors[each.port] for each in started)}
        finally:
            servers.close()


@dataclass
class RelayedPort:
    """A port that is relayed to a server, and how many connections it has had."""

    port: int
    opened: int = 0


@asynccontextmanager
async def stalling_relay(server: int, ignored: int) -> AsyncIterator[RelayedPort]:
    """Relay a new port to a server's port. The first connections get no reply."""

    async def serve(client: SocketStream) -> None:
        relayed.opened += 1
        async with (
            client,
            await anyio.connect_tcp("127.0.0.1", server) as upstream,
            anyio.create_task_group() as both,
        ):
            if relayed.opened > ignored:
                both.start_soon(forward, upstream, client)
            await forward(client, upstream)
            both.cancel_scope.cancel()

    async with (
        await anyio.create_tcp_listener(local_host="127.0.0.1") as listener,
        anyio.create_task_group() as serving,
    ):
        relayed = RelayedPort(listener.extra(anyio.abc.SocketAttribute.local_port))
        serving.start_soon(listener.serve, serve)
        yield relayed
        serving.cancel_scope.cancel()


@pytest.mark.sampled("True")
@pytest.mark.parametrize(("silent", "written"), [(MAX_ATTEMPTS - 1, True), (MAX_ATTEMPTS, False)])
async def test_a_verification_write_without_a_reply_is_tried_again(tmp_path: Path, silent: int, written: bool) -> None:
    servers = ExternalServers(tmp_path)
    try:
        async with stalling_relay(servers.start(cluster=False).port, silent) as relayed:
            one = run_with_retries([("SET", "key", "1")], Address("127.0.0.1", relayed.port), connector(timeout=1.5))
            if written:
                assert await one == ["OK"]
            else:
                with pytest.raises(Unreachable, match="does not respond in time"):
                    await one
        assert relayed.opened == MAX_ATTEMPTS
    finally:
        servers.close()


@pytest.mark.sampled("True")
@pytest.mark.parametrize(("silent", "there"), [(0, True), (MAX_ATTEMPTS - 1, True), (MAX_ATTEMPTS, False)])
async def test_nodes_that_did_not_respond_are_queried_again(tmp_path: Path, silent: int, there: bool) -> None:
    servers = ExternalServers(tmp_path)
    try:
        late, prompt = servers.start(), servers.start()
        async with stalling_relay(late.port, silent) as relayed, stalling_relay(prompt.port, 0) as other:
            addresses = {"late": Address("127.0.0.1", relayed.port), "prompt": Address("127.0.0.1", other.port)}
            async with open_clients(connector(timeout=1.5), addresses) as clients:
                views = await clients.poll_with_retries()
        assert list(views) == ["late", "prompt"]
        assert (relayed.opened, other.opened) == (min(silent + 1, MAX_ATTEMPTS), 1)
        assert isinstance(views["prompt"], NodeView)
        if there:
            assert isinstance(views["late"], NodeView)
        else:
            assert views["late"] == PollFailure("does not respond in time", "no-answer")
    finally:
        servers.close()


async def forward(source: SocketStream, sink: SocketStream) -> None:
    async for piece in source:
        await sink.send(piece)


async def test_a_connect_timeout_is_not_reported_as_a_late_reply() -> None:
    with socket.socket() as full:
        # The kernel drops further connection requests when the queue of a server is full, as a firewall does.
        full.bind(("127.0.0.1", 0))
        full.listen(0)
        waiting = [socket.socket() for _ in range(3)]
        for each in waiting:
            each.setblocking(False)
            each.connect_ex(full.getsockname())
        async with open_clients(connector(timeout=0.3), {"node": Address(*full.getsockname())}) as clients:
            assert await clients.poll() == {
                "node": PollFailure("does not accept the connection in time", "no-connection")
            }
        for each in waiting:
            each.close()
