"""The library as applications use it: on the event loop, without output, and with nothing left behind."""

from __future__ import annotations

import asyncio
import gc
import json
import logging
import subprocess
import sys
import tempfile
from dataclasses import replace

import anyio
import anyio.to_thread
import psutil
import pytest

import valkey_bootstrap
from tests.support.commands.real import Command
from tests.support.paths import PROJECT
from tests.support.raw_client import nodes_known_to
from valkey_bootstrap import Event, Timeline

pytestmark = pytest.mark.servers


@pytest.fixture(autouse=True)
def logs_of_failed_creations(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))


@pytest.fixture
def root(command):
    """A state root, as the library takes it."""
    return str(command.root)


def two_primaries(rig, **fields):
    """Return the arguments for two primaries, unless `fields` overrides them."""
    return rig.spec(**{"nodes": 2, "replicas": 0, **fields})


async def assert_nothing_left(rig, name=None):
    await anyio.to_thread.run_sync(replace(rig, name=name or rig.name).assert_nothing_left)


async def record_of(rig, name):
    (record,) = [entry for entry in await valkey_bootstrap.clusters(**rig.where) if entry.name == name]
    return record


# The context manager.


@pytest.mark.core
async def test_a_cluster_as_a_context_manager(rig, blockbuster, capfd):
    logger = logging.getLogger("valkey_bootstrap")
    handlers, level, seen = list(logger.handlers), logger.level, []
    # Containers take longer, so only processes show the default size.
    given = two_primaries(rig) if rig.runtime == "docker" else rig.spec()
    del given["name"], given["base_port"]
    async with valkey_bootstrap.cluster(**given, observer=seen.append) as cluster:
        assert cluster.name.startswith("vb-")
        assert (cluster.plan.name, cluster.plan.runtime) == (cluster.name, rig.runtime)
        status = await cluster.status()
        assert status.healthy
        roles = ["primary"] * 2 if rig.runtime == "docker" else ["primary"] * 3 + ["replica"] * 3
        assert [node.role for node in status.nodes] == roles
        record = await record_of(rig, cluster.name)
        assert (record.runtime, len(record.running), record.orphan) == (rig.runtime, len(roles), False)

        port = cluster.endpoints()[0].port
        assert port != 6379
        assert cluster.connection_kwargs() == {"host": "127.0.0.1", "port": port}
        hosts = [node.name if rig.runtime == "docker" else "127.0.0.1" for node in cluster.nodes]
        inside = [valkey_bootstrap.Address(host, port + index) for index, host in enumerate(hosts)]
        assert list(cluster.endpoints("network")) == inside
        assert cluster.connection_kwargs("network") == {"host": hosts[0], "port": port}
        async with cluster.client(decode_responses=True) as client:
            for number in range(20):
                assert await client.set(f"key{number}", number)
                assert await client.get(f"key{number}") == str(number)

        for ref in (1, "1", cluster.nodes[1].name, f"127.0.0.1:{port + 1}", str(inside[1])):
            assert cluster.node(ref) is cluster.nodes[1]
        assert error_code(cluster.node, "nobody") == "no-such-node"
        assert "Ready to accept connections" in await cluster.logs(0)
        assert len((await cluster.logs(0, tail=2)).splitlines()) == 2
        assert (await cluster.wait()).healthy
    await assert_nothing_left(rig, cluster.name)
    assert (seen[0].name, seen[-1].name) == ("plan.made", "cluster.ready")
    assert {event.cluster for event in seen} == {cluster.name}
    assert capfd.readouterr() == ("", "")
    assert (list(logger.handlers), logger.level) == (handlers, level)


def error_code(function, *args):
    with pytest.raises(valkey_bootstrap.UsageError) as refused:
        function(*args)
    return refused.value.code


