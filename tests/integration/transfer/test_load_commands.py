"""Command files on real servers: they are validated first, are routed by slot, and no line runs twice."""

import json
import re
import signal
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from tests.support.commands.rigs import open_rig
from tests.support.prerequisites import VERSIONS
from tests.support.raw_client import ask
from tests.support.server_module import build_module
from tests.support.snapshots import Entry, snapshot
from tests.support.value_types import LIBRARY
from tests.support.waiting import until
from valkey_bootstrap import Credentials, NodeFailed, UsageError, blocking
from valkey_bootstrap.planning.quoting import quote_arg

pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("load-commands")]

SLOT_OF_A = 15495
"""The second primary owns this slot, and the first one owns the slot of `b`."""


@pytest.fixture(scope="module")
def rig(tmp_path_factory):
    with open_rig("process", tmp_path_factory.mktemp("commands") / "state") as new_rig:
        yield new_rig


@pytest.fixture(scope="module")
def shared(rig):
    return blocking.create(**rig.spec(nodes=2, settings={"cluster-node-timeout": "60000", "cluster-databases": "2"}))


@pytest.fixture
def cluster(shared):
    shared.reset()
    return shared


@pytest.fixture
def ports(cluster):
    return [node.addresses.host.port for node in cluster.nodes]


@pytest.fixture
def script(tmp_path):
    def write(*lines):
        path = tmp_path / "seed.txt"
        path.write_text("".join(f"{line}\n" for line in lines))
        return path

    return write


def key_count(ports):
    return sum(ask(port, "DBSIZE") for port in ports)


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("HSETT user name Ada", "unknown command HSETT.*did you mean HSET"),
        ("XGROUP MAKE a b 0", "unknown command XGROUP MAKE"),
        ("JSON.SET a $ 1", "needs a module"),
        ("SET lonely", "wrong number of arguments for SET"),
        ("MSET a 1 b 2", "MSET has keys in different slots"),
        ("EVAL 'return 1' 2 a b", "EVAL has keys in different slots"),
    ],
)
def test_a_mistake_keeps_all_sources_from_being_loaded(cluster, ports, script, tmp_path, line, words):
    (tmp_path / "dump.rdb").write_bytes(snapshot(Entry("a")))
    with pytest.raises(NodeFailed) as caught:
        cluster.load(tmp_path / "dump.rdb", script("MSET {a}1 1 {a}2 2", line))
    assert "line 2: " in caught.value.message
    assert re.search(words, f"{caught.value.message} {caught.value.hint}")
    assert key_count(ports) == 0


def test_all_missing_permissions_are_named(rig, cluster, ports, script, tmp_path):
    (tmp_path / "dump.rdb").write_bytes(snapshot(Entry("a"), Entry("b")))

    def as_user(*rules):
        cluster.call("ACL", "SETUSER", "app", "reset", "on", ">secret", "~*", "+@all", *rules)
        return blocking.attach(rig.name, login=Credentials("secret", "app"), **rig.where)

    with pytest.raises(NodeFailed, match=r": \+hset \+sadd; nothing"):
        as_user("-hset", "-sadd").load(script("SET a 1", "HSET b c 1", "SADD c 1"))
    with pytest.raises(NodeFailed, match=r": \+restore \+type; nothing"):
        as_user("-restore", "-type").load(tmp_path / "dump.rdb")
    with pytest.raises(NodeFailed, match=r": \+info \+cluster\|nodes \+restore; nothing"):
        as_user("-info", "-cluster|nodes", "-restore").load(tmp_path / "dump.rdb")
    assert key_count(ports) == 0
    assert as_user("-command").load(script("FLUSHALL", "INCR a", "XADD b * c 1", "EVAL 'return 1' 1 a")).commands == 4
    assert key_count(ports) == 2


def test_sources_run_in_the_order_typed(cluster, ports, script, tmp_path):
    (tmp_path / "dump.rdb").write_bytes(snapshot(Entry("a")))
    cluster.load(script("FLUSHALL"), tmp_path / "dump.rdb")
    assert key_count(ports) == 1
    cluster.load(tmp_path / "dump.rdb", script("FLUSHALL"))
    assert key_count(ports) == 0


