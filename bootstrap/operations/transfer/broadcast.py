"""Broadcasts the script lines that are not replicated to all nodes: users, settings and Lua scripts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from valkey_bootstrap.data.script import ScriptLine
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.operations.transfer.script_groups import lines_text
from valkey_bootstrap.planning.reserved_settings import RESERVED_SETTINGS
from valkey_bootstrap.planning.settings import set_command
from valkey_bootstrap.reconcile.clients import error_text
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.redaction import is_secret_name

_OF_A_NODE = (b"ACL", b"CONFIG", b"SCRIPT")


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

    async def follow(self, line: ScriptLine) -> None:
        """Broadcast a line that the primaries have run, if it is node-local. A node that misses one gets no more."""
        if line.words[0].upper() not in _OF_A_NODE:
            return
        self._note(line)
        # A failover changes which nodes have no slots.
        left_out = {*self.primaries.clients.names, *self.missed}
        names = [name for name in self.primaries.all_clients.names if name not in left_out]
        replies, errors = await self.primaries.try_to_send(dict.fromkeys(names, (line.words,)))
        reasons = {name: error_text(name, error) for name, error in errors.items()}
        reasons |= {name: reply.text for name, (reply,) in replies.items() if isinstance(reply, ServerError)}
        self.missed |= {name: f"line {line.number}: {reason}" for name, reason in reasons.items()}

    def _note(self, line: ScriptLine) -> None:
        match [word.upper() for word in line.words[:2]]:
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
            yield f"{name} lacks the ACL, CONFIG and SCRIPT lines of `{file}` from {reason}"
        login_lines = [line.number for line in self._setting_lines if b"requirepass" in map(bytes.lower, line.words)]
        if login_lines and self.cluster.runtime is not None:
            yield (
                f"{lines_text(login_lines)} of `{file}` locks this tool and the replicas out until a restart; to "
                f"change the password for good: `valkey-bootstrap set {self.cluster.name} --password-file FILE`"
            )
        if self._user_lines:
            yield f"a restart undoes the ACL {lines_text(self._user_lines)} of `{file}`; {self._keep_users()}"
        if self._setting_lines:
            numbers = lines_text([line.number for line in self._setting_lines])
            yield f"a restart undoes the CONFIG {numbers} of `{file}`, and new nodes lack that{self._keep_settings()}"
        if self._script_lines:
            yield (
                f"a restart undoes the SCRIPT {lines_text(self._script_lines)} of `{file}`, and new nodes lack that; "
                "servers keep what `FUNCTION LOAD` gives them"
            )

    def _keep_users(self) -> str:
        if self.cluster.runtime is None:
            return f"to keep the users: {self.cluster.call('ACL', 'SAVE')}"
        return f"to keep the users: `valkey-bootstrap set {self.cluster.name} --keep-users`"

    def _keep_settings(self) -> str:
        if self.cluster.runtime is None:
            return f"; to keep the settings: {self.cluster.call('CONFIG', 'REWRITE')}"
        words = [word.decode(errors="replace") for line in self._setting_lines for word in line.words[2:]]
        given = dict(zip(map(str.lower, words[::2]), words[1::2], strict=True))
        settings = {key: value for key, value in given.items() if not (key in RESERVED_SETTINGS or is_secret_name(key))}
        if not settings:
            return ""
        return f"; to keep the settings: `{set_command(self.cluster.name, settings)}`"