@pytest.mark.docker
async def test_containers_get_an_address_map(containers):
    async with valkey_bootstrap.cluster(**two_primaries(containers, nodes=1, announce="client-address")) as cluster:
        assert cluster.endpoints()[0].host == "127.0.0.1"
        (inside,) = cluster.endpoints("network")
        assert inside.host == containers.node(0)
        address_remap = cluster.connection_kwargs("network")["address_remap"]
        assert address_remap(("127.0.0.1", inside.port)) == (inside.host, inside.port)


@pytest.mark.sampled("process")
async def test_several_clusters_concurrently(rig):
    # Concurrently, so that the clusters compete for ports and subnets.
    given, clusters, timelines, all_ready = two_primaries(rig), [], [Timeline() for _ in range(3)], asyncio.Barrier(3)
    del given["name"]

    async def use_cluster(timeline):
        async with valkey_bootstrap.cluster(**given, observer=timeline) as cluster:
            clusters.append(cluster)
            await all_ready.wait()
            assert (await cluster.status()).healthy

    async with anyio.create_task_group() as group:
        for timeline in timelines:
            group.start_soon(use_cluster, timeline)
    assert len({cluster.name for cluster in clusters}) == 3
    assert len({address for cluster in clusters for address in cluster.endpoints()}) == 6
    for cluster, timeline in zip(clusters, timelines, strict=True):
        await assert_nothing_left(rig, cluster.name)
        phases = timeline.phases
        assert (phases[0].name, phases[-1].name) == ("network" if rig.runtime == "docker" else "start", "proof")
        assert [phase.started for phase in phases] == sorted(phase.started for phase in phases)
        assert all(phase.seconds >= 0 for phase in phases)
        assert any("no automatic failover" in warning for warning in timeline.warnings)


@pytest.mark.core
@pytest.mark.sampled("process")
async def test_an_exception_in_the_block_removes_the_cluster(rig):
    with pytest.raises(ZeroDivisionError):
        async with valkey_bootstrap.cluster(**two_primaries(rig, nodes=1)):
            raise ZeroDivisionError
    await assert_nothing_left(rig)


async def test_an_observer_that_raises_ends_the_creation(command: Command, root: str) -> None:
    def observe(event: Event) -> None:
        if event.name == "node.answered":
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        await valkey_bootstrap.create(nodes=2, replicas=0, runtime="process", state_root=root, observer=observe)
    command.assert_nothing_left()


@pytest.mark.sampled("process-0.", "docker-0.5")
@pytest.mark.parametrize("delay", [0.0, 0.05, 0.15, 0.25, 0.5, 1.0, 2.5])
async def test_cancellation_removes_the_cluster(rig, delay):
    with anyio.move_on_after(delay) as scope:
        async with valkey_bootstrap.cluster(**two_primaries(rig)):
            await anyio.sleep_forever()
    assert scope.cancelled_caught
    await assert_nothing_left(rig)


async def test_a_cluster_may_be_kept(processes):
    async with valkey_bootstrap.cluster(**two_primaries(processes), keep=True):
        pass
    record = await record_of(processes, processes.name)
    assert (len(record.running), record.orphan) == (2, False)


# The functions.


