"""`--allow-eviction` lets a test overfill a cache. Without it, an eviction during a load is an error."""

import signal

import pytest

from tests.support.snapshots import Entry, snapshot
from valkey_bootstrap import NodeFailed, Timeline, blocking

pytestmark = pytest.mark.servers

KEYS = 1000
VALUE = "x" * 10_000
CACHE = {"maxmemory": "8mb", "maxmemory-policy": "allkeys-lru", "repl-backlog-size": "1mb"}
CACHE_FLAGS = [f"--set={name}={value}" for name, value in CACHE.items()]
EVICTED = "warning: the servers evicted "


@pytest.fixture
def commands(tmp_path):
    path = tmp_path / "seed.txt"
    path.write_text("".join(f"SET k{number} {VALUE}\n" for number in range(KEYS)))
    return path


@pytest.fixture
def dump(tmp_path):
    path = tmp_path / "dump.rdb"
    path.write_bytes(snapshot(*(Entry(f"k{number}", VALUE) for number in range(KEYS))))
    return path


def size(rig):
    return rig.ask(rig.node(0), "DBSIZE")


@pytest.mark.sampled("process-cluster", "process-sentinel", "docker-standalone")
@pytest.mark.parametrize("mode", ["cluster", "standalone", "sentinel"])
def test_the_flag_of_create_also_counts_for_reset_but_not_for_load(rig, mode, commands, dump):
    topology = ("--mode", mode, "--nodes", 2, "--replicas", 1)
    assert EVICTED in rig.stderr("create", *topology, *CACHE_FLAGS, "--from", commands, "--allow-eviction")
    assert 0 < size(rig) < KEYS
    rig.ok("set", "maxmemory-samples=6")  # this writes the record again
    assert EVICTED in rig.stderr("reset", rig.name)
    assert 0 < size(rig) < KEYS
    refusal = rig.error(5, "keys-missing", "load", dump)
    assert "pass --allow-eviction" in refusal
    assert refusal.count("evicted") == 1


def test_load_and_reset_allow_evictions_for_one_call(processes, commands, dump, tmp_path):
    processes.ok("--mode", "standalone", *CACHE_FLAGS)
    loaded = processes.json("load", dump, "--allow-eviction")
    assert loaded["keys"] == KEYS
    assert 0 < loaded["evicted"] <= KEYS - size(processes)
    assert processes.stderr("load", commands, "--allow-eviction").count("evicted") == 1

    assert EVICTED in processes.stderr("reset", processes.name, "--from", dump, "--allow-eviction")
    processes.error(5, "keys-missing", "reset", processes.name, "--from", dump)
    config = tmp_path / "cache.toml"
    config.write_text('from = "dump.rdb"\nallow-eviction = true\n')
    assert EVICTED in processes.stderr("reset", "--config", config)


def test_the_flag_completes_a_creation_that_failed_without_it(processes, dump):
    create = ("create", "--mode", "standalone", *CACHE_FLAGS, "--from", dump)
    assert "pass --allow-eviction" in processes.error(5, "keys-missing", *create, "--retain")
    assert processes.json(*create, "--allow-eviction")["unfinished"] is None
    assert EVICTED in processes.stderr("reset", processes.name)


def test_an_existing_cluster_gains_the_flag(processes, commands):
    processes.ok("--mode", "standalone", *CACHE_FLAGS)
    processes.ok("create", "--allow-eviction")
    assert EVICTED in processes.stderr("reset", processes.name, "--from", commands)


def test_hints_say_what_helps_if_a_server_cannot_evict(processes, commands, dump):
    create = ("create", "--mode", "standalone", "--set", "maxmemory=8mb", "--from", commands)
    assert "hint: raise `maxmemory`" in processes.error(5, "refused", *create, "--retain")
    assert f"--from={commands} --allow-eviction`" in processes.error(4, "unfinished", *create, "--allow-eviction")
    for source in (commands, dump):
        assert "hint: use a `maxmemory-policy`" in processes.error(5, "refused", "load", source, "--allow-eviction")


def test_run_and_serve_take_the_flag(processes, commands):
    flags = ("--mode", "standalone", *CACHE_FLAGS, "--from", commands, "--allow-eviction")
    assert EVICTED in processes.stderr("run", *flags, "--", "true")
    with processes.start("serve", *flags) as serving:
        first_line = serving.stdout.readline()
        serving.send_signal(signal.SIGTERM)
        _, stderr = serving.communicate(timeout=60)
    assert first_line.startswith("NODE"), stderr
    assert EVICTED in stderr


def test_the_api_takes_it_as_an_argument(processes, commands):
    cluster = blocking.create(**processes.spec(mode="standalone", settings=CACHE))
    with pytest.raises(NodeFailed, match="evicted"):
        cluster.reset(from_=commands)
    timeline = Timeline()
    cluster.reset(from_=commands, allow_eviction=True, observer=timeline)
    assert "evicted" in timeline.warnings[-1]
    assert cluster.load(commands, allow_eviction=True).evicted > 0
