"""Stop, start and restart on real servers, with data and while clients write."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from shutil import rmtree

import anyio
import pytest

import valkey_bootstrap
from tests.support.asking import nodes_known_to
from tests.support.clients.checker import Checker
from tests.support.commands.pace import FAILOVER_TIMEOUT
from tests.support.external_servers import Servers
from tests.support.waiting import until
from valkey_bootstrap import Cluster
from valkey_bootstrap.planning.configuration import append_only_index
from valkey_bootstrap.planning.spec import ClusterSpec, SpecFields
from valkey_bootstrap.runtimes import runtime_for
from valkey_bootstrap.runtimes.process import ProcessRuntime

pytestmark = pytest.mark.servers

KEYS = 200


@pytest.fixture
def where(rig):
    """The arguments for a cluster. Containers take longer, so there are fewer."""
    return rig.spec(nodes=2 if rig.runtime == "docker" else 6, replicas=1)


async def write(cluster: Cluster) -> None:
    client = cluster.client()
    for key in range(KEYS):
        await client.set(f"key{key}", key)
    await client.aclose()


async def read(cluster: Cluster) -> bool:
    client = cluster.client(decode_responses=True)
    found = [await client.get(f"key{key}") for key in range(KEYS)]
    await client.aclose()
    return found == [str(key) for key in range(KEYS)]


@pytest.mark.sampled("process")
async def test_a_cluster_comes_back_as_it_was(where: SpecFields) -> None:
    async with valkey_bootstrap.cluster(**where) as cluster:
        await write(cluster)
        await cluster.failover(cluster.nodes[-1].name)
        await cluster.add_node()
        before = {node.name: node.primary for node in (await cluster.status()).nodes}
        for _ in range(2):
            assert await cluster.stop() == tuple(before)
            status = await cluster.start()
            assert status.healthy
            assert {node.name: node.primary for node in status.nodes} == before
        assert await read(cluster)


@pytest.mark.parametrize("appendonly", ["yes", "no"])
async def test_a_primary_without_its_data_does_not_take_its_replicas_with_it(tmp_path: Path, appendonly: str) -> None:
    two = ClusterSpec(
        name="two",
        nodes=2,
        replicas=1,
        runtime="process",
        state_root=str(tmp_path),
        settings={"appendonly": appendonly},
    )
    async with valkey_bootstrap.cluster(two) as cluster:
        await write(cluster)
        while [answer.reply for answer in await cluster.call("DBSIZE")] != [KEYS, KEYS]:
            await anyio.sleep(0.01)
        if appendonly == "yes":
            await cluster.stop()
            rmtree(tmp_path / "two" / "two0")
        else:
            await ProcessRuntime(tmp_path).control("two", "two0", "kill")
        assert (await cluster.start()).healthy
        assert await read(cluster)


async def synced(cluster: Cluster) -> None:
    """Wait until the replicas have all keys."""
    while sum(answer.reply for answer in await cluster.call("DBSIZE")) != 2 * KEYS:
        await anyio.sleep(0.01)


@pytest.mark.sampled("docker")
async def test_a_node_with_a_damaged_file_is_filled_from_another(where: SpecFields) -> None:
    async with valkey_bootstrap.cluster(**where) as cluster:
        await write(cluster)
        await synced(cluster)
        await cluster.stop()
        runtime = runtime_for(ClusterSpec(**where), where["runtime"])
        await runtime.put(cluster.name, cluster.nodes[0].name, {append_only_index({}): b"neither a file nor a number"})
        assert (await cluster.start()).healthy
        assert await read(cluster)
        await cluster.restart(0)
        assert await read(cluster), "its files are whole again"


@pytest.mark.parametrize("first", ["stop", "kill"])
async def test_a_primary_whose_files_were_deleted_while_it_ran(tmp_path: Path, first: str) -> None:
    six = SpecFields(nodes=6, replicas=1, runtime="process", state_root=str(tmp_path))
    async with valkey_bootstrap.cluster(**six) as cluster:
        await write(cluster)
        await synced(cluster)
        rmtree(tmp_path / cluster.name / cluster.nodes[0].name / "appendonlydir")
        if first == "stop":
            await cluster.stop()
        else:
            await ProcessRuntime(tmp_path).control(cluster.name, cluster.nodes[0].name, "kill")
        assert (await cluster.start()).healthy
        assert await read(cluster)


async def test_a_server_that_was_given_up_takes_nothing_back(tmp_path: Path) -> None:
    with closing(Servers(tmp_path)) as servers:
        # The others forget it for a minute by default, which would take too long here.
        short = ("cluster-blacklist-ttl", "1", "cluster-node-timeout", str(FAILOVER_TIMEOUT))
        first, _, last = started = [servers.start(*short) for _ in range(3)]
        cluster = await valkey_bootstrap.form(*(server.address for server in started))
        last.end()
        until(lambda: any("fail" in line.flags for line in nodes_known_to(first.port).values()))
        await cluster.remove_node(last.address, fewer_replicas=True, lose_data=True)
        await write(cluster)
        last.restart()
        last.await_start()
        until(lambda: any({"myself", "slave"} <= line.flags for line in nodes_known_to(last.port).values()))
        assert await read(cluster)


@pytest.mark.sampled("process")
@pytest.mark.slow
async def test_clients_go_on_while_all_servers_restart(where: SpecFields) -> None:
    async with valkey_bootstrap.cluster(**where) as cluster:
        ports = [address.port for address in cluster.endpoints()]
        with Checker(ports) as checker:
            assert (await cluster.restart()).healthy
            verdict = checker.verdict()
        assert verdict.clean, verdict