@pytest.mark.core
@pytest.mark.sampled("process")
async def test_create_stop_create_attach_delete(rig, blockbuster, tmp_path):
    created = await valkey_bootstrap.create(**two_primaries(rig))
    by_name = await valkey_bootstrap.attach(rig.name, **rig.where)
    assert (by_name.nodes, by_name.plan) == (created.nodes, None)
    # With another state root, the cluster counts as external. The other addresses are those that the nodes announce.
    first, elsewhere = created.endpoints()[0], {"runtime": "process", "state_root": str(tmp_path / "other")}
    by_address = await valkey_bootstrap.attach(str(first), **elsewhere)
    assert len(by_address.endpoints()) == 2
    assert set(by_address.endpoints()) <= {*created.endpoints(), *created.plan.announced.values()}
    assert (await by_address.status()).healthy
    with pytest.raises(valkey_bootstrap.UsageError) as theirs:
        await by_address.delete()
    assert theirs.value.code == "not-ours"

    await by_name.stop()
    assert not (await record_of(rig, rig.name)).running
    assert not (await created.status()).healthy
    assert not (await valkey_bootstrap.create(**two_primaries(rig))).created.made
    # The server need not be given again.
    named = {"name": rig.name, "replicas": 0, **rig.where}
    assert (await valkey_bootstrap.create(**named, nodes=2)).endpoints() == created.endpoints()
    with pytest.raises(valkey_bootstrap.Conflict) as differs:
        await valkey_bootstrap.create(**named, nodes=4)
    assert differs.value.code == "spec-differs"
    # The context manager reuses an existing cluster unchanged, and does not delete it.
    async with valkey_bootstrap.cluster(**named, nodes=2) as same:
        assert same.endpoints() == created.endpoints()

    assert await valkey_bootstrap.delete(rig.name, **rig.where)
    assert not await valkey_bootstrap.delete(rig.name, **rig.where)
    await assert_nothing_left(rig)
    with pytest.raises(valkey_bootstrap.UsageError) as gone:
        await valkey_bootstrap.attach(rig.name, **rig.where)
    assert gone.value.code == "no-such-cluster"
    with pytest.raises(valkey_bootstrap.NodeFailed):
        await valkey_bootstrap.attach(str(first), **elsewhere)


async def test_errors_carry_what_applications_need_and_print_nothing(command, root, capfd):
    with pytest.raises(valkey_bootstrap.SpecError) as wrong:
        await valkey_bootstrap.create(nodes=0, replicas=-1, name="../x", runtime="process", state_root=root)
    assert [problem.field for problem in wrong.value.problems] == ["name", "nodes", "replicas"]
    with pytest.raises(valkey_bootstrap.NodeFailed) as died:
        await valkey_bootstrap.create(nodes=2, replicas=0, settings={"bogus": "1"}, runtime="process", state_root=root)
    assert died.value.code == "server-bad-setting"
    assert all("bogus" in log for log in died.value.nodes.values())
    assert capfd.readouterr() == ("", "")
    command.assert_nothing_left()


async def test_a_deadline_that_is_too_short(rig):
    with pytest.raises((valkey_bootstrap.NotConverged, valkey_bootstrap.NodeFailed), match=r"0\.05 s") as late:
        await valkey_bootstrap.create(**two_primaries(rig, replicas=1), timeout=0.05)
    assert late.value.hint
    await assert_nothing_left(rig)


@pytest.mark.docker
async def test_an_image_that_is_not_there(containers):
    with pytest.raises(valkey_bootstrap.RuntimeUnavailable) as missing:
        await valkey_bootstrap.create(**two_primaries(containers, image="valkey-bootstrap-test:nothing"))
    assert (missing.value.code, missing.value.exit_code) == ("no-image", 3)
    await assert_nothing_left(containers)


def test_plans_are_pure() -> None:
    plan = valkey_bootstrap.plan(nodes=6, replicas=1, zones=["a", "b", "c"])
    assert plan == valkey_bootstrap.plan(valkey_bootstrap.ClusterSpec(nodes=6, replicas=1, zones=("a", "b", "c")))
    assert [node.name for node in plan.primaries] == ["valkey0", "valkey1", "valkey2"]
    assert plan.nodes[0].addresses.host == valkey_bootstrap.Address("127.0.0.1", 6379)
    with pytest.raises(valkey_bootstrap.SpecError):
        valkey_bootstrap.plan(nodes=0)


# Effects on the application that uses the library.


def run_python(program: str, *args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-c", program, *args], capture_output=True, text=True, timeout=60, check=False, cwd=PROJECT
    )


