"""New clusters of every runtime, server version and announcing strategy: their state, and the clients that use them."""

import os
import re
import signal
import stat
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil
import pytest
import redis

from tests.support.clients.libraries import LIBRARIES, round_trip_command, run_client
from tests.support.commands.real import Command
from tests.support.commands.rigs import KEYS, Rig, open_rig, port_of, replicas
from tests.support.engine.containers import (
    PROJECT,
    STRATEGIES,
    AnnounceSetup,
    announce_setup,
    cli_inside,
    cli_of,
    cluster_params,
    docker_cli,
    python_inside,
    run_in_terminal,
    run_inside,
    slots_listed,
)
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import VERSIONS, cli_path, find_server
from tests.support.raw_client import ask, nodes_known_to, setting
from tests.support.server_logs import FORBIDDEN_LOG_PATTERN
from tests.support.waiting import until
from valkey_bootstrap.planning.slots import covering_key

pytestmark = pytest.mark.servers
# Every server as a process, the oldest in containers, too, and every strategy with the newest.
every_kind = pytest.mark.sampled("process", "valkey-9.1")
each_runtime = pytest.mark.sampled("process-valkey-9.1", "fixed-address-valkey-9.1")
core_in_each_runtime = pytest.mark.core("process-valkey-9.1", "fixed-address-valkey-9.1")
reachable_from_containers = pytest.mark.only(*STRATEGIES)

ZONES = ("a", "b", "c")
OWN_FILES = ("cluster.json", "valkey.conf", "process.json", "server.log")


@dataclass(frozen=True)
class NewCluster:
    """A new cluster, the output of its creation, and the environment of a user's shell."""

    rig: Rig
    announced: AnnounceSetup
    version: str
    nodes: list
    stdout: str
    stderr: str
    env: dict

    @property
    def ports(self):
        return list(map(port_of, self.nodes))

    @property
    def lines(self):
        """Label -> the line to copy."""
        return dict(line.split(maxsplit=1) for line in self.stdout.partition("\n\n")[2].splitlines())

    @property
    def inside(self):
        return self.announced.inside(self.rig)

    def address(self, index, audience="host"):
        host, _, port = self.nodes[index]["addresses"][audience].rpartition(":")
        return host, int(port)

    def shell(self, line, typed=""):
        done = subprocess.run(
            line, shell=True, input=typed, capture_output=True, text=True, timeout=60, env=self.env, cwd=PROJECT,
            check=False,
        )  # fmt: skip
        assert done.returncode == 0, (line, done.stdout, done.stderr)
        return done.stdout

    def cli_inside(self, index, *args, lines=""):
        """Run the client of the image in a container, connected to a node."""
        host, port = self.address(index, "network")
        return cli_inside(self.rig, "-h", host, "-p", str(port), *args, lines=lines, **self.inside)


@pytest.fixture(
    scope="module",
    params=cluster_params(
        "cluster", processes=VERSIONS, containers=VERSIONS, strategies=(*STRATEGIES, "client-address")
    ),
)
def made(request, tmp_path_factory):
    """Six processes in three zones, or four containers. The key `key`, of the last primary, has the value `there`."""
    runtime, version, strategy = request.param
    announced, directory = announce_setup(strategy, request), tmp_path_factory.mktemp("cluster")
    size = ("--nodes", 6, "--zones", ",".join(ZONES)) if runtime == "process" else ("--nodes", 4)
    # A user's shell has none of our environment variables except the state directory. The Redis client is a copy of
    # Valkey's.
    if cli := cli_path():
        for name in ("valkey-cli", "redis-cli"):
            (directory / name).symlink_to(cli)
    path = os.pathsep.join([str(directory), str(Path(sys.executable).parent), os.environ["PATH"]])
    env = Command(directory / "state", {"PATH": path, "TERM": "xterm", "HOME": str(directory)}).env()
    del env["VALKEY_BOOTSTRAP_RUNTIME"]
    with open_rig(runtime, directory / "state", version, process_name="vb-test-new") as rig:
        # With DEBUG LOG, a test can write a line into a server's log.
        done = rig(*size, "--replicas", 1, *announced.flags, "--set", "enable-debug-command=yes", "-v")
        assert done.returncode == 0, done.stderr
        cluster = NewCluster(rig, announced, version, rig.nodes(), done.stdout, done.stderr, env)
        assert cluster.shell(cluster.lines["shell"], "SET key there\n").splitlines()[-1] == "OK"
        yield cluster
        cluster.shell(cluster.lines["delete"])
        rig.assert_nothing_left()


