"""Validates the function libraries of the sources on a server, without loading them."""

from __future__ import annotations

import re
from collections.abc import Iterator

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.operations.transfer.source_summary import SourceData

TRIAL_MARKER = "valkey_bootstrap_trial"
"""The undefined function that a library calls at its end, so that it is only validated."""
_CODE_ERROR = re.compile("Error (compiling function|registering functions)")
"""Other errors, such as those of a full or read-only server, say nothing about the library."""


async def check_functions(data: SourceData, primaries: Primaries) -> None:
    """Raise `NodeFailed` for a Lua library that the servers would reject."""
    libraries = await in_thread(dict, _find_libraries(data))
    if not libraries:
        return
    trials = [("FUNCTION", "LOAD", "REPLACE", _failing_at_end(code)) for code in libraries]
    for origin, reply in zip(libraries.values(), await primaries.send_to_one(trials), strict=True):
        if _CODE_ERROR.search(str(reply)) and TRIAL_MARKER not in str(reply):
            raise NodeFailed(
                f"{origin} has a function library that the servers reject: {reply}; nothing was loaded",
                code="refused",
                hint="correct the library; to load only the other data, use `valkey-bootstrap load --keep-going`",
            )


def _find_libraries(data: SourceData) -> Iterator[tuple[bytes, str]]:
    """Yield the code of each Lua library, with the file or the line that has it."""
    for snapshot in data.snapshots:
        yield from ((code, f"`{snapshot.name}`") for code in snapshot.functions if _is_lua(code))
    for file in data.scripts:
        if b"FUNCTION" not in file.summary.commands:
            continue
        for line in file.script.lines():
            if [arg.upper() for arg in line.args[:2]] == [b"FUNCTION", b"LOAD"] and _is_lua(line.args[-1]):
                yield line.args[-1], f"line {line.number} of `{file.name}`"


def _is_lua(code: bytes) -> bool:
    return code.lower().startswith(b"#!lua ") and b"\n" in code


def _failing_at_end(code: bytes) -> bytes:
    """Return a library that runs all of `code` and then fails, so that the server discards what it has registered."""
    shebang, _, body = code.partition(b"\n")
    return b"%b\n(function(...) %b\nend)(); %b()" % (shebang, body, TRIAL_MARKER.encode())
