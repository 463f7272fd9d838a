"""Colours, symbols and column layout for an output stream."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import socket
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TextIO

import click

from valkey_bootstrap.redaction import redact, redact_result

_ANSI_STYLE = r"\x1b\[(?:[012]|3[1-6])m"
"""The ANSI codes for plain, bold and dim text, and for the colours that are legible on every background."""


_INDENTED_LABEL = r" +\S{1,24}  +"
"""Matches the first column of a row such as ``    repair   TEXT``. The text wraps within its own column."""

_UNBREAKABLE = r"(?:`[^`]*`|\(use (?=--)|--[a-z-]{1,40}+ [\dA-Z]+\b(?: (?=--))?|[^ ])+"
"""Matches a word, a command in backticks, or flags with their values, such as ``--nodes 6 --replicas 1``."""

_DEFAULT_SCREEN = os.terminal_size((80, 24))


class Prose(str):
    """A line of a result that is wrapped in a terminal, unlike tables, code and commands; see `lay_out`."""

    __slots__ = ()


class Style:
    """Writes to a stream, using the colours and symbols that it supports.

    `should_use_color` decides on colours. Non-ASCII symbols are used if the stream has a Unicode encoding.
    """

    def __init__(self, stream: TextIO, color_mode: str = "auto") -> None:
        self.stream = stream
        self.color = should_use_color(stream, color_mode)
        encoding = (getattr(stream, "encoding", None) or "ascii").lower().replace("-", "")
        if encoding.startswith("utf"):
            self.ok_mark, self.fail_mark, self.bullet, self.block = "✓", "✗", "•", "█"
        else:
            self.ok_mark, self.fail_mark, self.bullet, self.block = "ok", "x", "*", "#"

    def paint(self, text: str, **styles: object) -> str:
        return click.style(redact_result(text), **styles) if self.color else text  # type: ignore[arg-type]

    def write(self, text: str = "") -> None:
        self.stream.write(sanitize_for_terminal(text, color=self.color, sanitizer=redact) + "\n")
        self.stream.flush()

    def write_wrapped(self, text: str) -> None:
        # Redact first, since a line break could split a secret.
        self.write("\n".join(self.wrap(sanitize_for_terminal(text, color=self.color, sanitizer=redact))))

    def wrap(self, text: str) -> list[str]:
        """Word-wrap text to the terminal width. If the stream is not a terminal, return it unchanged.

        A command in backticks stays on one line, so that it can be copied.
        """
        if not self.stream.isatty():
            return [text]
        width = self.screen_size().columns
        return [wrapped for line in text.split("\n") for wrapped in _wrap_line(line, width)]

    def screen_size(self) -> os.terminal_size:
        """Return the size of the stream's terminal, or else a common one."""
        # `shutil` reads $COLUMNS and $LINES, and then asks only stdout, which may be a pipe.
        size = _DEFAULT_SCREEN
        with suppress(OSError):
            size = os.get_terminal_size(self.stream.fileno())
        return shutil.get_terminal_size((size.columns or _DEFAULT_SCREEN.columns, size.lines or _DEFAULT_SCREEN.lines))


def _wrap_line(line: str, width: int) -> Iterator[str]:
    """Wrap one line. Unlike `textwrap`, this does not count colour codes."""
    label = re.match(_INDENTED_LABEL, line)
    current = label[0] if label else ""
    margin = len(line) - len(line.lstrip(" "))
    indent = " " * (len(current) or margin + 2)
    for space, word in re.findall(f"(?<! )( *+)({_UNBREAKABLE})", line.removeprefix(current)):
        if space and current and len(click.unstyle(current + space + word)) > width:
            yield current
            current = indent + word
        else:
            current += space + word
    yield current


def sanitize_for_terminal(text: str, *, color: bool, sanitizer: Callable[[str], str] = redact_result) -> str:
    """Pass text through `sanitizer`. With `color`, the colour codes of `Style.paint` are preserved."""
    if not color:
        return sanitizer(text)
    pieces = re.split(f"({_ANSI_STYLE})", text)
    return "".join(piece if re.fullmatch(_ANSI_STYLE, piece) else sanitizer(piece) for piece in pieces)


def should_use_color(stream: TextIO, color_mode: str) -> bool:
    """Return whether to use colours on a stream; see no-color.org and force-color.org."""
    if color_mode != "auto":
        return color_mode == "always"
    if os.environ.get("NO_COLOR"):
        return False
    if os.environ.get("FORCE_COLOR"):
        return True
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def stdout(color_mode: str = "auto") -> Style:
    return Style(sys.stdout, color_mode)


def stderr(color_mode: str = "auto") -> Style:
    return Style(sys.stderr, color_mode)


def program_name(*, after_exit: bool = False) -> str:
    """Return the command that invokes this tool, for use in commands that users copy.

    Args:
        after_exit: whether this process will have exited by the time the command is used.
    """
    override = os.environ.get("VALKEY_BOOTSTRAP_PROGRAM")
    if override:
        return override
    container = _own_container_id()
    if container:
        if after_exit:
            return f"docker run --rm --volumes-from {container} --entrypoint valkey-bootstrap IMAGE"
        return f"docker exec {container} valkey-bootstrap"
    script = Path(sys.argv[0])
    if script.name == "__main__.py":
        return f"python -m {script.parent.name}"
    return "valkey-bootstrap"


def _own_container_id() -> str:
    """Return the id of the container in which this process is PID 1, or "" if there is none or the id is unknown."""
    if os.getpid() != 1:
        return ""
    # The host name is the container's id, unless the user chose another one.
    name = socket.gethostname()
    return name if re.fullmatch("[0-9a-f]{12}", name) else ""


def adapt_commands(hint: str, state_root: str | None = None, *, after_exit: bool = False) -> str:
    """Adapt the commands in a hint to how this tool was invoked, and add ``--state-root`` if it was passed.

    See `program_name` for `after_exit`.
    """

    def adapt_match(match: re.Match[str]) -> str:
        subcommand, rest = match.groups()
        # The flag goes right after the subcommand, since `run` and `call` end with forwarded arguments. `form` does not
        # have this flag.
        if state_root and subcommand != " form" and "--state-root" not in rest:
            rest = f" --state-root {shlex.quote(state_root)}{rest}"
        return f"`{program_name(after_exit=after_exit)}{subcommand}{rest}`"

    return re.sub(r"`valkey-bootstrap((?: [a-z][a-z-]*)?)( [^`]*|)`", adapt_match, hint)


def lay_out(lines: Iterable[str], style: Style, state_root: str | None) -> Iterator[str]:
    """Adapt the commands in each `Prose` line, and then wrap it. Other lines are left as they are."""
    for line in lines:
        if isinstance(line, Prose):
            yield from style.wrap(sanitize_for_terminal(adapt_commands(line, state_root), color=style.color))
        else:
            yield line


def format_table(rows: Sequence[Sequence[str]], *, indent: str = "", has_header: bool = True) -> list[str]:
    """Return rows with aligned columns, two spaces apart. Columns that are empty below their heading are omitted.

    Lines are never wrapped, since they may be copied from a terminal or piped to a program.
    """
    body = rows[1:] if has_header else rows
    kept = [column for column in range(len(rows[0])) if any(row[column] for row in body)]
    widths = {column: max(len(row[column]) for row in rows) for column in kept}
    lines = ("  ".join(row[column].ljust(widths[column]) for column in kept) for row in rows)
    return [(indent + line).rstrip() for line in lines]
