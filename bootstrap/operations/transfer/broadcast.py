"""Broadcasts the script lines that are not replicated to all nodes: users, settings and Lua scripts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from valkey_bootstrap.data.script import ScriptLine
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.operations.transfer.script_groups import format_lines
from valkey_bootstrap.planning.reserved_settings import RESERVED_SETTINGS
from valkey_bootstrap.planning.settings import format_set_command
from valkey_bootstrap.reconcile.connections.all_nodes import node_error_message
from valkey_bootstrap.reconcile.connections.base import ServerError
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.redaction import is_secret_name
from valkey_bootstrap.runtimes.owners import is_kept

_NODE_LOCAL_COMMANDS = (b"ACL", b"CONFIG", b"SCRIPT")


@dataclass(slots=True)
class Broadcaster:
    """Repeats node-local commands on the nodes without slots, and tracks which of them a restart would undo.

    Args:
        missed: node -> the first line that did not reach it, and the reason.
    """

    cluster: Deployment
    primaries: Primaries
    missed: dict[str, str] = field(default_factory=dict)
    _user_lines: list[int] = field(default_factory=list)
    _setting_lines: list[ScriptLine] = field(default_factory=list)
    _script_lines: list[int] = field(default_factory=list)

    async def broadcast(self, line: ScriptLine) -> None:
        """Broadcast a line that the primaries have run, if it is node-local. A node that misses one gets no more."""
        if line.args[0].upper() not in _NODE_LOCAL_COMMANDS:
            return
        self._track(line)
        # A failover changes which nodes have no slots.
        skipped = {*self.primaries.clients.names, *self.missed}
        names = [name for name in self.primaries.all_clients.names if name not in skipped]
        replies, errors = await self.primaries.try_send(dict.fromkeys(names, (line.args,)))
        reasons = {name: node_error_message(name, error) for name, error in errors.items()}
        reasons |= {name: reply.text for name, (reply,) in replies.items() if isinstance(reply, ServerError)}
        self.missed |= {name: f"line {line.number}: {reason}" for name, reason in reasons.items()}

    def _track(self, line: ScriptLine) -> None:
        match [arg.upper() for arg in line.args[:2]]:
            case [b"ACL", b"SETUSER" | b"DELUSER"]:
                self._user_lines.append(line.number)
            case [b"ACL", b"SAVE" | b"LOAD"]:
                self._user_lines.clear()
            case [b"CONFIG", b"SET"]:
                self._setting_lines.append(line)
            # This tool regenerates the configuration files of managed servers at every start.
            case [b"CONFIG", b"REWRITE"] if self.cluster.runtime is None:
                self._setting_lines.clear()
            case [b"SCRIPT", b"LOAD"]:
                self._script_lines.append(line.number)
            case [b"SCRIPT", b"FLUSH"]:
                self._script_lines.clear()
            case _:
                pass

    def warnings(self, file: str) -> Iterator[str]:
        """Yield warnings about nodes that missed lines, and about changes that do not survive a restart."""
        for name, reason in self.missed.items():
            yield f"{name} missed the ACL, CONFIG and SCRIPT lines in `{file}` starting at {reason}"
        auth_lines = [line.number for line in self._setting_lines if b"requirepass" in map(bytes.lower, line.args)]
        if auth_lines and self.cluster.runtime is not None:
            yield (
                f"{format_lines(auth_lines)} of `{file}` locks this tool and the replicas out until a restart; to "
                f"change the password permanently: `valkey-bootstrap set {self.cluster.name} --password-file FILE`"
            )
        if self._user_lines:
            yield f"a restart undoes the ACL {format_lines(self._user_lines)} of `{file}`; {self._users_hint()}"
        if self._setting_lines:
            numbers = format_lines([line.number for line in self._setting_lines])
            yield f"a restart undoes the CONFIG {numbers} of `{file}`, and new nodes miss it{self._settings_hint()}"
        if self._script_lines:
            yield (
                f"a restart undoes the SCRIPT {format_lines(self._script_lines)} of `{file}`, and new nodes miss it; "
                "use `FUNCTION LOAD` for code that persists"
            )

    def _users_hint(self) -> str:
        if self.cluster.runtime is None:
            return f"to keep the users: {self.cluster.call('ACL', 'SAVE')}"
        if is_kept(self.cluster.name):  # after `set`, the next test run would replace it
            return "to keep the users, create the cluster with --acl-file FILE"
        return f"to keep the users: `valkey-bootstrap set {self.cluster.name} --keep-users`"

    def _settings_hint(self) -> str:
        if self.cluster.runtime is None:
            return f"; to keep the settings: {self.cluster.call('CONFIG', 'REWRITE')}"
        args = [arg.decode(errors="replace") for line in self._setting_lines for arg in line.args[2:]]
        values = dict(zip(map(str.lower, args[::2]), args[1::2], strict=True))
        settings = {
            key: value for key, value in values.items() if not (key in RESERVED_SETTINGS or is_secret_name(key))
        }
        if not settings:
            return ""
        if is_kept(self.cluster.name):
            return "; to keep the settings, create the cluster with --set KEY=VALUE"
        return f"; to keep the settings: `{format_set_command(self.cluster.name, settings)}`"
