"""Suggests the intended command for a mistyped command line. All functions are pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from difflib import get_close_matches
from itertools import pairwise, takewhile

import click

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.lookup.cluster_query import is_address, quoted

_LEAST_SIMILARITY = 0.8
"""How closely an argument must match a command. It may be a cluster name: "shop" is not a typo for `stop`."""


def explain(error: click.ClickException, typed: Sequence[str], verbs: Collection[str]) -> UsageError:
    """Convert a click parsing error into a `UsageError` with a hint."""
    late = late_verb(typed, verbs)
    if late:
        return late
    if isinstance(error, click.NoSuchOption):
        meant = _changing_command(typed, error.option_name)
        if meant:
            return UsageError(f"`{typed[0]}` has no flag {error.option_name}", hint=f"use {meant}")
    context = getattr(error, "ctx", None)
    hint = f"see `{context.command_path} --help`" if context is not None else ""
    return UsageError(error.format_message().rstrip("."), hint=hint)


def _changing_command(typed: Sequence[str], flag: str) -> str:
    """Return the command that makes a change wrongly requested from `start`, `restart` or `set`, or ""."""
    if typed[0] not in ("start", "restart", "set"):
        return ""
    if flag in ("--image", "--server"):
        return quoted("upgrade", *typed[1:])
    if flag in ("--set", "--password-file", "--acl-file", "--keep-users"):
        words = [word.removeprefix("--set=") for word in typed[1:] if word != "--set"]
        return quoted("set", *words)
    return ""


def late_verb(typed: Sequence[str], verbs: Collection[str]) -> UsageError | None:
    """Return the error for a subcommand that follows its flags, such as ``--replicas 1 create``."""
    verb = next((word for word in typed if word in verbs), "")
    if not verb or typed[0] == verb or not typed[0].startswith("-"):
        return None
    at = typed.index(verb)
    right = quoted(verb, *typed[:at], *typed[at + 1 :])
    return UsageError(f"`{verb}` comes before its flags", hint=f"use {right}")


def unknown_verb(typed: Sequence[str], verbs: Collection[str]) -> UsageError:
    """Return the error for a first argument that is not a command."""
    word, *rest = typed
    alike = get_close_matches(word, verbs, n=1, cutoff=_LEAST_SIMILARITY)
    if rest and rest[0] in verbs:
        hint = f"use {quoted(rest[0], '-c', word, *rest[1:])}"
    elif alike:
        hint = f"did you mean {quoted(alike[0], *rest)}?"
    else:
        hint = "see `valkey-bootstrap --help`"
    return UsageError(f"there is no command {word!r}", hint=hint)


def late_options(sent: Sequence[str], typed: Sequence[str], flags: Collection[str]) -> UsageError | None:
    """Return the error for options after the command that `call` sends, such as ``call PING --name shop``.

    Args:
        server_args: the trailing arguments, which would be sent to the nodes.
    """
    at = next((index for index, word in enumerate(sent) if word.partition("=")[0] in flags), None)
    if at is None or "--" in typed:
        return None
    right = quoted(*typed[: len(typed) - len(sent)], *sent[at:], *sent[:at])
    hint = f"use {right}, or put `--` before the command to send it as it is"
    return UsageError(f"{sent[at]} belongs before the command that is sent", hint=hint)


_COMMANDS_HERE: Mapping[str, tuple[str, ...]] = {
    # `valkey-cli --cluster` subcommand -> this tool's equivalent arguments, up to the address.
    "create": ("form",),
    "check": ("doctor",),
    "info": ("status",),
    "fix": ("doctor",),
    "reshard": ("reshard", "-c"),
    "rebalance": ("rebalance", "-c"),
    "add-node": ("add-node",),
    "del-node": ("remove-node", "-c"),
    "call": ("call", "-c"),
    "set-timeout": ("call", "-c"),
    "import": (),
    "restore": (),
    "backup": (),
}
_FLAGS_HERE: Mapping[str, str] = {
    # `valkey-cli` option -> this tool's flag. No other option that begins with --cluster- is needed.
    "--cluster-replicas": "--replicas",
    "--cluster-from": "--from",
    "--cluster-to": "--to",
    "--cluster-slots": "--count",
    "--cluster-weight": "--weight",
    "--cluster-threshold": "--threshold",
    "--cluster-simulate": "--dry-run",
    "--cluster-primaries-id": "--replica-of",
    "--cluster-master-id": "--replica-of",
    "--cluster-only-primaries": "--primaries",
    "--cluster-only-masters": "--primaries",
    "--cluster-only-replicas": "--replicas",
    "--cluster-only-slaves": "--replicas",
    "--cacert": "--tls-ca",
    "--cert": "--tls-cert",
    "--key": "--tls-key",
}
_PASSWORDS = {"-a", "--pass", "--cluster-from-pass"}


def from_valkey_cli(typed: Sequence[str], verbs: Collection[str]) -> UsageError | None:
    """Return the error for a command line in `valkey-cli --cluster` syntax. Its hint is this tool's equivalent.

    Args:
        commands: all commands of this tool. If the line may be meant for one of them, the result is None.
    """
    named = typed[:1] == ["--cluster"]
    line = typed[1:] if named else typed
    verb, *rest = line or [""]
    if verb not in _COMMANDS_HERE:
        return None
    only_there = verb not in verbs and not named
    if not (only_there or _has_words_of_valkey_cli(verb, rest, named=named)):
        return None
    # A password in the hint would stay on the screen.
    rest = [word for before, word in pairwise(["", *rest]) if not {before, word} & _PASSWORDS]
    if not _COMMANDS_HERE[verb]:
        return UsageError(f"there is no command {verb!r}", hint=f"here use {quoted(*_data_command(verb, rest))}")
    command = quoted(*_COMMANDS_HERE[verb], *_arguments_here(verb, rest))
    return UsageError("this is a command line for `valkey-cli --cluster`", hint=f"here use {command}")


def _arguments_here(verb: str, typed: Sequence[str]) -> list[str]:
    """Translate the arguments of a `valkey-cli --cluster` subcommand."""
    words = list(_flags_here(typed))
    if verb == "add-node":
        while len(words) < 2:
            words.append("HOST:PORT")
        new, known, *more = words
        as_replica = {"--cluster-replica", "--cluster-slave", "--replica-of"} & {*typed, *more}
        if as_replica:
            return ["-c", known, new, *more]
        return ["-c", known, new, "--primary", *more]
    address, rest = words[:1], words[1:]
    if verb == "set-timeout":
        return [*address, "CONFIG", "SET", "cluster-node-timeout", *rest]
    if verb == "call":
        flags = [word for word in rest if word in _FLAGS_HERE.values()]
        command = [word for word in rest if word not in flags]
        return [*address, *flags, *command]
    return words


def _has_words_of_valkey_cli(verb: str, words: Sequence[str], *, named: bool) -> bool:
    """Return whether the arguments use valkey-cli syntax. `has_prefix` is whether the line began with ``--cluster``."""
    own = list(takewhile(lambda word: word != "--", words))
    addresses = [word for word in own if is_address(word) and not word.startswith("-")]
    if named and addresses:
        return True
    # Further on, a flag value may look like an address: `create --image redis:8`.
    begins_with_address = bool(addresses) and addresses[0] == own[0]
    if verb == "create":
        return begins_with_address
    if verb == "call" and not (named or begins_with_address):
        return False  # the remaining arguments are for the servers
    return any(word.startswith("--cluster-") for word in own)


def _data_command(verb: str, words: Sequence[str]) -> list[str]:
    """Translate ``backup CLUSTER DIR`` and ``import CLUSTER --cluster-from SOURCE``, and their shorter forms."""
    plain = [word for word in words if not word.startswith("--cluster-")]
    cluster = []
    if len(plain) >= 2 and is_address(plain[0]):
        cluster = ["-c", plain[0]]
        plain = plain[1:]
    if verb == "backup":
        if plain and is_address(plain[0]):
            return ["save", *cluster, "-c", *plain, "FOLDER"]
        return ["save", *cluster, *(plain or ["FOLDER"])]
    command = ["load", *cluster, *(plain or ["SOURCE"])]
    if "--cluster-replace" in words:
        command.append("--replace")
    return command


def _flags_here(words: Sequence[str]) -> Iterator[str]:
    """Translate `valkey-cli --cluster` options, dropping unneeded ones along with their numeric values."""
    for before, word in pairwise(["", *words]):
        of_valkey_cli = "--cluster-" in before or "--cluster-" in word
        if word in _FLAGS_HERE:
            yield _FLAGS_HERE[word]
        elif "=" in word and before != "--cluster-weight":
            yield from ("--weight", word)
        elif is_address(word) or before in _FLAGS_HERE or not of_valkey_cli:
            yield word