# Logs. They come first, since many writes make the servers log more.


@core_in_each_runtime
@pytest.mark.sampled("process-valkey-9.1")
def test_logs_are_printed_and_exported(made, tmp_path):
    rig, node, names = made.rig, made.nodes[1], [node["name"] for node in made.nodes]
    whole = rig.log(node["name"])
    for ref in (node["name"], 1, node["id"][:12], node["addresses"]["host"]):
        assert rig.ok("logs", ref) == whole, ref
    assert names[0] in rig.error(2, "no-such-node", "logs", "nobody")
    assert rig.ok("logs", 1, "--tail", 2).splitlines() == whole.splitlines()[-2:]
    assert rig.ok("logs", 1, "--tail", 0) == ""
    assert [line.partition(" | ")[0] for line in rig.ok("logs", "--tail", 1).splitlines()] == names
    done = rig("logs", "--export", tmp_path / "logs")
    assert (done.returncode, done.stdout, str(tmp_path / "logs") in done.stderr) == (0, "", True)
    assert sorted(path.name for path in (tmp_path / "logs").iterdir()) == [f"{name}.log" for name in names]
    assert (tmp_path / "logs" / f"{node['name']}.log").read_text() == whole


@each_runtime
def test_logs_are_followed(made, tmp_path):
    written = tmp_path / "followed"

    def marks():
        # The command does not print lines from before it began to follow.
        ask(made.ports[1], "DEBUG", "LOG", "mark of the test")
        return {line.partition(" | ")[0] for line in written.read_text().splitlines() if "mark of the test" in line}

    with written.open("w") as stdout, made.rig.command.start("logs", "--follow", "--tail", 0, stdout=stdout) as process:
        try:
            assert until(marks) == {made.rig.node(1)}
        finally:
            process.send_signal(signal.SIGINT)
        assert (process.wait(60), process.stderr.read()) == (0, "")


@pytest.mark.sampled("process", "fixed-address-valkey-9.1")
def test_logs_show_no_problems(made):
    for node in made.nodes:
        log = made.rig.log(node["name"])
        assert "Ready to accept connections" in log
        assert [line for line in log.splitlines() if FORBIDDEN_LOG_PATTERN.search(line)] == []


# The state of a cluster.


@core_in_each_runtime
@pytest.mark.sampled("process", "fixed-address-valkey-9.1")
def test_every_node_has_its_settings_its_port_and_its_own_epoch(made):
    made.rig.assert_well()
    half = len(made.nodes) // 2
    assert [node["role"] for node in made.nodes] == ["primary"] * half + ["replica"] * half
    assert made.ports == list(range(made.ports[0], made.ports[0] + len(made.nodes)))
    for port in made.ports:
        assert (setting(port, "port"), setting(port, "cluster-node-timeout")) == (str(port), "5000")
        known = nodes_known_to(port).values()
        assert {line.bus_port - line.port for line in known} == {10000}
        assert len({line.epoch for line in known if "master" in line.flags} - {0}) == half


@core_in_each_runtime
@every_kind
def test_every_node_sends_clients_to_the_planned_addresses(made):
    planned = {ask(port, "CLUSTER", "MYID"): (planned_host(made, index), port) for index, port in enumerate(made.ports)}
    if made.rig.runtime == "docker":
        assert [made.address(index, "announced") for index in range(4)] == list(planned.values())
    assert all(slots_listed(port) == planned for port in made.ports)