def test_a_snapshot_with_a_key_of_an_earlier_source_is_refused_before_any_change(processes, script, tmp_path):
    dump = tmp_path / "dump.rdb"
    dump.write_bytes(snapshot(Entry("a"), Entry("b")))
    commands = script("SET c 1", "APPEND a !")
    sources = ("--from", commands, "--from", dump)
    cause = f"`{dump}` has the key `a`, which would be skipped: line 2 of `{commands}` uses it first"
    assert cause in processes.error(2, "bad-source", "--mode", "standalone", *sources)
    processes.assert_nothing_left()

    processes.ok("--mode", "standalone")
    processes.ask("valkey0", "SET", "old", "1")
    assert cause in processes.error(2, "bad-source", "reset", processes.name, *sources)
    assert cause in processes.error(2, "bad-source", "load", commands, dump)
    assert processes.ask("valkey0", "KEYS", "*") == ["old"]

    processes.ok("load", commands, dump, "--replace")
    assert processes.ask("valkey0", "GET", "a") == "saved"
    processes.ok("reset", processes.name, "--from", dump, "--from", commands)
    assert processes.ask("valkey0", "GET", "a") == "saved!"
    assert "the same names" in processes.error(
        2,
        "bad-source",
        "reset",
        processes.name,
        "--from",
        script("EVAL \"redis.call('SET', 'a', 1)\" 0"),
        "--from",
        dump,
    )


@pytest.mark.parametrize(
    "lines", [("SET c 1",), ("DEL a",), ("SET a 1", "UNLINK a"), ("SET a 1", "FLUSHDB"), ("SELECT 1", "SET a 1")]
)
def test_commands_may_precede_a_snapshot_if_they_leave_its_keys_free(cluster, script, tmp_path, lines):
    (tmp_path / "dump.rdb").write_bytes(snapshot(Entry("a"), Entry("b")))
    assert cluster.load(script(*lines), tmp_path / "dump.rdb").keys == 2


def test_two_snapshots_with_commands_between_them_cannot_share_a_key(cluster, ports, script, tmp_path):
    for name in ("1.rdb", "2.rdb"):
        (tmp_path / name).write_bytes(snapshot(Entry("a", name)))
    with pytest.raises(UsageError, match="has the key `a`"):
        cluster.load(tmp_path / "1.rdb", script("PING"), tmp_path / "2.rdb")
    assert key_count(ports) == 0


@pytest.mark.parametrize("version", VERSIONS)
@pytest.mark.parametrize("mode", ["cluster", "standalone"])
def test_a_library_that_the_servers_reject_is_refused_before_any_change(tmp_path, script, version, mode):
    library = "#!lua name=shop\nredis.register_function('price', function() return %s end)\nreturn 1 -- done"
    dump = tmp_path / "dump.rdb"
    dump.write_bytes(snapshot(Entry("new"), library=library % "2 +"))
    with open_rig("process", tmp_path / "state", version) as rig:
        cluster = blocking.create(**rig.spec(nodes=2, replicas=1, mode=mode))
        cluster.load(script("SET old 1", f"FUNCTION LOAD {quote_arg(library % 1)}"))
        cluster.failover(1)
        replacement = script(f"FUNCTION LOAD REPLACE {quote_arg(library % 2)}", r'FUNCTION LOAD "#!lua name=b\nb()"')
        for source, origin in ((dump, "dump.rdb`"), (replacement, "line 2 of")):
            for refused in (partial(cluster.load, source), partial(cluster.reset, from_=source)):
                with pytest.raises(NodeFailed, match=f"{origin} .*library that the servers reject"):
                    refused()
        assert rig.ask("valkey1", "KEYS", "*") == ["old"]
        assert rig.ask("valkey1", "FCALL", "price", 0) == 1


def test_a_refused_reset_keeps_the_keys(cluster, ports, script):
    cluster.load(script("SET a 1"))
    with pytest.raises(UsageError, match="a comment after the command on line 1"):
        cluster.reset(from_=script("SADD tags x y # two tags"))
    assert key_count(ports) == 1


