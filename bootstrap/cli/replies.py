"""Formats server replies as valkey-cli does: annotated for a terminal, and raw for a pipe."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from valkey_bootstrap.operations.connect.routing import match_command
from valkey_bootstrap.reconcile.connections.base import Reply, ServerError
from valkey_bootstrap.redaction import escape_control_chars

_TEXT_COMMANDS = {
    "INFO", "LOLWUT", "CLIENT INFO", "CLIENT LIST", "CLUSTER INFO", "CLUSTER NODES", "LATENCY DOCTOR", "LATENCY GRAPH",
    "MEMORY DOCTOR", "MEMORY MALLOC-STATS",
}  # fmt: skip
"""The commands that reply with several lines of text, which are printed without quotes."""

_ESCAPES = {byte: f"\\x{byte:02x}" for byte in range(256) if not ord(" ") <= byte <= ord("~")} | str.maketrans(
    {"\\": r"\\", '"': r"\"", "\n": r"\n", "\r": r"\r", "\t": r"\t", "\a": r"\a", "\b": r"\b"}
)


def format_reply(command: Sequence[bytes], reply: Reply, *, raw: bool) -> bytes:
    """Return the output for a reply of `receive_verbatim`. Unless it is `raw`, it has no control characters."""
    if isinstance(reply, bytes) and match_command(command, _TEXT_COMMANDS):
        if raw:
            return reply
        lines = reply.decode(errors="surrogateescape").splitlines()
    elif raw:
        return _raw(reply) + b"\n"
    else:
        lines = list(_annotated_lines(reply))
    return "".join(f"{escape_control_chars(line)}\n" for line in lines).encode()


def _raw(reply: Reply) -> bytes:
    if reply is None:
        return b""
    if isinstance(reply, bytes):
        return reply
    if isinstance(reply, list):
        return b"\n".join(map(_raw, reply))
    text = f"{reply}\n" if isinstance(reply, ServerError) else str(reply)
    return text.encode(errors="surrogateescape")


def _annotated_lines(reply: Reply) -> Iterator[str]:
    if reply is None:
        yield "(nil)"
    elif isinstance(reply, ServerError):
        yield f"(error) {reply}"
    elif isinstance(reply, int):
        yield f"(integer) {reply}"
    elif isinstance(reply, bytes):
        yield f'"{reply.decode("latin-1").translate(_ESCAPES)}"'
    elif isinstance(reply, str):
        yield reply
    else:
        yield from _array_lines(reply)


def _array_lines(elements: Sequence[Reply]) -> Iterator[str]:
    if not elements:
        yield "(empty array)"
    width = len(str(len(elements)))
    for number, element in enumerate(elements, 1):
        prefix = f"{number:>{width}}) "
        for line in _annotated_lines(element):
            yield prefix + line
            prefix = " " * len(prefix)