def planned_host(cluster, index):
    """The host that a node should announce. It is found without the command."""
    rig = cluster.rig
    match cluster.announced.strategy:
        case "fixed-address":
            networks = rig.container(index).attrs["NetworkSettings"]["Networks"]
            return networks[rig.network_name]["IPAMConfig"]["IPv4Address"]
        case "gateway":
            return rig.engine.api.inspect_network(rig.network_name)["IPAM"]["Config"][0]["Gateway"]
        case _:
            return cluster.announced.name or "127.0.0.1"


@core_in_each_runtime
@pytest.mark.sampled("process", "fixed-address-valkey-9.1")
def test_valkey_cli_finds_nothing_wrong(made, valkey_cli):
    checks = [made.shell("valkey-cli --cluster check {}:{} 2>&1".format(*made.address(0)))]
    if made.announced.strategy in STRATEGIES:
        checks.append(made.cli_inside(0, "--cluster", "check", "{}:{}".format(*made.address(0, "network"))))
    for output in checks:
        assert "[OK] All nodes agree" in output
        assert "[OK] All 16384 slots covered" in output
        assert not re.search(r"\[ERR\]|WARNING|Could not connect|not reachable", output), output


@pytest.mark.only("process")
def test_zones_are_set_where_the_server_knows_them(made):
    zones = {node["name"]: node["zone"] for node in made.nodes}
    assert tuple(zones.values()) == ZONES * 2
    configured = tuple(setting(port, "availability-zone") for port in made.ports)
    assert configured == ((None,) * 6 if made.version == "redis-7.0" else ZONES * 2)
    assert all(node["zone"] != zones[node["primary"]] for node in made.nodes[3:])


@pytest.mark.only("process")
def test_local_servers_are_detached_private_and_only_on_loopback(made):
    servers, directory = made.rig.command.processes(), made.rig.directory
    assert len(servers) == 6
    assert set(servers).isdisjoint(psutil.Process().children(recursive=True))
    # A session of its own: the terminal's Ctrl-C and hang-up do not reach it.
    assert all(os.getsid(server.pid) == server.pid for server in servers)
    for each in (directory.parent, directory, *(directory / node["name"] for node in made.nodes)):
        assert stat.S_IMODE(each.stat().st_mode) == 0o700, each
    own = [path for path in directory.rglob("*") if path.name in OWN_FILES]
    assert [stat.S_IMODE(path.stat().st_mode) for path in own] == [0o600] * (1 + 3 * 6)
    pids = {server.pid for server in servers}
    sockets = [each for each in psutil.net_connections("inet") if each.pid in pids]
    listening = sorted(tuple(each.laddr) for each in sockets if each.status == psutil.CONN_LISTEN)
    assert listening == [("127.0.0.1", port + offset) for offset in (0, 10000) for port in made.ports]


# What the creation printed.


@pytest.mark.only("docker")
@every_kind
def test_the_output_says_from_where_containers_are_reached(made):
    if made.announced.strategy == "client-address":
        assert {node["addresses"]["network"] for node in made.nodes} == {None}
        mapped = f"with an address map from containers on {made.rig.network_name}"
        assert f"note: reachable from this machine, and {mapped} (client-address: " in made.stderr
    else:
        assert [made.address(index, "network")[1] for index in range(4)] == made.ports
        assert "note: reachable from this machine and from " in made.stderr


@pytest.mark.only("fixed-address-valkey-9.1")
def test_the_table_of_containers(made):
    rows = [line.split() for line in made.stdout.partition("\n\n")[0].splitlines()[1:]]
    last = ["0-8191", "8192-16383", made.rig.node(1), made.rig.node(0)]
    assert [(*row[:4], row[-1]) for row in rows] == [
        (node["name"], node["role"], f"127.0.0.1:{port_of(node)}", node["addresses"]["announced"], word)
        for node, word in zip(made.nodes, last, strict=True)
    ]


