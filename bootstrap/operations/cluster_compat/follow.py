"""Feeds a `ClusterCheck` with the commands that a standalone server receives."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress

import anyio

from valkey_bootstrap.concurrency import first_exception
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.cluster_compat.check import ClusterCheck
from valkey_bootstrap.operations.cluster_compat.command_rules import ClusterLimits
from valkey_bootstrap.operations.cluster_compat.report import Report
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_versions import escapes_quotes, supports_sort_patterns
from valkey_bootstrap.reconcile.connections.base import NodeClient, Reply, ServerError, StreamingClient, Unreachable
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo

REPLY_SECONDS = 10.0
"""How long the server may be unresponsive, before the application starts and after it has ended."""

_CLOSED = "the server closed the connection of the check, as after a restart or `CLIENT KILL`"
_UNRESPONSIVE = "the server no longer responds, so the last commands may be missing"


@asynccontextmanager
async def follow_commands(server: Deployment, plan: Plan, report: Report) -> AsyncIterator[None]:
    """Check the commands that the server receives during the block, and add the result to `report`."""
    (address,) = server.addresses.values()
    async with aclosing(await server.access.connect(address)) as client:
        reader = _Reader(await _prepare_check(client, plan), client.streaming())
        await reader.start_monitor()
        try:
            async with anyio.create_task_group() as group:
                group.start_soon(reader.read)
                yield
                await reader.request_end()
        except BaseExceptionGroup as failed:
            raise first_exception(failed) from None
    report.merge(reader.check.report())
    if reader.gap:
        report.gaps.add(reader.gap)


async def _prepare_check(client: NodeClient, plan: Plan) -> ClusterCheck:
    table, libraries = await client.run_raw(("COMMAND",), ("FUNCTION", "LIST", "WITHCODE"), within=REPLY_SECONDS)
    _require_success("COMMAND", table)
    # A user who may not list functions still gets all other findings. The code is the last field of a library.
    sources = [] if isinstance(libraries, ServerError) else [library[-1] for library in libraries]
    limits = ClusterLimits(int(plan.spec.settings.get("cluster-databases", 1)), supports_sort_patterns(plan.server))
    return ClusterCheck(map(CommandInfo.from_reply, table), limits, sources, escapes_quotes=escapes_quotes(plan.server))


def _require_success(command: str, reply: Reply) -> None:
    if isinstance(reply, ServerError):
        hint = f"--cluster-compat needs it: grant the user +{command.lower()}, and do not rename the command"
        raise NodeFailed(f"the server rejects `{command}`: {reply}", code="refused", hint=hint)


class _Reader:
    """Reads the stream of `MONITOR`. `gap` says why it has not reached the end, and is empty once it has."""

    def __init__(self, check: ClusterCheck, stream: StreamingClient) -> None:
        self.check = check
        self.gap = _UNRESPONSIVE
        self._stream = stream
        self._scope = anyio.CancelScope()
        self._is_ending = False

    async def start_monitor(self) -> None:
        await self._stream.send_command(("MONITOR",))
        _require_success("MONITOR", await self._stream.receive_verbatim(REPLY_SECONDS))

    async def read(self) -> None:
        with self._scope:
            try:
                await self._read_to_end()
                self.gap = ""
            except Unreachable:
                self.gap = _CLOSED

    async def request_end(self) -> None:
        """Send a command whose reply follows the lines of all earlier ones."""
        self._is_ending = True
        self._extend_deadline()
        # Sending on a closed connection would open a new one.
        if self._stream.connected:
            with suppress(Unreachable):
                await self._stream.send_command(("PING",))

    async def _read_to_end(self) -> None:
        while True:
            for line in await self._stream.receive_lines():
                # While a script keeps the server busy, the reply is an error.
                if self._is_ending and line.startswith((b"+PONG", b"-")):
                    return
                self.check.feed(line)
            if self._is_ending:
                self._extend_deadline()

    def _extend_deadline(self) -> None:
        self._scope.deadline = anyio.current_time() + REPLY_SECONDS
