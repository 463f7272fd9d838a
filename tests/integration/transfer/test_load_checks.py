"""`load` succeeds only if its data has arrived. Observers disturb the servers at a known step, so nothing races."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.commands.rigs import open_rig
from tests.support.raw_client import ask
from tests.support.snapshots import Entry, snapshot
from tests.support.waiting import until
from valkey_bootstrap import NodeFailed, blocking

pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("load-checks")]

LATER = 4_000_000_000_123
SETTINGS = {"cluster-node-timeout": "60000", "cluster-databases": "2", "repl-diskless-sync-delay": "0"}


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with open_rig("process", tmp_path_factory.mktemp("load") / "state") as new_rig:
        yield new_rig


@pytest.fixture(scope="module")
def shared(rig):
    return blocking.create(**rig.spec(nodes=2, replicas=1, settings=SETTINGS))


@pytest.fixture
def cluster(shared):
    """An empty primary with its replica."""
    shared.reset()
    return shared


@pytest.fixture
def port(cluster):
    """The port of the primary."""
    return cluster.nodes[0].addresses.host.port


@pytest.fixture
def source(tmp_path):
    """A snapshot with the keys `a` and `b`."""
    path = tmp_path / "dump.rdb"
    path.write_bytes(snapshot(Entry("a"), Entry("b", expiry=LATER)))
    return path


def after_the_keys(act):
    """Return an observer that acts when all keys are written, and not yet checked."""

    def observe(event):
        fields = event.fields
        if event.name == "phase.progressed" and (fields["phase"], fields["done"]) == ("fill", fields["total"]):
            act()

    return observe


def evict_a_key(port):
    """Let the server evict the one key that has an expiry time."""
    ask(port, "SET", "cached", 1, "PXAT", LATER)
    ask(port, "CONFIG", "SET", "maxmemory-policy", "volatile-random", "maxmemory", 1)
    until(lambda: not ask(port, "EXISTS", "cached"))
    ask(port, "CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 0)


def library(answer):
    return f"#!lua name=shop\nredis.register_function('answer', function() return {answer} end)"


def test_a_key_that_is_evicted_during_a_load_is_an_error_and_an_earlier_one_is_not(cluster, port, source):
    source.write_bytes(snapshot(Entry("a")))
    with pytest.raises(
        NodeFailed, match=r"was loaded: the servers evicted 1 key to stay below `maxmemory`\nhint"
    ) as caught:
        cluster.load(source, observer=after_the_keys(lambda: evict_a_key(port)))
    assert caught.value.code == "keys-missing"
    assert cluster.load(source, replace=True).keys == 1


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (["DEL a"], "database 0 has 1 of 2 keys"),
        (["DEL a", "RPUSH a x"], "`a` differs"),
        ([f"PEXPIREAT a {LATER}"], "`a` differs"),
        (["PERSIST b"], "`b` differs"),
    ],
    ids=["number", "type", "new expiry", "lost expiry"],
)
@pytest.mark.parametrize("allow_eviction", [False, True])
def test_keys_are_compared_with_their_source(cluster, port, source, changes, reason, allow_eviction):
    def change():
        for line in changes:
            ask(port, *line.split())

    with pytest.raises(NodeFailed, match=reason) as caught:
        cluster.load(source, allow_eviction=allow_eviction, observer=after_the_keys(change))
    assert caught.value.code == "keys-missing"


def test_keys_keep_their_databases_and_expired_ones_are_counted(cluster, port, source):
    source.write_bytes(snapshot(Entry("a"), Entry("gone", expiry=1), Entry("a", database=1), Entry("b", database=1)))
    loaded = cluster.load(source)
    assert (loaded.keys, loaded.expired) == (3, 1)
    assert {name: stats["keys"] for name, stats in ask(port, "INFO", "keyspace").items()} == {"db0": 1, "db1": 2}


@pytest.mark.parametrize(("replace", "value", "answer", "existing"), [(False, "own", 1, 1), (True, "saved", 2, 0)])
def test_keys_and_libraries_are_overwritten_only_on_request(cluster, port, source, replace, value, answer, existing):
    source.write_bytes(snapshot(Entry("a"), Entry("b"), library=library(2)))
    ask(port, "SET", "a", "own")
    ask(port, "FUNCTION", "LOAD", library(1))
    loaded = cluster.load(source, replace=replace)
    assert (loaded.keys, loaded.existing, loaded.functions) == (2 - existing, existing, 1)
    assert (ask(port, "GET", "a"), ask(port, "FCALL", "answer", 0)) == (value, answer)


def test_a_library_that_the_server_refuses_is_an_error(cluster, source):
    source.write_bytes(snapshot(library=library("(")))
    with pytest.raises(NodeFailed, match="library that the servers reject"):
        cluster.load(source)
    with pytest.raises(NodeFailed, match="rejected a function library"):
        cluster.load(source, keep_going=True)


def test_a_key_that_the_server_refuses_is_an_error(cluster, source):
    with cluster.memory_full(0), pytest.raises(NodeFailed, match="rejected the key `a`: OOM") as caught:
        cluster.load(source)
    assert caught.value.code == "refused"


def test_an_error_counts_the_commands_that_were_in_flight(cluster, port, tmp_path):
    (tmp_path / "seed.txt").write_text("SET a 1\nHSET b c 1\nSET d 1\nINCR e\nSET f 1\n")
    ask(port, "ACL", "SETUSER", "default", "-hset", "-multi")
    try:
        with pytest.raises(
            NodeFailed, match=r"line 2 failed: .*\(2 later commands .* confirmed line is 1\nhint"
        ) as caught:
            cluster.load(tmp_path / "seed.txt")
        assert caught.value.hint.endswith("load only the lines after line 4, preceded by line 2")
    finally:
        ask(port, "ACL", "SETUSER", "default", "+@all")
    assert sorted(ask(port, "KEYS", "*")) == ["a", "d", "e"]


def test_the_address_of_a_replica_stands_for_its_cluster(cluster, port):
    ask(port, "SET", "a", 1)
    assert cluster.load(str(cluster.nodes[1].addresses.host)).existing == 1


@pytest.mark.parametrize("in_time", [True, False], ids=["in time", "too late"])
def test_load_waits_for_a_frozen_replica_and_warns_if_it_stays_behind(rig, cluster, port, source, in_time):
    replica, warnings = rig.command.server(rig.node(1)), []

    def observe(event):
        if event.name == "phase.started" and event.fields["phase"] == "fill":
            replica.suspend()
            until(lambda: replica.status() == "stopped")
        if event.name == "warning.raised":
            warnings.append(event.fields["message"])

    def blocked_clients():
        return [client["id"] for client in ask(port, "CLIENT LIST") if "b" in client["flags"]]

    with ThreadPoolExecutor() as pool:
        loading = pool.submit(cluster.load, source, timeout=600, observer=observe)
        try:
            until(lambda: loading.done() or blocked_clients())
            assert not loading.done(), loading.result()
            if not in_time:
                # The server replies as it does when WAIT times out.
                ask(port, "CLIENT", "UNBLOCK", *blocked_clients(), "TIMEOUT")
                loading.result()
        finally:
            replica.resume()
        assert loading.result().keys == 2
    if in_time:
        assert (ask(cluster.nodes[1].addresses.host.port, "DBSIZE"), warnings) == (2, [])
    else:
        assert warnings == ["the replicas of valkey0 are still syncing: `valkey-bootstrap wait valkey`"]
