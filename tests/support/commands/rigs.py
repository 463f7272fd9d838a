"""Rigs: the command line for one deployment, with the same helpers for every runtime and mode."""

import json
import shutil
import signal
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import get_args

import pytest
import redis

from tests.support.commands.interface import CommandRunner
from tests.support.commands.real import Command, kill_servers, server_dir
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask, nodes_known_to, setting
from tests.support.waiting import until, wait_for_exit
from valkey_bootstrap.planning.modes import Mode

IDLE_SETTINGS = {"cluster-ping-interval": "0", "repl-diskless-sync-delay": "5", "repl-diskless-load": "disabled"}
"""Settings of the servers while no command changes the cluster."""
KEYS = 300
MODES = get_args(Mode)

every_mode = pytest.mark.parametrize("mode", MODES)
"""Runs a test once in each mode. The fixtures `rig`, `processes` and `containers` then create that mode."""


@dataclass(frozen=True)
class Rig(CommandRunner):
    """Runs commands on one deployment. Its name, mode, server and `--base-port auto` are in their environment.

    `ProcessRig` and `Containers` add what depends on the runtime: `runtime`, `running`, `kill`, `wipe`, `log`,
    `assert_only` and `assert_nothing_left`.
    """

    command: Command
    name: str

    def __call__(self, *args, timeout=120):
        return self.command(*args, timeout=timeout)

    def start(self, *args):
        """Run a command in the background."""
        return self.command.start(*args)

    def stderr(self, *args):
        """Run a command that must succeed, and return its stderr."""
        result = self(*args)
        assert result.returncode == 0, result.stderr
        assert "Traceback" not in result.stderr
        return result.stderr

    def events(self, *args):
        """Run a command that must succeed, and return its events."""
        return [json.loads(line) for line in self.stderr(*args, "--progress", "json").splitlines()]

    def error(self, exit_code, code, *args):
        """Run a command that must fail with this exit code and error code, and return its stderr."""
        stderr = self.fails(exit_code, *args)
        assert f"({code})" in stderr, stderr
        return stderr

    def disturbed(self, *args, when, then):
        """Run a command, and act on its process at the first matching event. Return its exit code and its events.

        The command is suspended meanwhile, so that it cannot exit first.
        """
        events, triggered = [], False
        with self.start(*args, "--progress", "json") as process:
            for line in process.stderr:
                assert line.startswith("{"), line + process.stderr.read()
                events.append(json.loads(line))
                if not triggered and when(events[-1]):
                    triggered = True
                    process.send_signal(signal.SIGSTOP)
                    then(process)
                    process.send_signal(signal.SIGCONT)
            return process.wait(60), events

    def without(self, variable):
        """Return a copy without one of its environment variables, such as `BASE_PORT`."""
        environment = dict(self.command.environment)
        del environment[f"VALKEY_BOOTSTRAP_{variable}"]
        return replace(self, command=replace(self.command, environment=environment))

    def in_mode(self, mode):
        """The same rig for another mode. Containers take long to start, so they get only one Sentinel."""
        environment = dict(self.command.environment)
        if mode != self.mode:
            environment["VALKEY_BOOTSTRAP_MODE"] = mode
        if mode == "sentinel" and self.runtime == "docker":
            environment["VALKEY_BOOTSTRAP_SENTINELS"] = "1"
        return replace(self, command=replace(self.command, environment=environment))

    @property
    def mode(self):
        return self.command.environment.get("VALKEY_BOOTSTRAP_MODE", "cluster")

    @property
    def databases_setting(self):
        """The setting for the number of databases."""
        return "cluster-databases" if self.mode == "cluster" else "databases"

    def spec(self, **fields):
        """The arguments with which the API creates the deployment."""
        spec = {"name": self.name, "base_port": "auto", **self.where}
        for field, convert in {"server": str, "image": str, "pull": str, "mode": str, "sentinels": int}.items():
            value = self.command.environment.get(f"VALKEY_BOOTSTRAP_{field.upper()}")
            if value is not None:
                spec[field] = convert(value)
        return {**spec, **fields}

    @property
    def where(self):
        """The arguments with which the API finds clusters of this rig."""
        return {"runtime": self.runtime, "state_root": str(self.command.root)}

    def node(self, index):
        """The name of a node."""
        return f"{self.name}{index}"

    def nodes(self):
        """The nodes as `status` reports them."""
        return self.json("status")["nodes"]

    def by_name(self):
        return {node["name"]: node for node in self.nodes()}

    def ports(self):
        """The ports of the servers, without those of Sentinels."""
        return [port_of(node) for node in self.nodes() if node["role"] != "sentinel"]

    def primaries(self):
        """The names of the nodes that are primaries now."""
        return [node["name"] for node in self.nodes() if node["role"] == "primary"]

    def ids(self):
        return {node["name"]: node["id"] for node in self.nodes()}

    def listed(self):
        """The cluster as `list` reports it."""
        (cluster,) = [entry for entry in self.json("list")["clusters"] if entry["name"] == self.name]
        return cluster

    def ask(self, node, *args):
        """Send a server command to the node of this name."""
        return ask(port_of(self.by_name()[node]), *args)

    def client(self):
        if self.mode == "cluster":
            return redis.RedisCluster(host="127.0.0.1", port=self.ports()[0])
        [port] = primary_ports(self.nodes())
        return redis.Redis(host="127.0.0.1", port=port)

    def fill(self):
        write_keys(self.client())

    def await_replicas(self):
        """Wait until every replica has as many keys as its primary."""
        nodes = self.by_name()
        pairs = [(port_of(node), port_of(nodes[node["primary"]])) for node in nodes.values() if node["primary"]]
        until(lambda: all(ask(replica, "DBSIZE") == ask(primary, "DBSIZE") for replica, primary in pairs))

    def kept(self):
        """Whether all keys of `fill` have their values."""
        return has_keys(self.client())

    def start_empty_replica(self):
        """Start a replica without any files. Only clusters can add a node, so the other modes wipe their second one."""
        if self.mode == "cluster":
            self.ok("add-node")
        else:
            self.wipe(self.node(1))
            self.ok("start")

    def assert_well(self):
        """Check that the cluster is healthy, all nodes agree, and no change left a trace. Return the nodes."""
        status = self.json("status")
        assert (status["health"], status["unfinished"]) == ("ok", None), status["doubts"]
        nodes = {node["name"]: node for node in status["nodes"]}
        self.assert_only(set(nodes))
        if self.mode != "cluster":
            assert_one_primary(nodes)
            return nodes
        for port in map(port_of, nodes.values()):
            assert_knows(nodes_known_to(port), nodes)
            # Older servers lack one of these settings.
            assert all(setting(port, key) in (value, None) for key, value in IDLE_SETTINGS.items()), port
        return nodes


