"""Runs the CLI against in-memory servers. A command takes milliseconds, and tests can inspect every server."""

from __future__ import annotations

import io
from collections.abc import Collection, Mapping, Sequence
from contextlib import redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import CompletedProcess

from tests.support.commands.interface import CommandRunner
from valkey_bootstrap.cli import main
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.connections.base import Connect, NodeClient, Reply
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.runtimes.stored_state import StoredState
from valkey_bootstrap.testing import FakeClient, FakeRuntime, FakeServers
from valkey_bootstrap.testing.simulation import slot_of

READ_COMMANDS = {"INFO", "PING", "GET", "WAIT", "SETRANGE"}
READ_SUBCOMMANDS = {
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
class InMemoryCli(CommandRunner):
    """The command line, the servers that it starts and reaches, and the runtime that starts them."""

    servers: FakeServers
    runtime: FakeRuntime = field(init=False)
    left: int | None = None
    """How many more mutating server commands are sent before the CLI is killed."""

    def __post_init__(self) -> None:
        self.runtime = KillableRuntime(self)

    def __call__(self, *args: str | float | Path, timeout: float = 120) -> CompletedProcess[str]:
        """See `CommandRunner`."""
        del timeout
        argv = [str(arg) for arg in args]
        buffers = io.BytesIO(), io.BytesIO()
        out, err = (io.TextIOWrapper(buffer, encoding="utf-8", write_through=True) for buffer in buffers)
        with redirect_stdout(out), redirect_stderr(err):
            code = main(argv)
        return CompletedProcess(argv, code, *(buffer.getvalue().decode() for buffer in buffers))

    def killed_after(self, changes: int, *args: str | float | Path) -> bool:
        """Kill a command after it has sent this many mutating server commands. Return False if it finished first."""
        self.left = changes
        try:
            result = self(*args)
        except (Killed, BaseExceptionGroup) as error:
            rest = error.split(Killed)[1] if isinstance(error, BaseExceptionGroup) else None
            if rest is not None:
                raise
            return True
        finally:
            self.left = None
        assert result.returncode == 0, result.stderr
        return False

    def check_alive(self) -> None:
        """Raise `Killed` if the command line has been killed."""
        if self.left == 0:
            raise Killed

    def changed(self) -> list[tuple[str, Command]]:
        """Return every command so far that changed a server, with the server's name."""
        return [entry for entry in self.servers.journal if is_mutating(entry[1])]

    def connector(self, credentials: Credentials) -> Connect:
        """Return a function that connects to servers with these credentials."""

        async def connect(address: Address) -> NodeClient:
            return KillableClient(self, address, credentials)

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
        stored: dict[str, str] = {}
        for node in simulation.nodes.values():
            if node.primary is None:
                node_keys = node.data.get("db0", {})
                assert all(node.slots >> slot_of(key) & 1 for key in node_keys), node.name
                stored |= node_keys
        return stored == self._keys(number)

    @staticmethod
    def _keys(number: int) -> dict[str, str]:
        return {f"key{index}": str(index) for index in range(number)}


class KillableClient(FakeClient):
    """A client of a command line that may be killed."""

    def __init__(self, memory: InMemoryCli, address: Address, credentials: Credentials) -> None:
        super().__init__(memory.servers, address, credentials)
        self._memory = memory

    async def send(self, *commands: Command) -> Sequence[Reply]:
        """See `FakeClient.send`."""
        limit = self._memory.left
        mutating = [index for index, command in enumerate(commands) if is_mutating(command)]
        if limit is None or len(mutating) <= limit:
            if limit is not None:
                self._memory.left = limit - len(mutating)
            return await super().send(*commands)
        # The server still receives the commands that are within the limit.
        self._memory.left = 0
        await super().send(*commands[: mutating[limit]])
        raise Killed


class KillableRuntime(FakeRuntime):
    """The runtime of a command line that may be killed. It looks like the one for local processes."""

    kind = "process"

    def __init__(self, memory: InMemoryCli) -> None:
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


def is_mutating(command: Command) -> bool:
    """Whether a command changes a server."""
    return command[0] not in READ_COMMANDS and (len(command) == 1 or command[1] not in READ_SUBCOMMANDS)