@core_in_each_runtime
@pytest.mark.sampled("process-valkey-9.1", "fixed-address-valkey-9.1")
def test_the_lines_to_copy_work(made, valkey_cli):
    lines, strategy = made.lines, made.announced.strategy
    containers = ["exec", "network"] if strategy else []
    assert list(lines) == ["url", "python", "shell", *containers, "status", "delete"]
    for label in ("shell", *containers) if strategy else ():
        if (label, strategy) == ("network", "client-address"):
            assert "address_remap=" in made.shell(lines[label], "")
        else:
            assert re.search(rf"(^|[ |]){cli_of(made.version)} ", lines[label])
    assert made.shell("python -", f"import redis; print({lines['python']}.get('key'))") == "b'there'\n"
    # Keys of several shards, so that redirections are followed, too.
    output = made.shell(lines["shell"], "SET b 2\nGET key\nGET b\n")
    assert [line for line in output.splitlines() if not line.startswith("-> ")] == ["OK", "there", "2"]
    assert "-> Redirected" in output
    assert f"is healthy: {len(made.nodes)} of {len(made.nodes)} nodes answered" in made.shell(lines["status"])


@pytest.mark.sampled("fixed-address-valkey-9.1")
@pytest.mark.only("docker")
def test_the_lines_for_a_terminal_work(made, valkey_cli):
    if made.announced.strategy == "client-address":
        # Clients in the container cannot follow redirections. The node replies MOVED for keys of other nodes.
        typed = (("> ", "SET {06S} 1\r"), ("OK", ""), ("> ", "GET key\r"), ("MOVED 12539", ""), ("> ", "exit\r"))
        assert "-> Redirected" not in run_in_terminal(made.lines["exec"], *typed, env=made.env)
        return
    for label in ("exec", "network"):
        typed = (("> ", "GET key\r"), ('"there"', ""), ("> ", "exit\r"))
        assert "-> Redirected" in run_in_terminal(made.lines[label], *typed, env=made.env)
    # --rm: the client's container is gone from the network.
    made.rig.assert_only({node["name"] for node in made.nodes})


# Clients.


