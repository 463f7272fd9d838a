"""Every mode on a stand-in for Docker Desktop, from the laptop and from dev containers."""

import sys
from dataclasses import replace
from functools import partial

import pytest

from tests.support.clients.libraries import CLIENTS, run_client, snippet_command
from tests.support.commands.rigs import every_mode
from tests.support.engine.containers import image_of, remove_container_rig, run_inside
from tests.support.engine.desktop import desktop_engine, laptop_rig, start_dev_container
from tests.support.stored_clusters import CLUSTERS_DIR, KEYS, NAME, restore_containers

pytestmark = [pytest.mark.servers, pytest.mark.docker, pytest.mark.root, pytest.mark.xdist_group("desktop")]

SMALL = ("--nodes", 2, "--replicas", 1)

USE_CLIENTS = """
import asyncio, os, sys
from valkey_bootstrap import blocking

cluster = blocking.attach(sys.argv[1], state_root=os.environ["VALKEY_BOOTSTRAP_STATE_ROOT"])
with cluster.client() as client:
    client.incr("visits")

async def main():
    async with cluster.async_client() as client:
        print(await client.incr("visits"))

asyncio.run(main())
"""

USE_FIXTURES = """
def test_everywhere(valkey_standalone, valkey_sentinel, valkey_clean_cluster):
    for deployment in (valkey_standalone, valkey_sentinel, valkey_clean_cluster):
        with deployment.client() as client:
            assert client.incr("visits") == 1
"""


@pytest.fixture(scope="module")
def desktop(engine):
    with desktop_engine(engine) as stand_in:
        yield stand_in


@pytest.fixture
def laptop(desktop, tmp_path, mode):
    rig = laptop_rig(desktop, tmp_path / "state", mode)
    yield rig
    remove_container_rig(rig)


def listening_hosts(laptop):
    """The addresses on which ports of the laptop are open."""
    return {line.split()[3].rpartition(":")[0] for line in laptop.command.run("ss", "-Hltn").splitlines()}


def assert_snippets_work(laptop, library="redis-py"):
    on_host = snippet_command(library, laptop.ok("export", "--client", library))
    assert run_client([*laptop.command.prefix, *on_host]) == "value\n"
    in_container = snippet_command(library, laptop.ok("export", "--client", library, "--audience", "network"))
    options = {"variables": {"NODE_PATH": str(CLIENTS / "node_modules")}, "mounts": [str(laptop.command.root)]}
    assert run_inside(laptop, in_container, network=laptop.network_name, **options) == "value\n"


@every_mode
def test_from_creation_to_deletion(laptop, mode):
    laptop.ok("create", *SMALL)
    assert listening_hosts(laptop) == {"127.0.0.1"}
    assert_snippets_work(laptop)
    laptop.ok("kill", laptop.node(0), "--promote")
    assert laptop.command.run(sys.executable, "-c", USE_CLIENTS, laptop.name) == "2\n"
    laptop.ok("heal")
    laptop.ok("doctor")
    laptop.ok("stop")
    assert listening_hosts(laptop) == set()
    laptop.ok("delete")
    laptop.assert_nothing_left()


@pytest.mark.sampled("sentinel")
@every_mode
def test_the_laptop_reaches_servers_that_are_meant_for_containers(laptop, mode):
    laptop.ok("create", *SMALL, "--audience", "network")
    assert laptop.command.run(sys.executable, "-c", USE_CLIENTS, laptop.name) == "2\n"
    assert_snippets_work(laptop)
    laptop.ok("doctor")


@pytest.mark.thorough
@every_mode
def test_other_libraries_with_tls_during_a_freeze(laptop, mode):
    laptop.ok("create", *SMALL, "--tls", "--generate-password")
    for library in ("valkey-py", "ioredis", "node-redis"):
        assert_snippets_work(laptop, library)
    laptop.ok("freeze", laptop.node(0), "--promote")
    assert laptop.ok("cli", "GET", "key") == "value\n"
    laptop.ok("heal")
    assert laptop.primaries() == [laptop.node(0)]


@pytest.mark.thorough
def test_the_fixtures(laptop, tmp_path):
    (tmp_path / "test_it.py").write_text(USE_FIXTURES)
    pytest_command = (
        sys.executable,
        "-m",
        "pytest",
        "-p",
        "no:valkey",
        "--valkey-image",
        image_of("valkey-9.1"),
        tmp_path,
    )
    assert "1 passed" in laptop.without("NAME").command.run(*pytest_command)
    assert laptop.engine.containers.list(all=True) == []


@pytest.mark.thorough
@pytest.mark.parametrize("mode", ["sentinel"])
def test_keys_survive_whatever_happens_to_the_infra_container(laptop, mode):
    api = laptop.engine.api
    infra = f"{laptop.name}-infra"
    laptop.ok("create", *SMALL)
    laptop.ok("cli", "SET", "key", "kept")
    api.restart(infra)
    assert "(container-disconnected)" in laptop("doctor").stdout
    assert f"when {infra} was stopped" in laptop.error(5, "unreachable", "start")
    for damage in (api.prune_networks, partial(api.remove_container, infra), api.prune_containers):
        laptop.ok("stop")
        damage()
        laptop.ok("start")
        assert laptop.ok("cli", "GET", "key") == "kept\n"


def default_route(rig):
    return [line for line in rig.command.run("cat", "/proc/net/route").splitlines() if line.split()[1] == "00000000"]


@pytest.mark.sampled("cluster")
@every_mode
def test_dev_containers(desktop, laptop, mode):
    first, inside = start_dev_container(desktop, laptop)
    route = default_route(inside)
    inside.ok("create", *SMALL)
    assert inside.command.run(sys.executable, "-c", inside.ok("export")) == "value\n"
    assert default_route(inside) == route
    assert listening_hosts(laptop) == set()
    assert "was created in a dev container" in laptop.error(3, "inside-desktop", "status")

    first.stop(timeout=0)
    second, rebuilt = start_dev_container(desktop, laptop)
    rebuilt.ok("kill", laptop.node(0), "--promote")
    rebuilt.ok("heal")
    rebuilt.ok("delete")
    laptop.assert_nothing_left()
    for container in (first, second):
        container.reload()
        assert laptop.network_name not in container.attrs["NetworkSettings"]["Networks"]
    first.start()


@pytest.mark.parametrize("mode", ["standalone"])
def test_a_dev_container_does_not_report_the_laptops_servers_as_down(desktop, laptop, mode):
    laptop.ok("create")
    _, inside = start_dev_container(desktop, laptop)
    for command in ("status", "doctor"):
        assert "was created on the host" in inside.error(3, "inside-desktop", command)
    inside.ok("stop")


@pytest.mark.parametrize("archive", sorted(path.name for path in CLUSTERS_DIR.glob("*-dev-container.*")))
def test_a_new_dev_container_opens_a_stored_cluster(desktop, laptop, archive):
    stored = replace(laptop, name=NAME)
    try:
        restore_containers(CLUSTERS_DIR / archive, desktop.client.api)
        _, inside = start_dev_container(desktop, laptop)
        assert inside.json("start", NAME)["health"] == "ok"
        assert set(inside.ok("cli", NAME, "KEYS", "*").split()) == KEYS.keys()
        laptop.error(3, "inside-desktop", "status", NAME)
        inside.ok("delete", NAME)
        stored.assert_nothing_left()
    finally:
        remove_container_rig(stored)
