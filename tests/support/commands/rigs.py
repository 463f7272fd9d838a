"""Rigs: the command line for one deployment, with the same helpers for every runtime and mode."""

import json
import shutil
import signal
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import get_args

import pytest
import redis

from tests.support.asking import ask, nodes_known_to, setting
from tests.support.commands.interface import Commands
from tests.support.commands.real import Command, end_servers, folder_of
from tests.support.needs import find_server
from tests.support.waiting import await_end, until
from valkey_bootstrap.planning.modes import Mode

QUIET = {"cluster-ping-interval": "0", "repl-diskless-sync-delay": "5", "repl-diskless-load": "disabled"}
"""Settings of the servers while no command changes the cluster."""
KEYS = 300
MODES = get_args(Mode)

every_mode = pytest.mark.parametrize("mode", MODES)
"""Runs a test once in each mode. The fixtures `rig`, `processes` and `containers` then create that mode."""


@dataclass(frozen=True)
class Rig(Commands):
    """Runs commands on one deployment. Its name, mode, server and `--base-port auto` are in their environment.

    `Processes` and `Containers` add what depends on the runtime: `runtime`, `running`, `kill`, `wipe`, `log`,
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
        done = self(*args)
        assert done.returncode == 0, done.stderr
        assert "Traceback" not in done.stderr
        return done.stderr

    def events(self, *args):
        """Run a command that must succeed, and return its events."""
        return [json.loads(line) for line in self.stderr(*args, "--progress", "json").splitlines()]

    def error(self, exit_code, code, *args):
        """Run a command that must fail with this exit code and error code, and return its stderr."""
        told = self.fails(exit_code, *args)
        assert f"({code})" in told, told
        return told

    def disturbed(self, *args, when, then):
        """Run a command, and act on its process at the first matching event. Return its exit code and its events.

        The command is suspended meanwhile, so that it cannot exit first.
        """
        events, done = [], False
        with self.start(*args, "--progress", "json") as process:
            for line in process.stderr:
                assert line.startswith("{"), line + process.stderr.read()
                events.append(json.loads(line))
                if not done and when(events[-1]):
                    done = True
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
        (found,) = [each for each in self.json("list")["clusters"] if each["name"] == self.name]
        return found

    def ask(self, node, *words):
        """Send a server command to the node of this name."""
        return ask(port_of(self.by_name()[node]), *words)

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
            assert all(setting(port, key) in (value, None) for key, value in QUIET.items()), port
        return nodes


class Processes(Rig):
    """A rig whose servers are local processes."""

    runtime = "process"

    @property
    def folder(self):
        return self.command.root / self.name

    def running(self):
        """Node -> the process id of its server."""
        return {folder_of(each).name: each.pid for each in self.command.processes()}

    def kill(self, *nodes, signum=signal.SIGKILL):
        """Signal servers, and wait for them to exit. Without names, signal all of them."""
        victims = [self.command.server(node) for node in nodes] or self.command.processes()
        for victim in victims:
            victim.send_signal(signum)
        await_end(victims)

    def wipe(self, node):
        """Kill a server, and delete its files."""
        self.kill(node)
        shutil.rmtree(self.folder / node)

    def log(self, node):
        return (self.folder / node / "server.log").read_text()

    def assert_only(self, nodes):
        """Check that exactly these nodes have a server and a directory."""
        assert len(self.command.processes()) == len(nodes)
        assert {path.name for path in self.folder.glob(f"{self.name}*")} == nodes

    def assert_nothing_left(self):
        self.command.assert_nothing_left()


@contextmanager
def opened(runtime, root, version="valkey-9.1", mode="cluster"):
    """Provide a rig with this state root. Servers that a failed test leaves are removed afterwards."""
    from tests.support.engine.containers import make, ready_engine, remove

    if runtime == "docker":
        rig = make(ready_engine(), root, version)
    else:
        given = {"NAME": "valkey", "SERVER": find_server(version), "BASE_PORT": "auto"}
        rig = Processes(Command(root, {f"VALKEY_BOOTSTRAP_{key}": value for key, value in given.items()}), "valkey")
    try:
        yield rig.in_mode(mode)
    finally:
        remove(rig) if runtime == "docker" else end_servers(rig.command)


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
        name: [each for each, node in nodes.items() if node["primary"] == name]
        for name, node in nodes.items()
        if node["primary"] is None
    }


def fields(events, name, field):
    """One field of all events with this name."""
    return [event[field] for event in events if event["event"] == name]


def begins(phase, done=0):
    """Match the start of a phase or, with `done`, a progress event that has reached that count."""

    def fits(event):
        if event.get("phase") != phase:
            return False
        started = event["event"] == "phase.started" and not done
        return started or (event["event"] == "phase.progressed" and event["done"] >= done > 0)

    return fits


def nth(number):
    """Match the event with this number, counted from 1."""
    left = iter(range(number - 1, -1, -1))
    return lambda _: next(left, -1) == 0