def assert_on_all_primaries(cluster, prefix):
    counts = [len(ask(port, "KEYS", f"{prefix}:*")) for port in cluster.ports[: len(cluster.ports) // 2]]
    assert sum(counts) == KEYS
    assert min(counts) > KEYS / 5, counts


# In CI, test_authentication.py and test_image.py try the other libraries.
@core_in_each_runtime
@pytest.mark.sampled("valkey-9.1")
@pytest.mark.sampled("redis-py")
@pytest.mark.parametrize("library", LIBRARIES)
def test_keys_from_this_machine(made, library):
    assert run_client(round_trip_command(library, made.address(0), f"here-{library}", KEYS)) == f"{KEYS}\n"
    assert_on_all_primaries(made, f"here-{library}")


@core_in_each_runtime
@pytest.mark.sampled("valkey-9.1")
@pytest.mark.sampled("redis-py")
@reachable_from_containers
@pytest.mark.parametrize("library", ["redis-py", "ioredis"])
def test_keys_from_a_container(made, library):
    argv = round_trip_command(library, made.address(0, "network"), f"inside-{library}", KEYS)
    assert run_inside(made.rig, argv, **made.inside) == f"{KEYS}\n"
    assert_on_all_primaries(made, f"inside-{library}")


@pytest.mark.sampled("fixed-address-valkey-9.1")
@reachable_from_containers
def test_the_client_of_the_image_reads_from_a_replica_and_follows_redirections(made, valkey_cli):
    until(lambda: made.cli_inside(2, "-c", lines="READONLY\nGET key\n").split() == ["OK", "there"])
    output = made.cli_inside(2, "-c", lines="READONLY\nGET key\nSET b 3\nSET key there\nGET b\n").splitlines()
    assert [line[:13] for line in output] == ["OK", "there", *("-> Redirected", "OK") * 2, "-> Redirected", "3"]


@pytest.mark.thorough
@reachable_from_containers
def test_every_address_of_every_node_responds(made):
    for host, port in map(made.address, range(4)):
        with redis.Redis(host=host, port=port) as client:
            assert client.ping()
    inside = [made.address(index, "network") for index in range(4)]
    source = f"import json, redis; print(json.dumps([redis.Redis(*address).ping() for address in {inside}]))"
    assert python_inside(made.rig, source, **made.inside) == [True] * 4


@pytest.mark.only("client-address")
@pytest.mark.thorough
@pytest.mark.slow
def test_addresses_for_this_machine_alone_are_kept_over_restarts(made):
    """test_create_again.py covers the other strategies."""
    rig, before = made.rig, slots_listed(made.ports[0])
    rig.kill(signum=signal.SIGTERM)
    docker_cli("start", *map(rig.node, (3, 2, 1, 0)))
    rig.ok("wait", "--nodes", 4)
    rig.kill(signum=signal.SIGTERM)
    rig.ok("create")
    assert [node["addresses"] for node in rig.nodes()] == [node["addresses"] for node in made.nodes]
    assert slots_listed(made.ports[0]) == before


# Tests with their own cluster.


@pytest.mark.docker
def test_the_strategy_on_a_linux_machine(containers):
    plan = containers.json("--nodes", 6, "--dry-run", "--survey")
    assert plan["announce"] == "fixed-address"
    assert all(node["published"] == [node["addresses"]["host"]] for node in plan["nodes"])
    containers.assert_nothing_left()


@pytest.mark.core("valkey-9.1")
@pytest.mark.sampled("valkey-9.1", "redis-7.0")
@pytest.mark.parametrize("version", VERSIONS)
def test_a_write_right_after_the_creation_survives_its_primary(tmp_path, version):
    with open_rig("process", tmp_path / "state", version) as rig:
        nodes = {node["name"]: node for node in rig.json("--nodes", 6, "--replicas", 1)["nodes"]}
        for name, (replica,) in replicas(nodes).items():
            [[first, last]] = nodes[name]["slots"]
            assert ask(port_of(nodes[name]), "SET", covering_key(first, last, "key"), "here") is True
            rig.kill(name)
            until(partial(ask, port_of(nodes[replica]), "DBSIZE"))


@pytest.mark.core("valkey-9.1")
@pytest.mark.sampled("valkey-9.1", "redis-7.0")
@pytest.mark.parametrize("version", VERSIONS)
def test_no_server_reports_ok_before_clients_can_write(command: Command, version: str) -> None:
    """Users' scripts wait for that state."""
    base, writes, targets = free_block(6), 0, set[int]()
    create = ("--nodes", 6, "--base-port", base, "--server", find_server(version), "--quiet")
    with command.start(*create) as process:
        has_exited = False
        while not has_exited:
            # The last round begins after the exit: on a busy machine, no earlier one may see a ready server.
            has_exited = process.poll() is not None
            for port in range(base, base + 6):
                # Any other error fails the test.
                with suppress(redis.ConnectionError, redis.exceptions.NoPermissionError):
                    if "cluster_state:ok" in str(ask(port, "CLUSTER", "INFO")):
                        try:
                            writes += ask(port, "SET", "k", "v")
                        except redis.ResponseError as error:
                            # Only newer versions of redis-py have a class for this reply, and strip its first word.
                            moved = re.fullmatch(r"(?:MOVED )?\d+ \S+:(\d+)", str(error))
                            if moved is None:
                                raise
                            targets.add(int(moved[1]))
    assert process.returncode == 0
    assert writes
    assert targets <= set(range(base, base + 6))


@pytest.mark.sampled("valkey-9.1", "redis-7.0-127.0.0.2")
@pytest.mark.parametrize(("bind", "host"), [(None, "127.0.0.1"), ("127.0.0.2", "127.0.0.2"), ("0.0.0.0", "")])
@pytest.mark.parametrize("version", VERSIONS)
def test_the_host_that_a_single_node_announces(tmp_path, version, bind, host):
    def announced():
        return {primary[0] for _, _, primary in ask(rig.ports()[0], "CLUSTER", "SLOTS")}

    flags = ("--nodes", 1, "--bind", bind, "--insecure") if bind else ("--nodes", 1)
    with open_rig("process", tmp_path / "state", version) as rig:
        assert ("empty host" in rig.stderr(*flags)) == (not host)
        assert announced() == {host}
        rig.ok("stop")
        rig.ok(*flags)
        assert announced() == {host}
        rig.ok("scale", "--nodes", 2)
        assert announced() == {host or "127.0.0.1"}
        rig.ok("doctor")
