"""The blocking API on real servers: with and without threads, and when interrupted."""

from __future__ import annotations

import signal
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest
import trio

import valkey_bootstrap
from tests.support.commands.real import Command
from valkey_bootstrap import Event, blocking

pytestmark = pytest.mark.servers


@pytest.fixture
def root(command: Command) -> str:
    return str(command.root)


@pytest.mark.core
def test_a_cluster_as_a_context_manager(command: Command, root: str) -> None:
    seen: list[Event] = []
    with blocking.cluster(nodes=3, replicas=0, runtime="process", state_root=root, observer=seen.append) as cluster:
        assert isinstance(cluster, valkey_bootstrap.blocking.Cluster)
        assert cluster.plan is not None
        assert [event.name for event in seen][-1] == "cluster.ready"
        client = cluster.client(decode_responses=True)
        assert client.set("key", "value")
        assert client.get("key") == "value"
        client.close()
        assert cluster.status().healthy
        assert cluster.wait().healthy
        assert cluster.doctor().healthy
        assert "Ready to accept connections" in cluster.logs(0)
        cluster.reset()
        compile(cluster.snippet("redis-py"), "snippet", "exec")
        # A new client finds the cluster without its first node.
        cluster.stop(0)
        cluster.client().close()
    command.assert_nothing_left()


def test_an_error_in_the_block_propagates(command: Command, root: str) -> None:
    with (
        pytest.raises(ZeroDivisionError),
        blocking.cluster(nodes=1, replicas=0, runtime="process", state_root=root) as cluster,
    ):
        assert 1 / len(cluster.nodes[1:])
    command.assert_nothing_left()


def test_a_persistent_cluster(command: Command, root: str) -> None:
    created = blocking.create(name="lasts", nodes=2, replicas=0, runtime="process", base_port="auto", state_root=root)
    assert [record.name for record in blocking.clusters(state_root=root, runtime="process")] == ["lasts"]
    attached = blocking.attach("lasts", state_root=root, runtime="process")
    assert attached.endpoints() == created.endpoints()
    formed = blocking.form(*map(str, created.endpoints()))
    assert [node.id for node in formed.status().nodes] == [node.id for node in created.status().nodes]
    attached.stop()
    assert not created.status().healthy
    with pytest.raises(valkey_bootstrap.NotConverged):
        created.wait(timeout=0.2)
    assert blocking.create(name="lasts", nodes=2, replicas=0, runtime="process", state_root=root).status().healthy
    assert blocking.delete("lasts", state_root=root, runtime="process")
    assert not blocking.delete("lasts", state_root=root, runtime="process")
    command.assert_nothing_left()


def test_several_threads_concurrently(command: Command, root: str) -> None:
    def use_cluster(_: int) -> str:
        with blocking.cluster(nodes=2, replicas=1, runtime="process", state_root=root) as cluster:
            assert cluster.status().healthy
            return cluster.name

    with ThreadPoolExecutor(3) as threads:
        assert len(set(threads.map(use_cluster, range(3)))) == 3
    command.assert_nothing_left()


async def test_beside_an_event_loop(command: Command, root: str) -> None:
    # As in a notebook, whose loop is blocked meanwhile.
    with blocking.cluster(nodes=1, replicas=0, runtime="process", state_root=root) as cluster:
        client = cluster.async_client()
        assert await client.set("key", "value")
        await client.aclose()
    command.assert_nothing_left()


def test_in_a_thread_of_trio(command: Command, root: str) -> None:
    create = partial(blocking.create, nodes=1, runtime="process", base_port="auto", state_root=root)
    cluster = trio.run(trio.to_thread.run_sync, create)
    assert trio.run(trio.to_thread.run_sync, cluster.status).healthy
    cluster.delete()
    command.assert_nothing_left()


@pytest.mark.parametrize("moment", ["node.started", "cluster.ready"])
def test_an_interrupted_application_deletes_its_cluster_first(command: Command, tmp_path: Path, moment: str) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        textwrap.dedent(
            """
            import sys, time
            import valkey_bootstrap

            def tell(event):
                print(event.name, flush=True)

            root = sys.argv[1]
            try:
                with valkey_bootstrap.blocking.cluster(nodes=3, runtime="process", state_root=root, observer=tell):
                    time.sleep(60)
            except KeyboardInterrupt:
                print("interrupted")
            """
        )
    )
    argv = [sys.executable, str(program), str(command.root)]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True, env=command.env()) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if line.strip() == moment:
                break
        process.send_signal(signal.SIGINT)
        rest = process.stdout.read()
        assert process.wait(60) == 0, rest
    assert rest.splitlines()[-1] == "interrupted"
    command.assert_nothing_left()
