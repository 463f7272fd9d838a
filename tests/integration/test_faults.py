"""Faults on purpose: each returns with its effect, and `heal` leaves the cluster as it was."""

import os
import re
import time

import pytest
import redis

import valkey_bootstrap
from tests.support.asking import ask
from tests.support.commands.rigs import port_of, roles
from tests.support.doc_reader import PROJECT, run_suite
from tests.support.engine.containers import image_of, ready_engine
from tests.support.needs import require_root
from valkey_bootstrap import blocking

pytestmark = [pytest.mark.servers, pytest.mark.slow]

ROUNDS = int(os.environ.get("VALKEY_BOOTSTRAP_TESTS_ROUNDS", "1"))
QUICK = {"cluster-node-timeout": "500"}


@pytest.mark.timeout(180 + 20 * ROUNDS)
@pytest.mark.parametrize("kind", ["kill", "freeze", "cut"])
@pytest.mark.only("kill", "freeze", "docker")
@pytest.mark.sampled("process", "cut")
def test_rounds_of_a_fault_and_heal(rig, kind, record_property):
    """To see how long they took, add `--junitxml FILE`."""
    cluster, seconds = blocking.create(**rig.spec(settings=QUICK)), []
    before, ports = roles(rig.by_name()), {name: port_of(node) for name, node in rig.by_name().items()}
    for turn in range(ROUNDS):
        key = f"key{turn}"
        with cluster.client() as client:
            client.set(key, "before")
        began = time.monotonic()
        fault = getattr(cluster, kind)(key=key)
        # One try, at the successor: no client library hides a cluster that is not ready.
        (successor,) = fault.successors.values()
        assert ask(ports[successor], "GETSET", key, "during") == "before"
        assert cluster.heal().healthy
        seconds.append((round(fault.seconds, 2), round(time.monotonic() - began, 2)))
        assert ask(ports[fault.nodes[0]], "GET", key) == "during"
    record_property("seconds until the effect, and until the end", str(seconds))
    assert roles(rig.assert_well()) == before
    assert sum(ask(ports[rig.node(index)], "DBSIZE") for index in range(3)) == ROUNDS


def test_what_is_refused_and_what_status_and_doctor_say(processes):
    rig = processes
    rig.ok(
        "--nodes",
        6,
        "--set",
        "cluster-node-timeout=500",
        "--set",
        "maxmemory=1gb",
        "--set",
        "maxmemory-policy=allkeys-lru",
    )
    rig.fill()
    before = roles(rig.by_name())
    rig.error(2, "usage", "kill")
    rig.error(2, "fault-impossible", "cut", 0)
    assert "has no replica" in rig.error(4, "no-successor", "kill", 0, 4)
    assert "1 of 3" in rig.error(4, "no-successor", "freeze", 0, 1)
    assert rig.json("status")["faults"] == []

    rig.ok("fill-memory", 1)
    rig.ok("hold-slot", "--key", "key1")
    assert rig.json("kill", 0)["successors"] == {"valkey0": "valkey4"}
    rig.error(4, "not-healthy", "freeze", 0)
    assert re.search(r"valkey0: stopped by `kill` at \d\d:\d\d:\d\d", rig.ok("status"))
    assert "stopped by `kill` at" in rig("doctor").stdout
    rig.ok("freeze", 4, "--no-wait")
    rig.ok("heal")
    assert (roles(rig.assert_well()), rig.kept(), rig.json("set")["by_hand"]) == (before, True, {})

    rig.ok("kill", 3)
    rig.ok("start")
    assert rig.json("status")["faults"] == []


async def test_a_block_heals_also_after_an_error_and_so_does_a_reset(processes):
    async with valkey_bootstrap.cluster(**processes.spec(nodes=2, replicas=1, settings=QUICK)) as cluster:
        with pytest.raises(KeyError):
            async with cluster.frozen(0, wait=False):
                raise KeyError
        assert (await cluster.status()).healthy
        await cluster.fill_memory(key=b"\xff")
        with pytest.raises(redis.OutOfMemoryError):
            ask(cluster.nodes[0].addresses.host.port, "SET", "key", 1)
        await cluster.reset()
        status = await cluster.status()
        assert (status.healthy, status.faults) == (True, ())


@pytest.mark.docker
@pytest.mark.root
def test_the_ten_situations_of_the_manual(reader):
    require_root()
    ready_engine()
    (code,) = re.findall(
        r"^```python\n(.*?)^```", (PROJECT / "docs" / "faults.md").read_text(), re.DOTALL | re.MULTILINE
    )
    (reader.folder / "test_ten.py").write_text(code)
    engine = {"DOCKER_HOST": os.environ.get("DOCKER_HOST", "")}
    done = run_suite(
        reader,
        reader.folder,
        "--valkey-image",
        image_of("valkey-9.1"),
        "-o",
        "asyncio_default_fixture_loop_scope=function",
        more=engine,
    )
    assert "10 passed" in done.stdout, done.stdout + done.stderr


def test_a_shared_cluster_is_not_broken(reader):
    (reader.folder / "test_one.py").write_text("def test_kill(valkey_cluster):\n    valkey_cluster.kill(3)\n")
    flags = ("-n", "1", "--valkey-shared", "-o", "asyncio_default_fixture_loop_scope=function")
    assert "other workers use this cluster" in run_suite(reader, reader.folder, *flags).stdout
