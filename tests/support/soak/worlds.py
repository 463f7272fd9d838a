"""The servers of a soak run: those that `create` starts, or external ones for `form`."""

from __future__ import annotations

import re
import tempfile
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from functools import cache
from pathlib import Path
from typing import Protocol

import psutil

from tests.support.commands.real import Command, kill_servers, server_dir
from tests.support.external_servers import ExternalServer, ExternalServers
from tests.support.network.relay import Relay
from tests.support.prerequisites import server_path
from tests.support.soak.oracle import ExpectedCluster, ExpectedNode, read_settings
from tests.support.soak.scenarios import Scenario
from tests.support.waiting import wait_for_exit

TIMEOUT = 60
NAME = "soak"
DEBUG = ("enable-debug-command", "yes")


class SoakWorld(Protocol):
    """The servers of one run, by index."""

    command: Command

    def argv(self) -> list[str]:
        """The command, the same one each time."""
        ...

    def names(self, index: int) -> tuple[str, ...]:
        """The names that the command may use for a node."""
        ...

    def process(self, index: int) -> psutil.Process | None:
        """The server's process, if it runs."""
        ...

    def port(self, index: int) -> int:
        """Its data port."""
        ...

    def swallow(self, index: int) -> None:
        """Drop all data that arrives at the bus port."""
        ...

    def let_pass(self, index: int) -> None:
        """Stop dropping data at the bus port."""
        ...

    def kill(self, index: int, seconds: float) -> bool:
        """Kill the server. Return whether it was started again, after that many seconds."""
        ...

    def expected_cluster(self) -> ExpectedCluster:
        """Return the expected state, for `verify_cluster`."""
        ...

    def logs(self) -> list[Path]:
        """The servers' logs."""
        ...

    def clear(self) -> None:
        """Delete the cluster with the command line, and check that nothing is left."""
        ...

    def close(self) -> None:
        """Kill everything that is still running."""
        ...


@cache
def default_settings(binary: str) -> dict[str, str]:
    """Return the default values of `CHECKED_SETTINGS`."""
    with tempfile.TemporaryDirectory() as directory:
        servers = ExternalServers(Path(directory))
        try:
            return read_settings(servers.start(binary=binary).port)
        finally:
            servers.close()


def binary_of(scenario: Scenario) -> str:
    """The server of a run."""
    path = server_path(scenario.version)
    assert path is not None, scenario.version
    return path


class ManagedWorld:
    """Servers that `create` starts, by default with a new state root."""

    def __init__(self, scenario: Scenario, directory: Path, command: Command | None = None) -> None:
        self.scenario = scenario
        self.command = command or Command(directory / "state")

    @property
    def words(self) -> tuple[str | int, ...]:
        """The arguments of the command."""
        run = self.scenario
        settings = (f"--set={name}={value}" for name, value in (DEBUG, *run.settings))
        return (
            "create", "--name", NAME, "--nodes", run.nodes, "--replicas", run.replicas, "--base-port", "auto",
            "--server", binary_of(run), *settings, *(["--retain"] if run.retain else []), "--timeout", TIMEOUT,
        )  # fmt: skip

    def argv(self) -> list[str]:
        """See `SoakWorld`."""
        return self.command.argv(*self.words, "--progress", "json")

    def names(self, index: int) -> tuple[str, ...]:
        """See `SoakWorld`."""
        try:
            port = self.port(index)
        except FileNotFoundError:
            return (f"{NAME}{index}",)
        return (f"{NAME}{index}", f"127.0.0.1:{port}", f"127.0.0.1:{port + 10000}")

    def process(self, index: int) -> psutil.Process | None:
        """See `SoakWorld`."""
        directory = self._node_dir(index)
        return next((proc for proc in self.command.processes() if server_dir(proc) == directory), None)

    def port(self, index: int) -> int:
        """See `SoakWorld`."""
        return int(self._configuration(index)["port"])

    def _node_dir(self, index: int) -> Path:
        return self.command.root / NAME / f"{NAME}{index}"

    def _configuration(self, index: int) -> dict[str, str]:
        text = (self._node_dir(index) / "valkey.conf").read_text()
        return dict(re.findall(r'(?m)^(\S+) "(.*)"$', text))

    def swallow(self, index: int) -> None:
        """Not possible: the command decides which ports these servers announce."""
        raise NotImplementedError

    let_pass = swallow

    def kill(self, index: int, seconds: float) -> bool:
        """See `SoakWorld`. The next command starts the server again."""
        if process := self.process(index):
            process.kill()
            wait_for_exit([process])
        return False

    def kill_all(self) -> None:
        """Kill all servers."""
        kill_servers(self.command)

    def expected_cluster(self) -> ExpectedCluster:
        """See `SoakWorld`."""
        nodes = []
        for index in range(self.scenario.nodes):
            expected = default_settings(binary_of(self.scenario))
            config = self._configuration(index)
            settings = {name: config.get(name, value) for name, value in expected.items()}
            nodes.append(ExpectedNode(f"{NAME}{index}", int(config["port"]), int(config["port"]), settings))
        return ExpectedCluster(tuple(nodes), self.scenario.shards)

    def logs(self) -> list[Path]:
        """See `SoakWorld`."""
        return sorted(self.command.root.glob(f"{NAME}/*/server.log"))

    def clear(self) -> None:
        """See `SoakWorld`."""
        self.command.ok("delete", "--name", NAME)
        self.command.assert_nothing_left()

    def close(self) -> None:
        """See `SoakWorld`."""
        kill_servers(self.command)


