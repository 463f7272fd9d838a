"""`form` with external servers. It keeps their settings, and refuses servers that are in use."""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import redis

import valkey_bootstrap.blocking
from tests.support.clients.libraries import LIBRARIES, round_trip_command, run_client
from tests.support.commands.failures import LONG_TIMEOUT
from tests.support.commands.real import Command
from tests.support.commands.rigs import KEYS, has_keys, write_keys
from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.external_servers import Announce, ExternalServer, ExternalServers
from tests.support.network.free_ports import free_block
from tests.support.network.relay import Relay
from tests.support.prerequisites import THOROUGH, VERSIONS, find_server
from tests.support.raw_client import ask, nodes_known_to, setting
from tests.support.waiting import read_stderr_until, until

pytestmark = pytest.mark.servers

PASSWORD = "horse battery staple"
AUTH_SETTINGS = ("requirepass", PASSWORD, "masterauth", PASSWORD)
# Replication starts without waiting for more replicas, which makes most tests quick. `form` keeps this setting.
QUICK = ("repl-diskless-sync-delay", "0")


Start = Callable[..., ExternalServer]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Starts a server with the settings passed as arguments. All servers are stopped afterwards."""
    servers = ExternalServers(tmp_path)
    yield servers.start
    servers.close()


def addresses(servers: list[ExternalServer]) -> list[str]:
    return [server.address for server in servers]


def assert_formed(servers: list[ExternalServer], primaries: int, valkey_cli: str, password: str | None = None) -> None:
    """Check the view of every server, and the verdict of valkey-cli."""
    for server in servers:
        known = nodes_known_to(server.port, password)
        assert {line.port for line in known.values()} == {each.port for each in servers}
        owners = [line for line in known.values() if line.slots]
        assert len(owners) == primaries
        assert len({line.epoch for line in owners}) == primaries
        assert not any(line.flags & {"fail", "fail?", "handshake", "noaddr"} for line in known.values())
    auth_flags = ["-a", password, "--no-auth-warning"] if password else []
    done = subprocess.run(
        [valkey_cli, *auth_flags, "--cluster", "check", servers[0].address], capture_output=True, text=True, timeout=60,
        check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    assert "[OK] All 16384 slots covered" in done.stdout
    assert "[ERR]" not in done.stdout
    assert "[WARNING]" not in done.stdout


@pytest.mark.sampled("valkey-9.1-1", "redis-7.0-1")
@pytest.mark.slow
@pytest.mark.parametrize("replicas", [0, 1])
def test_servers_of_each_version(command: Command, start: Start, server: str, replicas: int, valkey_cli: str) -> None:
    count = 3 * (replicas + 1)
    servers = [start(binary=server) for _ in range(count)]
    document = command.json("form", *addresses(servers), "--replicas", replicas)
    assert [node["role"] for node in document["nodes"]] == ["primary"] * 3 + ["replica"] * (count - 3)
    assert document["health"] == "ok"
    assert document["runtime"] == "none"
    assert_formed(servers, 3, valkey_cli)
    # Nothing is stored about external servers.
    command.assert_nothing_left()


@pytest.mark.core
def test_replicas_are_kept_apart_from_their_primaries(command: Command, start: Start, valkey_cli: str) -> None:
    servers = [start(*QUICK) for _ in range(6)]
    places = ["m1/a", "m1/a", "m2/b", "m2/b", "m3/c", "m3/c"]
    given = [f"{each.address}@{place}" for each, place in zip(servers, places, strict=True)]
    document = command.json("form", *given, "--replicas", 1)
    assert_formed(servers, 3, valkey_cli)
    place_of = dict(zip(addresses(servers), places, strict=True))
    primaries = [node["name"] for node in document["nodes"] if node["role"] == "primary"]
    assert sorted(place_of[name] for name in primaries) == ["m1/a", "m2/b", "m3/c"]
    followed = {node["name"]: node["primary"] for node in document["nodes"] if node["role"] == "replica"}
    assert sorted(followed.values()) == sorted(primaries)
    assert [place_of[name] for name, primary in followed.items() if place_of[name] == place_of[primary]] == []


def test_shards_of_servers_that_are_not_there_yet(command: Command, start: Start, valkey_cli: str) -> None:
    servers = [start(*QUICK) for _ in range(5)]
    late, shards = servers[-1], [",".join(addresses(each)) for each in (servers[:3], servers[3:])]
    late.end()
    with command.start("form", "--wait", *(f"--shard={each}" for each in shards), "--progress", "json") as forming:
        read_stderr_until(forming, f"{late.address} ")
        late.restart()
        forming.communicate(timeout=60)
    assert forming.returncode == 0
    assert_formed(servers, 2, valkey_cli)
    followed = [ask(each.port, "INFO", "replication").get("master_port") for each in servers]
    assert followed == [None, servers[0].port, servers[0].port, None, servers[3].port]


def test_nodes_go_by_the_host_names_that_they_announce(command: Command, start: Start, monkeypatch) -> None:
    resolve = socket.getaddrinfo

    def with_names(host, *args, **kwargs):
        ip = "127.0.0.2" if "second" in str(host) else "127.0.0.1"
        return resolve(ip if ".test" in str(host) else host, *args, **kwargs)

    servers = [start(announce=lambda port: ("cluster-announce-hostname", f"n{port}.test")) for _ in range(3)]
    command.ok("form", *addresses(servers))
    monkeypatch.setattr(socket, "getaddrinfo", with_names)
    attach = partial(valkey_bootstrap.blocking.attach, runtime="process", state_root=str(command.root))
    assert [node.name for node in attach(servers[0].address).nodes] == addresses(servers)
    cluster, names = (
        attach(f"service.test:{servers[1].port}"),
        [f"n{server.port}.test:{server.port}" for server in servers],
    )
    assert [node.name for node in cluster.nodes] == names
    assert [answer.node for answer in cluster.call("PING", which=servers[2].address)] == names[2:]
    with pytest.raises(valkey_bootstrap.UsageError, match="matches several nodes"):
        cluster.call("PING", which="service.test")
    ask(servers[1].port, "CONFIG", "SET", "bind", "127.0.0.1 127.0.0.2")
    second = f"second.test:{servers[1].port}"
    assert [answer.node for answer in attach(second).call("PING", which=second)] == names[1:2]
    servers[2].end()
    assert cluster.doctor().remap == {}


@pytest.mark.sampled("valkey-9.1")
def test_ipv6_addresses(command: Command, start: Start, server: str) -> None:
    # The tests use the IPv4 address to see whether a server has started.
    servers = [start("bind", "127.0.0.1 ::1", *QUICK, binary=server) for _ in range(6)]
    where = [f"[::1]:{each.port}" for each in servers]
    command.ok("form", *where, "--replicas", 1)
    for each in servers:
        assert {f"[{host}]" for host in re.findall(r"(?m)^\w+ (\S+):\d+@", ask(each.port, "CLUSTER", "NODES"))} == {
            "[::1]"
        }
    assert command.ok("doctor", where[3]) == f'Cluster "{where[3]}" is healthy: 6 nodes\n'
    for library in LIBRARIES if THOROUGH else ("redis-py", "ioredis"):
        assert run_client(round_trip_command(library, ("::1", servers[0].port), library, 100)) == "100\n"


# Servers that must be rejected.


def test_all_problems_of_all_servers_are_reported_together(command: Command, start: Start) -> None:
    keys, slots, functions, befriended, standalone, foreign = (
        start(), start(), start(), start(), start(cluster=False), start(),
    )  # fmt: skip
    ask(keys.port, "CLUSTER", "ADDSLOTSRANGE", 0, 16383)
    until(lambda: "cluster_state:ok" in ask(keys.port, "CLUSTER", "INFO"))
    for number in range(3):
        ask(keys.port, "SET", f"key{number}", "mine")
    ask(slots.port, "CLUSTER", "ADDSLOTS", 5)
    ask(functions.port, "FUNCTION", "LOAD", "#!lua name=mylib\nserver.register_function('f', function() return 1 end)")
    ask(befriended.port, "CLUSTER", "MEET", "127.0.0.1", foreign.port)
    until(lambda: len(nodes_known_to(foreign.port)) == 2)
    given = [keys, slots, functions, befriended, standalone]
    before = [topology(each) for each in given[:4]]
    stderr = command.fails(4, "form", *addresses(given))
    lines = {line.strip().partition(": ")[0]: line.strip() for line in stderr.splitlines() if line.startswith("  ")}
    assert set(lines) == set(addresses(given))
    assert "holds 3 keys in db0" in lines[keys.address]
    assert "owns slots" in lines[keys.address]
    assert "owns slots 5" in lines[slots.address]
    assert "has function libraries: mylib" in lines[functions.address]
    assert f"at 127.0.0.1:{foreign.port}" in lines[befriended.address]
    assert "is not in cluster mode" in lines[standalone.address]
    assert "5 servers cannot be used" in stderr
    assert "hint: " in stderr
    assert [topology(each) for each in given[:4]] == before
    assert ask(keys.port, "DBSIZE") == 3


def topology(server: ExternalServer) -> dict[str, tuple[str, ...]]:
    return {line.id: line.slots for line in nodes_known_to(server.port).values()}


def test_servers_that_cannot_be_queried(command: Command, start: Start, tmp_path: Path) -> None:
    locked, empty = start(*AUTH_SETTINGS), start()
    nobody = f"127.0.0.1:{free_block(1)}"
    file = tmp_path / "password"
    file.write_text("guessed\n")
    no_password: tuple[str | Path, ...] = ()
    for options in (no_password, ("--password-file", file)):
        stderr = command.fails(5, "form", locked.address, nobody, empty.address, "unknown.invalid:7000", *options)
        lines = {line.strip().partition(": ")[0]: line.strip() for line in stderr.splitlines() if line.startswith("  ")}
        assert "rejects the credentials" in lines[locked.address]
        assert "connection refused" in lines[nobody]
        assert "cannot be resolved" in lines["unknown.invalid:7000"]
        assert "(login-failed)" in stderr
        assert "--password-file" in stderr.partition("hint: ")[2]
        assert "guessed" not in stderr
    assert len(nodes_known_to(empty.port)) == 1


def test_the_same_server_twice(command: Command, start: Start) -> None:
    one, other = start(), start()
    stderr = command.fails(4, "form", one.address, f"localhost:{one.port}", other.address)
    assert f"localhost:{one.port} is the same server as {one.address}" in stderr
    stderr = command.fails(4, "form", one.address, other.address, one.address)
    assert f"{one.address} is listed twice" in stderr
    assert "(same-node-twice)" in stderr
    assert len(nodes_known_to(one.port)) == 1


@pytest.mark.parametrize("text", ["127.0.0.1", "127.0.0.1:0", "127.0.0.1:70000", "a b:1", ":7000"])
def test_malformed_addresses(command: Command, text: str) -> None:
    stderr = command.fails(2, "form", "127.0.0.1:7000", text)
    assert f"{text!r} is not HOST:PORT" in stderr
    assert "hint: use HOST:PORT" in stderr


def test_too_few_servers(command: Command) -> None:
    assert "valid node counts: 3" in command.fails(2, "form", "127.0.0.1:1", "127.0.0.1:2", "--replicas", 2)
    assert command.fails(2, "form")


# Passwords.


@pytest.mark.sampled("file")
@pytest.mark.parametrize("way", ["file", "environment"])
def test_a_password(command: Command, start: Start, tmp_path: Path, valkey_cli: str, way: str) -> None:
    servers = [start(*AUTH_SETTINGS, *QUICK) for _ in range(4)]
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\n")
    options: tuple[str | Path, ...] = ("--password-file", file) if way == "file" else ()
    caller = Command(command.root, {} if way == "file" else {"VALKEY_BOOTSTRAP_PASSWORD": PASSWORD})
    outputs = []
    for more in (("-vv",), ("--progress", "json"), ("--output", "json", "-v")):
        done = caller("form", *addresses(servers), "--replicas", 1, *options, *more)
        assert done.returncode == 0, done.stderr
        outputs.append(done.stdout + done.stderr)
    assert_formed(servers, 2, valkey_cli, PASSWORD)
    assert_printed_commands_authenticate(caller, outputs[0], valkey_cli)
    waited = caller("wait", servers[3].address, "--nodes", 4, *options, "-vv")
    assert waited.returncode == 0, waited.stderr
    assert PASSWORD not in "".join([*outputs, waited.stdout, waited.stderr])
    # No flag takes the password itself, which every user of the machine could read from the process list.
    stderr = command.fails(2, "form", *addresses(servers), "--password", PASSWORD)
    assert PASSWORD not in stderr


def assert_printed_commands_authenticate(caller: Command, printed: str, valkey_cli: str) -> None:
    """Check that the printed lines read the password from the file or the environment variable."""
    lines = dict(re.findall(r"^(python|shell) +(.*)$", printed, re.MULTILINE))
    program = f"import os, redis.cluster\nprint({lines['python']}.set('key', 'value'))"
    done = subprocess.run(
        [sys.executable, "-c", program], env=caller.env(), capture_output=True, text=True, timeout=60, check=False
    )
    assert done.stdout == "True\n", done.stderr
    path = f"{Path(valkey_cli).parent}{os.pathsep}{os.environ['PATH']}"
    done = subprocess.run(
        ["/bin/sh", "-c", lines["shell"].replace("redis-cli", "valkey-cli")],
        env={**caller.env(), "PATH": path}, input="GET key\n", capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.stdout.split()[-1] == "value", done.stderr


@pytest.mark.parametrize(("content", "words"), [("", "contains no password"), ("\nsecond", "contains no password")])
def test_a_file_without_a_password(command: Command, tmp_path: Path, content: str, words: str) -> None:
    file = tmp_path / "password"
    file.write_text(content)
    assert words in command.fails(2, "form", "127.0.0.1:1", "--password-file", file)
    assert "cannot be read" in command.fails(2, "form", "127.0.0.1:1", "--password-file", tmp_path / "none")


# Half done, done, and in use.


@pytest.mark.sampled("EPOCH", "MEET")
@pytest.mark.parametrize("moment", ["plan.made", "SET-CONFIG-EPOCH", "MEET", "REPLICATE"])
def test_a_killed_formation_is_continued(command: Command, start: Start, valkey_cli: str, moment: str) -> None:
    servers = [start(*QUICK) for _ in range(4)]
    form: tuple[str | int, ...] = ("form", *addresses(servers), "--replicas", 1)
    with command.start(*form, "--progress", "json") as process:
        read_stderr_until(process, moment)
        process.kill()
    assert process.returncode == -signal.SIGKILL
    document = command.json(*form)
    assert document["health"] == "ok"
    assert [node["role"] for node in document["nodes"]] == ["primary", "primary", "replica", "replica"]
    assert_formed(servers, 2, valkey_cli)
    assert {setting(server.port, "cluster-ping-interval") for server in servers} == {"0"}


def test_settings_that_a_killed_command_left_are_reported_and_restored(command: Command, start: Start) -> None:
    owners = {"cluster-node-timeout": "3000", "repl-diskless-sync-delay": "1", "cluster-ping-interval": "700"}
    servers = [start(*(word for pair in owners.items() for word in pair)) for _ in range(6)]
    form: tuple[str | int, ...] = ("form", *addresses(servers), "--replicas", 1)
    with command.start(*form, "--progress", "json") as process:
        read_stderr_until(process, "REPLICATE")
        process.kill()
    until(lambda: len(nodes_known_to(servers[0].port)) == len(servers))
    assert {setting(each.port, "cluster-node-timeout") for each in servers} == {"500"}
    again = shlex.join(map(str, form))
    for subcommand in ("status", "doctor"):
        stdout = command(subcommand, servers[0].address).stdout
        assert f"bootstrap {again}`" in " ".join(stdout.split())
    # One of them has been given another value by its owner since then.
    ask(servers[1].port, "CONFIG", "SET", "cluster-node-timeout", "7000")
    assert command(*form).returncode == 0
    for server in servers:
        expected = owners | ({"cluster-node-timeout": "7000"} if server is servers[1] else {})
        assert {key: setting(server.port, key) for key in owners} == expected
    assert "unfinished" not in command("status", servers[0].address).stdout


def test_a_formed_cluster_is_verified_and_keeps_its_keys(command: Command, start: Start, valkey_cli: str) -> None:
    servers = [start() for _ in range(3)]
    first = command("form", *addresses(servers))
    assert "is ready" in first.stderr
    port = next(server.port for server in servers if 12539 in slots_of(server.port))
    ask(port, "SET", "key", "kept")
    again = command("form", *addresses(servers), "--progress", "json")
    assert again.returncode == 0, again.stderr
    events = [json.loads(line)["event"] for line in again.stderr.splitlines()]
    assert "steps.ran" not in events
    assert "settings.restored" not in events
    assert "nothing was changed" in command("form", *addresses(servers)).stderr
    assert ask(port, "GET", "key") == "kept"
    assert_formed(servers, 3, valkey_cli)
    # `form` does not add nodes to a cluster.
    more = start()
    assert "cannot be used" in command.fails(4, "form", *addresses([*servers, more]), "--replicas", 1)
    assert ask(port, "GET", "key") == "kept"
    assert len(nodes_known_to(more.port)) == 1


def test_servers_that_have_all_moved_are_introduced_again(command: Command, start: Start, valkey_cli: str) -> None:
    servers = [start("appendonly", "yes", "cluster-node-timeout", str(FAILOVER_TIMEOUT), *QUICK) for _ in range(6)]
    command.ok("form", *addresses(servers), "--replicas", 1)
    ask(next(server.port for server in servers[:3] if 12539 in slots_of(server.port)), "SET", "key", "kept")
    for server in servers:
        server.end()
    for server in servers:
        server.move()
    assert "has no link" in command.ok("status", *addresses(servers))
    command.ok("form", *addresses(servers), "--replicas", 1)
    assert_formed(servers, 3, valkey_cli)
    assert [ask(server.port, "DBSIZE") for server in servers].count(1) == 2


def slots_of(port: int) -> range:
    mine = next(line for line in nodes_known_to(port).values() if "myself" in line.flags)
    low, high = map(int, mine.slots[0].split("-"))
    return range(low, high + 1)


def test_the_owners_settings_are_left_alone(command: Command, start: Start) -> None:
    own = [
        {"cluster-node-timeout": "15000", "repl-diskless-sync-delay": "1", "cluster-ping-interval": "333"},
        {"cluster-node-timeout": "8000", "repl-diskless-sync-delay": "0", "cluster-ping-interval": "0"},
        {"cluster-node-timeout": "15000", "repl-ping-replica-period": "7", "cluster-ping-interval": "0"},
    ]
    servers = [start(*(word for pair in settings.items() for word in pair)) for settings in own]
    before = [all_settings(each.port) for each in servers]
    command.ok("form", *addresses(servers), "--replicas", 1)
    assert [all_settings(each.port) for each in servers] == before
    for each, chosen in zip(servers, own, strict=True):
        # Query by name: hidden settings are missing from the full list.
        assert {name: setting(each.port, name) for name in chosen} == chosen


def all_settings(port: int) -> dict[str, str]:
    reply = ask(port, "CONFIG", "GET", "*")
    config = dict(zip(reply[::2], reply[1::2], strict=True))
    # The servers set these themselves when they become replicas.
    return {name: value for name, value in config.items() if name not in ("replicaof", "slaveof")}


@pytest.mark.sampled("valkey-9.1")
@pytest.mark.parametrize("version", VERSIONS)
def test_a_meeting_that_only_one_of_two_knows_of_is_repeated(command: Command, tmp_path: Path, version: str) -> None:
    servers = ExternalServers(tmp_path / "servers")
    with Relay() as relay:
        try:
            one = servers.start(binary=find_server(version))
            doors: list[int] = []

            def announce(port: int) -> list[str]:
                doors.append(relay.open(port + 10000))
                return ["cluster-announce-bus-port", str(doors[-1])]

            other = servers.start(binary=find_server(version), announce=announce)
            door = doors[-1]
            relay.swallow(door)
            ask(one.port, "CLUSTER", "SET-CONFIG-EPOCH", 1)
            ask(other.port, "CLUSTER", "SET-CONFIG-EPOCH", 2)
            ask(one.port, "CLUSTER", "MEET", "127.0.0.1", other.port, door)
            # The MEET is sent, and lost; what follows it goes through.
            until(lambda: "cluster_stats_messages_meet_sent" in str(ask(one.port, "CLUSTER", "INFO")))
            relay.let_pass(door)
            until(lambda: not any("handshake" in line.flags for line in nodes_known_to(one.port).values()))
            command.ok("form", one.address, other.address)
            assert [len(nodes_known_to(each.port)) for each in (one, other)] == [2, 2]
        finally:
            servers.close()


def test_a_server_that_is_down_is_blamed_alone(command: Command, start: Start) -> None:
    started = [start(*QUICK) for _ in range(4)]
    form = ("form", *addresses(started), "--replicas", "1")
    command.ok(*form)
    started[0].end()
    stderr = command.fails(5, *form)
    assert f"{started[0].address} cannot be reached" in stderr
    assert "already belongs" not in stderr


PERMANENT_FAILURES = {
    # Settings of all servers, or of the second one only -> what the error says.
    "masterauth": (("requirepass", PASSWORD), (), "cannot authenticate to its primary"),
    "needless": (("masterauth", PASSWORD), (), "which does not require one"),
    "bus-port": ((), ("cluster-announce-bus-port", "1"), "announces bus port 1, but is not listening on it"),
    "address": ((), ("cluster-announce-ip", "127.0.0.9"), "is not listening on its announced address 127.0.0.9"),
    "no-name": (("cluster-preferred-endpoint-type", "hostname"), (), "announces no hostname"),
}


@pytest.mark.parametrize("case", PERMANENT_FAILURES)
def test_a_permanent_failure_ends_the_command(command: Command, start: Start, case: str) -> None:
    everywhere, second, words = PERMANENT_FAILURES[case]
    servers = [start(*everywhere, *(second if number == 1 else ())) for number in range(4)]
    caller = Command(command.root, {"VALKEY_BOOTSTRAP_PASSWORD": PASSWORD} if "requirepass" in everywhere else {})
    stderr = caller.fails(6, "form", *addresses(servers), "--replicas", 1, *LONG_TIMEOUT)
    assert "cannot become ready" in stderr
    assert words in stderr
    assert "hint: " in stderr


def test_servers_with_a_copied_file_are_no_single_server(command: Command, start: Start) -> None:
    one, other = start(), start()
    other.end()
    (other.directory / "nodes.conf").write_bytes((one.directory / "nodes.conf").read_bytes())
    other.restart()
    assert other.await_start()
    stderr = command.fails(4, "form", one.address, other.address)
    assert f"{other.address} has the same node ID as {one.address}, since its `nodes.conf` is a copy" in stderr
    assert "delete each server's `nodes.conf`" in stderr


def forwarded(relay: Relay) -> Announce:
    """Let a server announce a port that is forwarded to its own."""
    return lambda port: ("cluster-announce-port", str(relay.open(port)), "cluster-announce-bus-port", str(port + 10000))


def test_servers_may_announce_ports_that_are_forwarded_to_them(command: Command, start: Start) -> None:
    with Relay() as relay:
        *first, late = (start(*QUICK, announce=forwarded(relay)) for _ in range(3))
        assert command.json("form", *addresses(first), "--replicas", 0)["health"] == "ok"
        command.ok("add-node", "-c", first[0].address, late.address)
        assert [len(nodes_known_to(server.port)) for server in (*first, late)] == [3, 3, 3]


def test_an_announced_port_that_points_elsewhere_is_refused(command: Command, start: Start) -> None:
    good = start()
    to_other = start("cluster-announce-port", str(good.port))
    to_none = start("cluster-announce-port", str(free_block(1)), "cluster-announce-hostname", "localhost")
    stderr = command.fails(4, "form", *addresses([good, to_other, to_none]))
    assert "(announced-port-differs)" in stderr
    assert stderr.count("where it is not reachable") == 2
    assert len(nodes_known_to(good.port)) == 1


@pytest.mark.sampled("large")
@pytest.mark.parametrize("lost", ["large", "medium", "small"])
def test_uneven_hosts_survive_the_loss_of_each(command: Command, start: Start, lost: str) -> None:
    hosts = ["large"] * 5 + ["medium"] * 3 + ["small"]
    servers = {start(*QUICK, "cluster-node-timeout", str(FAILOVER_TIMEOUT)): host for host in hosts}
    command.ok("form", *(f"{server.address}@{host}" for server, host in servers.items()), "--replicas", 2)
    survivors = [server for server, host in servers.items() if host != lost]
    client = partial(redis.RedisCluster, host="127.0.0.1", port=survivors[0].port)
    write_keys(client())
    until(lambda: sum(ask(server.port, "DBSIZE") for server in servers) == 3 * KEYS)
    for server in servers.keys() - survivors:
        server.end()
    command.ok("wait", survivors[0].address, "--serving")
    assert has_keys(client())