def test_keep_going_runs_all_lines_and_names_the_failed_ones(rig, cluster, ports, script):
    stderr = rig.error(5, "refused", "load", "--keep-going", script("SET a x", "INCR a", "NOTHING", "INCR a", "INCR b"))
    assert "lines 2,4 failed: value is not an integer" in stderr
    assert "line 3 failed: unknown command" in stderr
    assert "3 lines failed; all other lines ran" in stderr
    assert ask(ports[0], "GET", "b") == "1"


def test_a_resp_file_says_which_lines_have_run(cluster, ports, script):
    with pytest.raises(NodeFailed, match="line 2 failed") as caught:
        cluster.load(script("INCR a", "*2", "$4", "LPOP", "$1", "a", "INCR b"))
    assert caught.value.hint.endswith("after line 7, preceded by lines 2-6")
    assert key_count(ports) == 2


@pytest.mark.parametrize("finished", [True, False], ids=["moved", "still moving"])
@pytest.mark.parametrize("keep_going", [False, True], ids=["careful", "many at once"])
def test_lines_follow_their_slot(cluster, ports, script, finished, keep_going):
    lines = [f"RPUSH {key} {number}" for number in range(20) for key in "ab"]
    first, second = (ask(port, "CLUSTER", "MYID") for port in ports)
    with ThreadPoolExecutor() as pool:
        loading = pool.submit(cluster.load, script("BLPOP {b}gate 50", "PING", *lines), keep_going=keep_going)
        until(lambda: loading.done() or ask(ports[0], "INFO", "clients")["blocked_clients"])
        ask(ports[0], "CLUSTER", "SETSLOT", SLOT_OF_A, "IMPORTING", second)
        ask(ports[1], "CLUSTER", "SETSLOT", SLOT_OF_A, "MIGRATING", first)
        for port in ports if finished else ():
            ask(port, "CLUSTER", "SETSLOT", SLOT_OF_A, "NODE", first)
        ask(ports[0], "RPUSH", "{b}gate", "go")
        assert loading.result().commands == 42
    ask(ports[0], "CLUSTER", "SETSLOT", SLOT_OF_A, "NODE", first)
    assert [ask(ports[0], "LRANGE", key, 0, -1) for key in "ab"] == [list(map(str, range(20)))] * 2


def test_a_lost_connection_repeats_no_line(cluster, ports, script):
    with ThreadPoolExecutor() as pool:
        loading = pool.submit(cluster.load, script("INCR a", "RPUSH b 1", "BLPOP {b}gate 50", "INCR a"))
        until(lambda: loading.done() or ask(ports[0], "INFO", "clients")["blocked_clients"])
        ask(ports[0], "CLIENT", "KILL", "TYPE", "normal")
        hint = loading.exception().hint
    assert hint.endswith("load only the lines after line 3; check whether lines 2-3 took effect")


def test_the_advice_has_the_database_and_the_other_sources(cluster, ports, script, tmp_path):
    for name in ("before", "after"):
        (tmp_path / name).write_text(f"INCR {name}")
    with pytest.raises(NodeFailed) as caught:
        cluster.load(tmp_path / "before", script("SELECT 1", "SET a x", "INCR a"), tmp_path / "after")
    others = f"the earlier sources are already loaded; after that, load `{tmp_path / 'after'}`"
    assert caught.value.hint.endswith(f"after line 2, with `SELECT 1` at the top; {others}")
    with pytest.raises(NodeFailed, match="line 1 failed"):
        cluster.load(script("SELECT 9", "FLUSHDB"), keep_going=True)
    assert key_count(ports) == 1


def test_an_interruption_says_which_lines_are_left(rig, cluster, ports, script):
    with rig.start("load", script("INCR a", "BLPOP {b}gate 50", "INCR a")) as loading:
        until(lambda: ask(ports[0], "INFO", "clients")["blocked_clients"])
        loading.send_signal(signal.SIGINT)
        _, stderr = loading.communicate(timeout=60)
    assert "to resume, load only the lines after line 2; check whether line 2 took effect" in stderr