class ExternalWorld:
    """External servers, which the run starts itself."""

    def __init__(self, scenario: Scenario, directory: Path) -> None:
        self.scenario = scenario
        self.command = Command(directory / "state")
        self._stack = ExitStack()
        self._relay: Relay | None = None
        self._relay_ports: dict[int, int] = {}
        self._servers: list[ExternalServer] = []
        started = ExternalServers(directory / "servers")
        self._stack.callback(started.close)
        try:
            self._start(started)
        except BaseException:
            self.close()
            raise
        self._expected = [read_settings(server.port) for server in self._servers]

    def _start(self, servers: ExternalServers) -> None:
        run = self.scenario
        swallowed = {fault.node for faults in run.faults for fault in faults if fault.kind == "swallow"}
        if swallowed:
            self._relay = self._stack.enter_context(Relay())
        args = [arg for pair in (DEBUG, *run.settings) for arg in pair]
        for index in range(run.nodes):
            announce = self._bus_relay(index) if index in swallowed else _no_settings
            self._servers.append(servers.start(*args, binary=binary_of(run), announce=announce))

    def _bus_relay(self, index: int) -> _BusRelay:
        assert self._relay is not None
        return _BusRelay(self._relay, self._relay_ports, index)

    def argv(self) -> list[str]:
        """See `SoakWorld`."""
        addresses = [server.address for server in self._servers]
        return self.command.argv(
            "form", *addresses, "--replicas", self.scenario.replicas, "--timeout", TIMEOUT, "--progress", "json"
        )

    def names(self, index: int) -> tuple[str, ...]:
        """See `SoakWorld`."""
        port = self.port(index)
        return (f"127.0.0.1:{port}", f"127.0.0.1:{self._relay_ports.get(index, port + 10000)}")

    def process(self, index: int) -> psutil.Process | None:
        """See `SoakWorld`."""
        try:
            return psutil.Process(self._servers[index].process.pid)
        except psutil.NoSuchProcess:
            return None

    def port(self, index: int) -> int:
        """See `SoakWorld`."""
        return self._servers[index].port

    def swallow(self, index: int) -> None:
        """See `SoakWorld`."""
        assert self._relay is not None
        self._relay.swallow(self._relay_ports[index])

    def let_pass(self, index: int) -> None:
        """See `SoakWorld`."""
        assert self._relay is not None
        self._relay.let_pass(self._relay_ports[index])

    def kill(self, index: int, seconds: float) -> bool:
        """See `SoakWorld`."""
        server = self._servers[index]
        server.end()
        time.sleep(seconds)
        server.restart()
        return server.await_start()

    def expected_cluster(self) -> ExpectedCluster:
        """See `SoakWorld`."""
        pairs = zip(self._servers, self._expected, strict=True)
        nodes = tuple(ExpectedNode(server.address, server.port, server.port, settings) for server, settings in pairs)
        return ExpectedCluster(nodes, self.scenario.shards)

    def logs(self) -> list[Path]:
        """See `SoakWorld`."""
        return [server.log for server in self._servers]

    def clear(self) -> None:
        """See `SoakWorld`. The command line stores nothing about external servers, and does not remove them."""
        self.command.assert_nothing_left()

    def close(self) -> None:
        """See `SoakWorld`."""
        self._stack.close()


class _BusRelay:
    """Makes a server announce a relay's port as its cluster bus port."""

    def __init__(self, relay: Relay, relay_ports: dict[int, int], index: int) -> None:
        self._relay, self._relay_ports, self._index = relay, relay_ports, index

    def __call__(self, port: int) -> Sequence[str]:
        self._relay_ports[self._index] = self._relay.open(port + 10000)
        return ("cluster-announce-bus-port", str(self._relay_ports[self._index]))


def _no_settings(_: int) -> Iterable[str]:
    return ()
