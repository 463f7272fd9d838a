"""A start keeps the AOFs that it cannot compare, but not without limit, and only if all of them fit."""

import shutil
import subprocess

import pytest

from tests.support.commands.rigs import every_mode, port_of
from tests.support.raw_client import ask, rewrite_aof
from tests.support.waiting import until
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes import runtime_for


def crash_with_incomparable_aofs(rig, value):
    """Leave `value` in the base file of each replica, which therefore has no commands to compare."""
    with rig.client() as client:
        for key in ("a", "b"):
            client.set(key, value)
    for node in rig.nodes():
        if node["primary"]:
            port = port_of(node)
            until(lambda port=port, node=node: offset(port) == rig.ask(node["primary"], "ROLE")[1])
            rewrite_aof(port)
    rig.kill()


def offset(port):
    return ask(port, "INFO", "replication")["slave_repl_offset"]


async def kept_copies(rig, index):
    """Return each copy of a node with the contents of its base file."""
    runtime = runtime_for(ClusterSpec(**rig.spec()), rig.runtime)
    copies = {}
    for entry in await runtime.entry_sizes(rig.name, rig.node(index)):
        if entry.startswith("kept-"):
            manifest = await runtime.read(rig.name, rig.node(index), f"{entry}/appendonly.aof.manifest")
            copies[entry] = await runtime.read(rig.name, rig.node(index), f"{entry}/{manifest.split()[1].decode()}")
    return copies


@pytest.mark.sampled("process-cluster", "docker-standalone")
@every_mode
async def test_a_node_keeps_its_first_and_its_latest_copy(rig):
    rig.ok("--nodes", 2, "--replicas", 1)
    removals = []
    for value in ("one", "two", "three"):
        crash_with_incomparable_aofs(rig, value)
        removals.append("the previous copy of that name was removed" in rig.stderr("start"))
    assert removals == [False, False, True]
    copies = await kept_copies(rig, 1)
    assert copies.keys() == {"kept-first-appendonlydir", "kept-latest-appendonlydir"}
    assert b"one" in copies["kept-first-appendonlydir"]
    assert b"three" in copies["kept-latest-appendonlydir"]


@pytest.mark.only("standalone", "cluster")  # a replica does not start without its primary while Sentinels run
@every_mode
async def test_the_copy_of_a_replaced_primary_always_stays(processes):
    rig = processes
    rig.ok("--nodes", 2, "--replicas", 1)
    primary, replica = rig.ports()
    rig.ok("stop", "--node", 1)
    ask(primary, "SET", "a", "lost")
    rig.kill(rig.node(0))
    rig("start", "--node", 1, "--timeout", 1)
    if rig.mode == "cluster":
        ask(replica, "CLUSTER", "FAILOVER", "TAKEOVER")
        until(lambda: ask(replica, "CLUSTER", "INFO").startswith("cluster_state:ok"))
    else:
        rig.ok("failover", rig.node(1))
    ask(replica, "SET", "a", "new")
    rig.kill()
    rig.ok("start")
    permanent = await kept_copies(rig, 0)
    assert permanent
    assert not any("first" in name for name in permanent)
    for value in ("one", "two", "three"):
        crash_with_incomparable_aofs(rig, value)
        rig.ok("start")
    assert (await kept_copies(rig, 0)).keys() - permanent.keys() == {
        "kept-first-appendonlydir",
        "kept-latest-appendonlydir",
    }


@pytest.mark.root
def test_a_start_changes_nothing_unless_all_copies_fit(processes):
    rig = processes
    rig.command.root.mkdir(mode=0o700, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m,mode=700", "tmpfs", rig.command.root], check=True)
    try:
        rig.ok("--nodes", 4, "--replicas", 1, "--set", "rdbcompression=no")
        crash_with_incomparable_aofs(rig, "x" * 500_000)
        rig.ok("start")
        crash_with_incomparable_aofs(rig, "y" * 500_000)
        filler = rig.command.root / ".filler"
        filler.write_bytes(bytes(shutil.disk_usage(rig.command.root).free - 800_000))
        before = {path: path.stat().st_size for path in rig.directory.rglob("*")}
        stderr = rig.error(3, "state-root", "start")
        assert {path: path.stat().st_size for path in rig.directory.rglob("*")} == before
        for index in (2, 3):
            assert f"{rig.directory / rig.node(index)}/kept-first-appendonlydir: 0.5 MB" in stderr
        filler.unlink()
        rig.ok("start")
        rig.ok("delete")
    finally:
        subprocess.run(["umount", "--lazy", rig.command.root], check=True)