@pytest.mark.parametrize(
    "use", ["pass", "valkey_bootstrap.ClusterSpec; valkey_bootstrap.BootstrapError; dir(valkey_bootstrap)"]
)
def test_importing_it_loads_nothing_heavy(use: str) -> None:
    heavy = ["redis", "docker", "structlog", "rich", "click", "anyio", "psutil", "asyncio"]
    done = run_python(f"import valkey_bootstrap, sys; {use}; print([name for name in {heavy} if name in sys.modules])")
    assert done.stdout == "[]\n", done.stderr


def test_a_plan_loads_no_client() -> None:
    heavy = ["redis", "docker", "structlog", "rich", "click", "psutil"]
    done = run_python(
        f"import sys, valkey_bootstrap as vb; vb.plan(); print([name for name in {heavy} if name in sys.modules])"
    )
    assert done.stdout == "[]\n", done.stderr


LOUD = """
import logging, sys, anyio, valkey_bootstrap

logging.basicConfig(stream=sys.stderr, level=logging.{level}, format="%(levelname)s %(name)s %(message)s")

async def main():
    async with valkey_bootstrap.cluster(nodes=2, replicas=0, runtime="process", state_root=sys.argv[1]):
        pass

anyio.run(main)
"""


def test_the_application_configures_what_is_logged(root: str) -> None:
    # structlog is left as it is found, too: unconfigured, it would print to stdout.
    verbose = run_python(LOUD.format(level="DEBUG"), root)
    assert verbose.returncode == 0, verbose.stderr
    assert verbose.stdout == ""
    own = [line for line in verbose.stderr.splitlines() if " valkey_bootstrap " in line]
    assert "DEBUG valkey_bootstrap cluster.ready" in own
    event, text = [line for line in own if line.startswith("WARNING")]
    assert event.endswith(" warning.raised")
    assert "no automatic failover" in text
    quiet = run_python(LOUD.format(level="ERROR"), root)
    assert (quiet.returncode, quiet.stdout, quiet.stderr) == (0, "", "")


SIGNALS = """
import json, signal, sys, anyio, valkey_bootstrap

def handlers():
    return [signal.getsignal(each) for each in (signal.SIGINT, signal.SIGTERM, signal.SIGCHLD)]

async def main():
    before = handlers()
    async with valkey_bootstrap.cluster(nodes=1, replicas=0, runtime="process", state_root=sys.argv[1]):
        assert handlers() == before

anyio.run(main)
print(json.dumps("same"))
"""


def test_signal_handlers_are_not_touched(root: str) -> None:
    done = run_python(SIGNALS, root)
    assert json.loads(done.stdout or '"failed"') == "same", done.stderr


async def test_no_file_and_no_child_process_is_left(root: str) -> None:
    me = psutil.Process()
    async with valkey_bootstrap.cluster(nodes=2, replicas=0, runtime="process", state_root=root):
        pass  # opens what stays open for the life of the process, including Python's own files
    gc.collect()  # closes what earlier tests left in reference cycles
    files, children = me.num_fds(), me.children()
    for _ in range(2):
        async with valkey_bootstrap.cluster(nodes=2, replicas=0, runtime="process", state_root=root) as cluster:
            assert len(nodes_known_to(cluster.endpoints()[0].port)) == 2
    assert me.num_fds() == files
    assert me.children() == children


def test_warnings_name_arguments_in_python_and_flags_in_commands(processes):
    events = []
    valkey_bootstrap.blocking.create(**processes.spec(nodes=1), observer=events.append)
    (warning,) = [event.fields for event in events if event.name == "warning.raised"]
    assert list(warning) == ["message"]
    assert warning["message"].endswith("(use nodes=6, replicas=1)")
    processes.ok("delete")
    (printed,) = [event for event in processes.events("--nodes", 1) if event["event"] == "warning.raised"]
    assert list(printed) == ["event", "cluster", "at", "message"]
    assert printed["message"].endswith("(use --nodes 6 --replicas 1)")
