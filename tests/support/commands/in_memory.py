"""Runs the CLI against in-memory servers. A command takes milliseconds, and tests can inspect every server."""

from __future__ import annotations

import io
from collections.abc import Collection, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import CompletedProcess

from tests.support.commands.interface import Commands
from valkey_bootstrap.cli import main
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.nodes import Connect, Credentials, NodeClient, Reply
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.runtimes.stored_state import StoredState
from valkey_bootstrap.testing import FakeClient, FakeRuntime, FakeServers
from valkey_bootstrap.testing.simulation import slot_of

READS = {"INFO", "PING", "GET", "WAIT", "SETRANGE"}
READING = {
    "INFO",
    "NODES",
    "SLOTS",
    "MYID",
    "LIST",
    "GET",
    "COUNTKEYSINSLOT",
    "GETKEYSINSLOT",
    "GETSLOTMIGRATIONS",
    "DUMP",
}
"""Read-only subcommands. `READ_COMMANDS` lists the top-level commands."""


class Killed(BaseException):
    """Aborts a command like SIGKILL: nothing that it does afterwards has any effect."""


@dataclass
class Memory(Commands):
    """The command line, the servers that it starts and reaches, and the runtime that starts them."""

    servers: FakeServers
    runtime: FakeRuntime = field(init=False)
    left: int | None = None
    """How many more mutating server commands are sent before the CLI is killed."""

    def __post_init__(self) -> None:
        self.runtime = MortalRuntime(self)

    def __call__(self, *args: str | float | Path, timeout: float = 120) -> CompletedProcess[str]:
        """See `Commands`."""
        del timeout
        argv = [str(arg) for arg in args]
        written = io.BytesIO(), io.BytesIO()
        out, err = (io.TextIOWrapper(each, encoding="utf-8", write_through=True) for each in written)
        with redirect_stdout(out), redirect_stderr(err):
            code = main(argv)
        return CompletedProcess(argv, code, *(each.getvalue().decode() for each in written))

    def killed_after(self, changes: int, *args: str | float | Path) -> bool:
        """Kill a command after it has sent this many mutating server commands. Return False if it finished first."""
        self.left = changes
        try:
            done = self(*args)
        except (Killed, BaseExceptionGroup) as ended:
            rest = ended.split(Killed)[1] if isinstance(ended, BaseExceptionGroup) else None
            if rest is not None:
                raise
            return True
        finally:
            self.left = None
        assert done.returncode == 0, done.stderr
        return False

    def check_alive(self) -> None:
        """Raise `Killed` if the command line has been killed."""
        if self.left == 0:
            raise Killed

    def changed(self) -> list[tuple[str, Command]]:
        """Return every command so far that changed a server, with the server's name."""
        return [each for each in self.servers.journal if changes(each[1])]

    def connector(self, credentials: Credentials) -> Connect:
        """Return a function that connects to servers with these credentials."""

        async def connect(address: Address) -> NodeClient:
            return MortalClient(self, address, credentials)

        return connect

    def fill(self, number: int = 100) -> None:
        """Write some keys, each on the primary that owns its slot."""
        for name, value in self._keys(number).items():
            simulation = self.servers.simulation
            owner = next(node for node in simulation.nodes.values() if node.slots >> slot_of(name) & 1)
            simulation.put(owner.name, name, value)

    def kept(self, number: int = 100) -> bool:
        """Return whether the primaries have exactly the keys of `fill`, each on the owner of its slot."""
        simulation = self.servers.simulation
        found: dict[str, str] = {}
        for node in simulation.nodes.values():
            if node.primary is None:
                mine = node.data.get("db0", {})
                assert all(node.slots >> slot_of(key) & 1 for key in mine), node.name
                found |= mine
        return found == self._keys(number)

    @staticmethod
    def _keys(number: int) -> dict[str, str]:
        return {f"key{index}": str(index) for index in range(number)}


class MortalClient(FakeClient):
    """A client of a command line that may be killed."""

    def __init__(self, memory: Memory, address: Address, credentials: Credentials) -> None:
        super().__init__(memory.servers, address, credentials)
        self._memory = memory

    async def send(self, *commands: Command) -> Sequence[Reply]:
        """See `FakeClient.send`."""
        most = self._memory.left
        changing = [index for index, command in enumerate(commands) if changes(command)]
        if most is None or len(changing) <= most:
            if most is not None:
                self._memory.left = most - len(changing)
            return await super().send(*commands)
        # The server still receives the commands that are within the limit.
        self._memory.left = 0
        await super().send(*commands[: changing[most]])
        raise Killed


class MortalRuntime(FakeRuntime):
    """The runtime of a command line that may be killed. It looks like the one for local processes."""

    kind = "process"

    def __init__(self, memory: Memory) -> None:
        super().__init__(memory.servers)
        self._memory = memory

    async def store_secrets(self, name: str, files: Mapping[str, bytes]) -> None:
        """See `Runtime.store_secrets`."""
        if files:
            self._memory.check_alive()
        await super().store_secrets(name, files)

    async def amend(self, plan: Plan) -> None:
        """See `Runtime.amend`."""
        self._memory.check_alive()
        await super().amend(plan)

    async def store_state(self, name: str, state: StoredState) -> None:
        """See `Runtime.store_state`."""
        self._memory.check_alive()
        await super().store_state(name, state)

    async def remove(self, name: str, nodes: Collection[str] | None = None) -> Sequence[str]:
        """See `Runtime.remove`."""
        self._memory.check_alive()
        return await super().remove(name, nodes)


def changes(command: Command) -> bool:
    """Whether a command changes a server."""
    return command[0] not in READS and (len(command) == 1 or command[1] not in READING)
