"""Determines from a server's log why it exited."""

from __future__ import annotations

import re
from typing import NamedTuple

from valkey_bootstrap.planning.server_config import ACL_FILE
from valkey_bootstrap.reconcile.rules.placeholder_primary import PLACEHOLDER_ADDRESS

UNREADABLE_DATA = "append-only"
"""The name shared by all causes that prevent a server from loading its own data files, including RDB snapshots."""


class ExitCause(NamedTuple):
    """The reason why a server exited."""

    name: str  # stable and machine-readable
    text: str


_LOG_CAUSES: tuple[tuple[str, str, str], ...] = (
    # The log message that precedes the exit, the stable name of the cause, and its description.
    ("Failed opening Unix socket", "socket", "it cannot create its Unix socket"),
    ("Address already in use", "port-taken", "its port is in use"),
    ("assign requested address", "no-address", "its bind address does not exist on this machine"),
    ("can't update cluster config file", "nodes-conf-unsaved", "it could not save its nodes.conf"),
    ("Failed finding TLS support", "no-tls", "it was built without TLS"),
    (">>> 'tls-port", "no-tls", "it was built without TLS"),
    ("No space left on device", "disk-full", "the disk is full"),
    ("Read-only file system", "read-only", "its directory is on a read-only file system"),
    ("open the append log file", UNREADABLE_DATA, "its AOF cannot be opened"),
    ("Permission denied", "permission", "it has no write permission for its directory"),
    ("Out Of Memory", "memory", "it ran out of memory"),
    ("Can't handle RDB format version", "foreign-files", "its data files are from a newer or different server"),
    ("Unknown command '", "foreign-files", "its data files contain commands from a newer server or a module"),
    ("Can't open the append-only", UNREADABLE_DATA, "its AOF cannot be opened"),
    ("reading the append only file", UNREADABLE_DATA, "its AOF is damaged"),
    ("FATAL AOF MANIFEST", UNREADABLE_DATA, "its AOF manifest is damaged"),
    ("Short read or OOM loading DB", UNREADABLE_DATA, "its data file is damaged"),
    ("Wrong signature trying to load DB", UNREADABLE_DATA, "its data file is damaged"),
    ("Internal error in RDB reading", UNREADABLE_DATA, "its data file is damaged"),
    ("Unrecoverable error: corrupted cluster config", "nodes-conf", "its nodes.conf is damaged"),
    ("Unable to obtain the AOF file", UNREADABLE_DATA, "one of its AOF files is missing"),
    ("FATAL CONFIG FILE ERROR", "bad-setting", "it rejected its configuration"),
)

_MODULE_ERROR = re.compile(
    r"(failed to load: (?P<reason>.*)\n.*)?Can't load module from (?P<path>\S+): server aborting"
)
"""Logged before a server exits because it cannot load a module. The module's own messages have a different format."""

_ACL_ERROR = re.compile(r"because of ACL errors: (?P<lines>.*?)\.? WARNING: ACL errors")
"""Logged before a server exits because of its ACL file. It contains no passwords (`ACLLoadFromFile`, acl.c)."""

_STARTING = " is starting oO0OoO0OoO0Oo"
"""Logged by every server at startup, once it has read its configuration."""


_LOADING = "Server initialized"
_LOADED = "Ready to accept connections"
"""Between these two lines, a server loads its data files."""

_ERROR_LINE = re.compile(r"\d # (?!WARNING)")
"""Matches the start of an error line, excluding the warnings about the machine that appear at every startup."""

_LINE_PREFIX = r"\d+:\w \d+ \w+ \d+ [\d:.]+ "
_ROUTINE_LINE = re.compile(
    rf"{_LINE_PREFIX}(?:[.-] |\* (?!<)|\* <lua>|# (?:WARNING|\w+ version=|Configuration loaded|{_LOADING}))"
    "|Reading the configuration file, at line"
)
"""Matches notices other than those of modules, the lines of every startup, and positions in the generated file."""

_SHUTDOWN_REQUEST = re.compile("shutdown", re.IGNORECASE)

_CRASH_REPORT = re.compile(r"^-{6} STACK TRACE -{6}$.*?(?=^\S+ .* is starting oO0|\Z)", re.MULTILINE | re.DOTALL)
"""Matches the stack trace and debug output, over a hundred lines, that follow the reason for a crash."""

_PLACEHOLDER_SYNC = re.compile(
    rf"^.* Connecting to \w+ {re.escape(PLACEHOLDER_ADDRESS)}$(?:\n.*(?:sync started|socket for SYNC).*)*", re.MULTILINE
)
"""Matches a new server's attempts to replicate the placeholder primary, which always fail."""

_SENTINEL_STARTUP_NOISE = re.compile(r"^.*<lua> Unable to determine .*$", re.MULTILINE)
"""Logged by every Valkey 9.1 Sentinel at startup. It contains "unknown command", but is harmless."""


def find_exit_cause(log: str) -> ExitCause:
    """Return why a server last exited. The name is ``died`` if the cause is unknown."""
    log = _last_run(log)
    module_error = _MODULE_ERROR.search(log)
    if module_error:
        path = module_error["path"]
        reason = module_error["reason"] or "see its log"
        return ExitCause("module", f"it cannot load the module {path}: {reason.removeprefix(f'{path}: ')}")
    acl_error = _ACL_ERROR.search(log)
    if acl_error:
        lines = re.sub(rf"(/[^:]*/)?{re.escape(ACL_FILE)}:", "line ", acl_error["lines"])
        return ExitCause("acl-file", f"it rejected its ACL file: {lines}")
    for marker, name, description in _LOG_CAUSES:
        if marker.lower() in log.lower():
            return ExitCause(name, description)
    if _exited_while_loading(log):
        return ExitCause(UNREADABLE_DATA, "it cannot load its data files")
    return ExitCause("died", "it stopped")


def exit_evidence(log: str) -> list[str]:
    """Return the lines of a server's last run that may explain its exit, without their timestamps."""
    lines = [line for line in _last_run(log).splitlines() if line.strip() and not _ROUTINE_LINE.match(line)]
    return [re.sub(rf"^{_LINE_PREFIX}[#*] ", "", line).rstrip() for line in lines]


def has_finished_starting(log: str) -> bool:
    return _LOADED in _last_run(log)


def _last_run(log: str) -> str:
    _, _, last_run = log.rpartition(_STARTING)
    return _SENTINEL_STARTUP_NOISE.sub("", _CRASH_REPORT.sub("", last_run))


def _exited_while_loading(log: str) -> bool:
    """Return whether a server exited on its own while loading its data, regardless of the error message."""
    _, began, rest = log.partition(_LOADING)
    if not began or _LOADED in rest or _SHUTDOWN_REQUEST.search(rest):
        return False
    return _ERROR_LINE.search(rest) is not None


def last_log_lines(log: str, count: int) -> list[str]:
    """Return the last non-empty lines of a log. After a crash, these are the lines that give its reason."""
    lines = _PLACEHOLDER_SYNC.sub("", _CRASH_REPORT.sub("", log)).splitlines()
    return [line.rstrip() for line in lines if line.strip()][-count:]