class ProcessRig(Rig):
    """A rig whose servers are local processes."""

    runtime = "process"

    @property
    def directory(self):
        return self.command.root / self.name

    def running(self):
        """Node -> the process id of its server."""
        return {server_dir(process).name: process.pid for process in self.command.processes()}

    def kill(self, *nodes, signum=signal.SIGKILL):
        """Signal servers, and wait for them to exit. Without names, signal all of them."""
        targets = [self.command.server(node) for node in nodes] or self.command.processes()
        for target in targets:
            target.send_signal(signum)
        wait_for_exit(targets)

    def wipe(self, node):
        """Kill a server, and delete its files."""
        self.kill(node)
        shutil.rmtree(self.directory / node)

    def log(self, node):
        return (self.directory / node / "server.log").read_text()

    def assert_only(self, nodes):
        """Check that exactly these nodes have a server and a directory."""
        assert len(self.command.processes()) == len(nodes)
        assert {path.name for path in self.directory.glob(f"{self.name}*")} == nodes

    def assert_nothing_left(self):
        self.command.assert_nothing_left()


@contextmanager
def open_rig(runtime, root, version="valkey-9.1", mode="cluster", *, process_name="valkey"):
    """Provide a rig with this state root. Servers that a failed test leaves are removed afterwards.

    A test that looks up its cluster in both runtimes needs its own `process_name`, because the developer may have a
    cluster with the default name in Docker. Containers always get a unique name.
    """
    from tests.support.engine.containers import make_container_rig, ready_engine, remove_container_rig

    if runtime == "docker":
        rig = make_container_rig(ready_engine(), root, version)
    else:
        env = {"NAME": process_name, "SERVER": find_server(version), "BASE_PORT": "auto"}
        rig = ProcessRig(Command(root, {f"VALKEY_BOOTSTRAP_{key}": value for key, value in env.items()}), process_name)
    try:
        yield rig.in_mode(mode)
    finally:
        remove_container_rig(rig) if runtime == "docker" else kill_servers(rig.command)


def write_keys(client):
    with client, client.pipeline() as writes:
        for index in range(KEYS):
            writes.set(f"key{index}", index)
        assert all(writes.execute())


def has_keys(client):
    with client, client.pipeline() as reads:
        for index in range(KEYS):
            reads.get(f"key{index}")
        return reads.execute() == [b"%d" % index for index in range(KEYS)]


def assert_knows(known, nodes):
    """Check that one node knows exactly these nodes, all of them healthy, and has no open slot."""
    assert set(known) == {node["id"] for node in nodes.values()}
    for line in known.values():
        assert line.flags <= {"myself", "master", "slave", "nofailover"}
        assert not [slot for slot in line.slots if slot.startswith("[")]


def assert_one_primary(nodes):
    """Check that all replicas and Sentinels name the same primary."""
    [primary] = primary_ports(nodes.values())
    for node in nodes.values():
        if node["role"] == "replica":
            _, _, port, link, _ = ask(port_of(node), "ROLE")
            assert (port, link) == (primary, "connected")
        elif node["role"] == "sentinel":
            _, port = ask(port_of(node), "SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")
            assert int(port) == primary


def port_of(node):
    return int(node["addresses"]["host"].rpartition(":")[2])


def primary_ports(nodes):
    return [port_of(node) for node in nodes if node["role"] == "primary"]


def slots(node):
    """The number of slots of a node."""
    return sum(last - first + 1 for first, last in node["slots"])


def roles(nodes):
    """Name -> number of slots of a primary, or name of a replica's primary."""
    return {name: node["primary"] or slots(node) for name, node in nodes.items()}


def replicas(nodes):
    """Primary -> its replicas."""
    return {
        name: [replica for replica, node in nodes.items() if node["primary"] == name]
        for name, node in nodes.items()
        if node["primary"] is None
    }


def fields(events, name, field):
    """One field of all events with this name."""
    return [event[field] for event in events if event["event"] == name]


def phase_reached(phase, done=0):
    """Match the start of a phase or, with `done`, a progress event that has reached that count."""

    def matches(event):
        if event.get("phase") != phase:
            return False
        started = event["event"] == "phase.started" and not done
        return started or (event["event"] == "phase.progressed" and event["done"] >= done > 0)

    return matches


def nth_event(number):
    """Match the event with this number, counted from 1."""
    countdown = iter(range(number - 1, -1, -1))
    return lambda _: next(countdown, -1) == 0
