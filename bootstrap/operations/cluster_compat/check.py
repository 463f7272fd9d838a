"""Judges the lines of `MONITOR` as a cluster would: each command, transaction and script must stay in one slot.

A script or transaction that leaves its slot passes on a real cluster if the other slot happens to be on the same node.
That depends on the layout, so it counts as an error here.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from valkey_bootstrap.operations.cluster_compat.command_rules import COMMAND_RULES, ClusterLimits
from valkey_bootstrap.operations.cluster_compat.missing_escapes import add_escapes
from valkey_bootstrap.operations.cluster_compat.monitor_lines import MODULE_CLIENT, SCRIPT_CLIENT, parse_line, unescape
from valkey_bootstrap.operations.cluster_compat.report import MAX_KEYS_PER_EXAMPLE, Kind, Report, Subject
from valkey_bootstrap.operations.cluster_compat.scripts import KnownScripts, LuaScript
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.connections import own_traffic
from valkey_bootstrap.reconcile.rules.command_info import CommandInfo

_KeysBySlot = dict[int, bytes]
"""One key for each slot."""

_FIRST_ARGUMENT = slice(1, 2, 1)
_HIDDEN_KEY = b"..."
_SCRIPT_COMMANDS = frozenset({b"EVAL", b"EVAL_RO", b"EVALSHA", b"EVALSHA_RO", b"FCALL", b"FCALL_RO"})
_TRANSACTION_COMMANDS = frozenset({b"DISCARD", b"EXEC", b"MULTI", b"QUIT", b"RESET", b"UNWATCH", b"WATCH"})
_SETUP_COMMANDS = frozenset({b"FUNCTION", b"HELLO", b"QUIT", b"SCRIPT"})


@dataclass(slots=True)
class _ScriptCall:
    """The script that is running. `stray_key` is its first key outside the slot of those that it has declared."""

    script: LuaScript
    declared: _KeysBySlot
    transaction: _Transaction | None
    stray_key: bytes | None = None

    def subject(self, kind: Kind) -> Subject:
        return Subject(kind, self.script.command, self.script.label)


@dataclass(slots=True)
class _Transaction:
    """The server shows `MULTI` at once, and the queued commands just before `EXEC`, but only if it runs them.

    Args:
        keys, commands: the first key of each slot, and the commands that used them.
        is_routed: whether a command has declared a key, by which a client would choose the node.
        undeclared: the first script that has used a key without declaring any.
    """

    keys: _KeysBySlot = field(default_factory=dict)
    commands: dict[bytes, None] = field(default_factory=dict)
    is_routed: bool = False
    undeclared: Subject | None = None

    def add(self, command: bytes, keys: _KeysBySlot) -> None:
        for slot, key in keys.items():
            if slot not in self.keys and len(self.keys) < MAX_KEYS_PER_EXAMPLE:
                self.keys[slot] = key
                self.commands[command] = None


class ClusterCheck:
    """Collects the findings of a stream of `MONITOR`. It performs no I/O.

    Args:
        commands: the server's reply to `COMMAND`.
        libraries: the source of the function libraries that the server already has.
        escapes_quotes: whether the server's lines are unambiguous; see `missing_escapes.py`.
    """

    def __init__(
        self,
        commands: Iterable[CommandInfo],
        limits: ClusterLimits,
        libraries: Iterable[bytes] = (),
        *,
        escapes_quotes: bool = True,
    ) -> None:
        self._escapes_quotes = escapes_quotes
        self._commands = {info.name: info for info in commands}
        self._limits = limits
        self._single_key_commands = {
            name
            for name, info in self._commands.items()
            if info.keys == _FIRST_ARGUMENT and not info.has_movable_keys and name not in COMMAND_RULES
        }
        self._scripts = KnownScripts()
        for source in libraries:
            self._scripts.add_library(source)
        self._report = Report()
        self._ignored_clients = {MODULE_CLIENT}
        self._watched: dict[bytes, _KeysBySlot] = {}
        self._transactions: dict[bytes, _Transaction] = {}
        self._call: _ScriptCall | None = None  # None if an ignored client has called the script

    def report(self) -> Report:
        report = replace(self._report, findings={})
        for subject, finding in self._report.findings.items():
            report.add_finding(subject._replace(script=self._scripts.latest_label(subject.script)), finding)
        return report

    def feed(self, line: bytes) -> None:
        """Judge the next line."""
        if not self._escapes_quotes:
            line = add_escapes(line)
        client, args = parse_line(line, self._single_key_commands)
        name = args[0]
        if name in _SETUP_COMMANDS:
            self._track_setup(client, args)

        # Case 1: this package or a module has sent the command.
        if client in self._ignored_clients:
            if name in _SCRIPT_COMMANDS:
                self._call = None

        # Case 2: a script has called it.
        elif client == SCRIPT_CLIENT:
            if self._call is not None:
                self._check_script_keys(self._call, self._check_command(args, self._call.script.label))

        # Case 3: it has one key, so it is only counted. This is the usual case; case 4 would take half as long again.
        elif name in self._single_key_commands and len(args) > 1 and client not in self._transactions:
            self._report.keyed_commands += 1
            self._report.slots.add(key_slot(unescape(args[1])))

        # Case 4: the application has sent any other command.
        else:
            self._check_slots(client, args, self._check_command(args, b""))

    def _check_command(self, args: Sequence[bytes], script: bytes) -> _KeysBySlot:
        """Count a command, apply its entry of `COMMAND_RULES`, and return its keys."""
        name = args[0]
        info = self._commands.get(name)
        if info is None:
            # The server shows only commands that it knows.
            self._report.gaps.add(f"`{name.decode()}` was not checked: it is renamed, or its module was loaded later")
            return {}
        keys: _KeysBySlot = {}
        for key in map(unescape, info.keys_of(args)):
            keys.setdefault(key_slot(key), key)
        if len(keys) > 1 and self._may_confuse_values_with_keys(info, args):
            keys.update(dict.fromkeys(list(keys)[1:], _HIDDEN_KEY))
        if keys:
            self._report.keyed_commands += 1
            self._report.slots.update(keys)
        if name in COMMAND_RULES:
            for kind, command, examples in COMMAND_RULES[name](args, self._limits):
                self._report.add(Subject(kind, command, script), examples)
        return keys

    def _may_confuse_values_with_keys(self, info: CommandInfo, args: Sequence[bytes]) -> bool:
        """In a command such as `MSET`, one argument too many or too few moves values to the positions of keys."""
        step = info.keys.step or 1
        return step > 1 and (not self._escapes_quotes or (len(args) - info.keys.start) % step != 0)

    def _check_slots(self, client: bytes, args: Sequence[bytes], keys: _KeysBySlot) -> None:
        """Check the keys of a client's command. In a transaction, they are checked together at its end."""
        name = args[0]
        transaction = self._transactions.get(client)
        if name in _SCRIPT_COMMANDS:
            self._call = self._begin_script(args, keys, transaction)
        elif name in _TRANSACTION_COMMANDS:
            self._track_transaction(client, name, keys)
        elif transaction is None and len(keys) > 1:
            self._report.add(Subject("cross-slot", name), keys.values())
        if transaction is not None and keys:
            transaction.add(name, keys)
            transaction.is_routed = True

    def _track_setup(self, client: bytes, args: Sequence[bytes]) -> None:
        """Note which connections are this package's, and the scripts that any connection loads, as for seed data."""
        command = b" ".join(args[:2]).upper()
        if tuple(args) == own_traffic.FIRST_COMMAND:
            self._ignored_clients.add(client)
        elif tuple(args) == own_traffic.LAST_COMMAND:
            self._ignored_clients.discard(client)
        elif command == b"SCRIPT LOAD":
            self._scripts.by_source(unescape(args[-1]))
        elif command == b"FUNCTION LOAD":
            self._scripts.add_library(unescape(args[-1]))

    def _begin_script(self, args: Sequence[bytes], keys: _KeysBySlot, transaction: _Transaction | None) -> _ScriptCall:
        name = args[0]
        if name.startswith(b"FCALL"):
            script = self._scripts.function(args[1])
        elif name.startswith(b"EVALSHA"):
            script = self._scripts.by_digest(args[1])
        else:
            script = self._scripts.by_source(unescape(args[1]))
        script.command = script.command or name
        call = _ScriptCall(script, keys, transaction)
        if script.is_no_cluster:
            self._report.add(call.subject("no-cluster"))
        if transaction is None and len(keys) > 1:
            self._report.add(call.subject("cross-slot"), keys.values())
        return call

    def _check_script_keys(self, call: _ScriptCall, keys: _KeysBySlot) -> None:
        # Each call has at most one finding about its keys.
        if call.stray_key is not None or len(call.declared) > 1:
            return
        if call.transaction is not None and not call.declared:
            # The other commands of the transaction may lead it to the right node.
            call.transaction.add(call.script.command, keys)
            if keys and call.transaction.undeclared is None:
                call.transaction.undeclared = call.subject("undeclared-key")
            return
        call.stray_key = next((key for slot, key in keys.items() if slot not in call.declared), None)
        if call.stray_key is not None:
            self._report.add(call.subject("undeclared-key"), [*call.declared.values(), call.stray_key])

    def _track_transaction(self, client: bytes, name: bytes, keys: _KeysBySlot) -> None:
        """Follow a client's state as the server does. Without `MULTI`, it rejects `EXEC` and `DISCARD`."""
        transaction = self._transactions.get(client)
        if name == b"MULTI":
            watched = self._watched.get(client, {})
            self._transactions[client] = _Transaction(is_routed=bool(watched))
            self._transactions[client].add(b"WATCH", watched)
        elif name in (b"QUIT", b"RESET"):
            self._forget(client)
        elif transaction is not None and name in (b"EXEC", b"DISCARD"):
            self._check_transaction(transaction)
            self._forget(client)
        elif transaction is None and name == b"UNWATCH":
            self._forget(client)
        elif transaction is None and name == b"WATCH":
            watched = self._watched.pop(client, {}) | keys
            if len(watched) > 1:
                self._report.add(Subject("transaction", name), watched.values())
            else:
                self._watched[client] = watched

    def _check_transaction(self, transaction: _Transaction) -> None:
        if len(transaction.keys) > 1:
            command = b"MULTI (%b)" % b", ".join(transaction.commands)
            self._report.add(Subject("transaction", command), transaction.keys.values())
        elif transaction.undeclared is not None and not transaction.is_routed:
            self._report.add(transaction.undeclared, transaction.keys.values())

    def _forget(self, client: bytes) -> None:
        self._watched.pop(client, None)
        self._transactions.pop(client, None)