def test_an_interrupted_snapshot_says_that_commands_before_it_have_run(rig, cluster, ports, script, tmp_path):
    keys = tmp_path / "keys.rdb"
    keys.write_bytes(snapshot(Entry("b")))
    with rig.start("load", script("INCR a", "CLIENT PAUSE 50000 WRITE"), keys) as loading:
        until(lambda: ask(ports[0], "INFO", "clients")["blocked_clients"])
        loading.send_signal(signal.SIGINT)
        _, stderr = loading.communicate(timeout=60)
    for port in ports:
        ask(port, "CLIENT", "UNPAUSE")
    assert f"to resume, load `{keys}` again; the earlier sources are already loaded" in stderr


def test_lines_follow_a_failover(processes, script):
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    primary, replica = processes.ports()
    library = json.dumps(LIBRARY)

    def fail_over(event):
        if event.name == "phase.started" and event.fields["phase"] == "run":
            ask(replica, "CLUSTER", "FAILOVER")
            until(lambda: ask(primary, "ROLE")[0] == "slave")

    cluster.load(script(f"FUNCTION LOAD {library}", "INCR a", "ACL SETUSER app"), observer=fail_over)
    assert (ask(replica, "FCALL", "answer", 0), ask(replica, "GET", "a")) == (42, "1")
    assert [ask(port, "ACL", "USERS") for port in (primary, replica)] == [["app", "default"]] * 2


def test_shard_channels_go_to_their_primary(cluster, script):
    assert cluster.load(script("SPUBLISH a hello", "SPUBLISH b hello")).commands == 2
    assert [(each.node, each.reply) for each in cluster.call("SPUBLISH", "a", "hello", which="owner")] == [
        ("valkey1", 0)
    ]


def test_msetex_stores_only_keys_that_can_be_read(rig, cluster, ports, script):
    """Valkey 9.1.0 accepts it on any node."""
    cluster.call("ACL", "SETUSER", "app", "reset", "on", ">secret", "~*", "+@all", "-command")
    without_command = blocking.attach(rig.name, login=Credentials("secret", "app"), **rig.where)
    for handle in (cluster, without_command):
        handle.load(script("FLUSHALL", *(f"MSETEX 1 {key} x EX 100" for key in "abc")))
        with pytest.raises(NodeFailed):
            handle.load(script("MSETEX 2 d x e x"), keep_going=True)
        assert "CROSSSLOT" in handle.call("MSETEX", "2", "d", "x", "e", "x", which="owner")[0].error
        answers = handle.call("MSETEX", "1", "f", "x", which="primaries")
        assert [answer.reply for answer in answers if not answer.error] == [1]
        assert [cluster.call("GET", key, which="owner")[0].reply for key in "abcf"] == ["x"] * 4
        assert key_count(ports) == 4


def test_the_keys_that_only_a_module_knows_are_found(processes, script, tmp_path):
    cluster = blocking.create(**processes.spec(nodes=2, modules=[str(build_module(tmp_path))]))
    assert cluster.load(script("TINY.TOUCH now a", "TINY.TOUCH now b")).commands == 2
    answers = [answer for key in "ba" for answer in cluster.call("TINY.TOUCH", "now", key, which="owner")]
    assert [(answer.node, answer.reply) for answer in answers] == [("valkey0", 1), ("valkey1", 1)]


def test_a_new_cluster_gets_pipelined_commands_and_evictions_are_an_error(processes, script):
    processes.ok("--nodes", 1, "--from", script(*(f"XADD events * n {number}" for number in range(1000))))
    assert processes.ask("valkey0", "INFO", "stats")["total_reads_processed"] < 500
    processes.ok("set", "maxmemory=8mb", "maxmemory-policy=allkeys-lru", "appendonly=no")
    large = script(*(f"SET k{number} {'x' * 10_000}" for number in range(1000)))
    assert "keys to stay below `maxmemory`" in processes.error(5, "keys-missing", "load", large)
    large.write_text(large.read_text() + "SET s x\nINCR s\n")
    assert "keys to stay below `maxmemory`" in processes.error(5, "refused", "load", large)
