"""Each server matches the tables, supports the usual commands, and is upgraded or refused as the manual says.

`VALKEY_BOOTSTRAP_TESTS_IMAGE` adds an image to the servers, such as the newest official one.
"""

import os
import re
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import permutations

import pytest

from tests.support.commands.rigs import open_rig
from tests.support.paths import PROJECT
from tests.support.prerequisites import ALL_VERSIONS, find_server
from tests.support.raw_client import ask
from valkey_bootstrap.planning import server_versions
from valkey_bootstrap.runtimes.binaries import find_server as read_server
from valkey_bootstrap.runtimes.binary_probes import accepts_settings, probe_rdb_version

pytestmark = pytest.mark.servers

IMAGE = os.environ.get("VALKEY_BOOTSTRAP_TESTS_IMAGE")

VALUES = [
    "SET string value",
    "RPUSH list a b",
    "SADD set a b",
    "SADD numbers 1 2",
    "ZADD sorted 1.5 a",
    "HSET hash a b",
    "XADD stream 1-1 a b",
    "XADD stream 2-1 a b",
    "XGROUP CREATE stream group 0",
    "XREADGROUP GROUP group reader STREAMS stream >",
]
NEWER_VALUES = [
    "HSETEX expiring EX 100000 FIELDS 1 a b",
    "XNACK stream group FAIL IDS 1 1-1",
    "XCFGSET stream IDMP-DURATION 86400",
    "XADD stream IDMP producer first * a b",
    "ARSET array 5 short 12 1.5 a-text-that-is-not-short",
    "ARSET array 100000000000 far",
    "ARINSERT inserted a b",
    "VADD vectors VALUES 2 1 2 element",
]
"""Commands that only some servers know."""


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", ALL_VERSIONS)
def test_the_tables_match_the_servers_replies(version):
    server = read_server(find_server(version))
    assert not server_versions.is_untested(server)
    assert probe_rdb_version(server.path) == server_versions.listed_rdb_version(server)
    # A server that seems to be the newest of its kind is queried for every setting.
    newest = replace(server, version=(99, 0, 0))
    asked = server_versions.probe_optional_settings(newest, partial(accepts_settings, server.path))
    assert asked == server_versions.listed_settings(server)


def write_all_types(port):
    """Write a key of each type that the server has. Return what `describe_keys` does."""
    known = ask(port, "ACL", "CAT", "write")
    for line in VALUES + NEWER_VALUES:
        words = line.split()
        # The option IDMP came with XCFGSET.
        needed = "xcfgset" if "IDMP" in words else words[0].lower()
        if line in VALUES or needed in known:
            ask(port, *words)
    return describe_keys(port)


def describe_keys(port):
    description = {key: ask(port, "TYPE", key) for key in ask(port, "KEYS", "*")}
    description["pending"] = ask(port, "XPENDING", "stream", "group")
    if "array" in description:
        description["elements"] = ask(port, "ARMGET", "array", 5, 6, 7, 8, 100000000000)
    return description


every_server = pytest.mark.parametrize("server", [*ALL_VERSIONS, *(["image"] if IMAGE else [])])


@contextmanager
def created(server, root, *flags):
    """Provide a rig with a new deployment of this server."""
    runtime, version = "process", server
    if server == "image":
        runtime, version = "docker", "valkey-9.1"
        flags = (*flags, "--image", IMAGE)
    with open_rig(runtime, root, version) as rig:
        rig.ok(*flags)
        yield rig


@pytest.mark.slow
@pytest.mark.thorough
@every_server
def test_the_lifecycle_of_a_cluster(tmp_path, server):
    with created(server, tmp_path / "state", "--nodes", 1) as rig:
        (port,) = rig.ports()
        keys = write_all_types(port)
        assert "warning" not in rig.stderr("save", tmp_path / "backup")
        ask(port, "FLUSHALL")
        rig.ok("load", tmp_path / "backup")
        assert describe_keys(port) == keys

        rig.fill()
        rig.ok("scale", "--nodes", 6, "--replicas", 1)
        assert rig.json("set", "tcp-backlog=400", "maxmemory=1gb")["by_hand"] == {}
        rig.ok("kill", 0)
        rig.ok("heal")
        rig.ok("stop")
        rig.ok("start")
        assert rig.json("doctor")["findings"] == []
        rig.ok("scale", "--nodes", 1, "--replicas", 0)
        assert rig.kept()
        assert describe_keys(port).items() >= keys.items()


@pytest.mark.slow
@pytest.mark.thorough
@every_server
@pytest.mark.parametrize("mode", ["standalone", "sentinel"])
def test_the_lifecycle_of_a_primary_with_a_replica(tmp_path, mode, server):
    with created(server, tmp_path / "state", "--mode", mode, "--replicas", 1) as rig:
        first, second = rig.ports()
        keys = write_all_types(first)

        def assert_primary_with_all_keys(port):
            assert ask(port, "INFO", "replication")["role"] == "master"
            assert describe_keys(port) == keys

        assert "warning" not in rig.stderr("save", tmp_path / "backup")
        rig.ok("reset", rig.name)
        assert ask(first, "DBSIZE") == 0
        rig.ok("load", tmp_path / "backup")
        assert rig.json("set", "tcp-backlog=400", "maxmemory=1gb")["by_hand"] == {}
        assert_primary_with_all_keys(first)

        for fault in ("kill", "freeze"):
            rig.ok(fault, 0)
            assert_primary_with_all_keys(second)
            rig.ok("heal")
            assert_primary_with_all_keys(first)

        rig.ok("failover", 1)
        rig.ok("stop")
        rig.ok("start")
        assert_primary_with_all_keys(second)
        assert rig.json("doctor")["findings"] == []


@pytest.mark.thorough
def test_a_new_cluster_gets_the_vector_sets_of_a_backup(tmp_path):
    with open_rig("process", tmp_path / "state", "redis-8.8") as rig:
        rig.ok("--nodes", 1)
        keys = write_all_types(rig.ports()[0])
        rig.ok("save", tmp_path / "backup")
        rig.ok("delete")
        rig.ok("--nodes", 1, "--from", tmp_path / "backup")
        assert describe_keys(rig.ports()[0]) == keys


def documented_upgrade(old, new):
    """Return the cell of the manual's table."""
    rows = re.findall(
        r"^\| (?:From,|Redis|Valkey) .*\|$", (PROJECT / "docs/reference/servers.md").read_text(), re.MULTILINE
    )
    cells = [[cell.strip().lower().replace(" ", "-") for cell in row.strip("|").split("|")] for row in rows]
    header = next(row for row in cells if row[0].startswith("from"))
    return next(row for row in cells if row[0] == old)[header.index(new)]


@pytest.mark.thorough
@pytest.mark.parametrize(("old", "new"), list(permutations(ALL_VERSIONS, 2)))
def test_an_upgrade_works_or_is_refused_before_anything_stops(tmp_path, old, new):
    with open_rig("process", tmp_path / "state", old) as rig:
        rig.ok("--nodes", 4, "--replicas", 1)
        rig.fill()
        servers = rig.running()
        done = rig("upgrade", "--server", find_server(new))
        if done.returncode == 0:
            result = "one-way" if "cannot be undone" in done.stderr else "yes"
            assert {node["server"].rpartition(".")[0] for node in rig.nodes()} == {new.replace("-", " ")}
        else:
            result = "refused"
            assert (done.returncode, rig.running()) == (4, servers), done.stderr
        assert result == documented_upgrade(old, new)
        rig.ok("stop")
        rig.ok("start")
        assert rig.kept()
