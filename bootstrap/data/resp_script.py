"""Reads a command file in the wire protocol (RESP), as accepted by `valkey-cli --pipe`."""

from __future__ import annotations

import re
from collections.abc import Iterator

from valkey_bootstrap.data.script import Script, ScriptLine

_ARRAY_HEADER = re.compile(rb"\*(\d{1,9})\r?\n")
_BULK_HEADER = re.compile(rb"\$(\d{1,12})\r?\n")
_LINE_END = re.compile(rb"\r?\n|\Z")


class RespScript(Script):
    """A command file in which each command is a RESP array of bulk strings.

    Like a server, the reader also accepts inline commands between them. Line numbers refer to physical lines, so that
    `tail` can cut the file there.
    """

    pipelined = True

    def lines(self) -> Iterator[ScriptLine]:
        content = self.content
        pos = self._start
        number = 1
        while pos < len(content):
            self.release_pages(pos)
            header = _ARRAY_HEADER.match(content, pos)
            if header is None:
                text, pos = self._read_lines(pos)
                line = self._parse_inline(number, text.strip())
            else:
                line, pos = self._read_command(header.end(), int(header[1]), number)
            if line.args:
                yield line
            number = line.last + 1

    def _read_command(self, pos: int, arg_count: int, number: int) -> tuple[ScriptLine, int]:
        """Return the command whose first argument starts at `pos`, and the position after it."""
        content = self.content
        args = []
        last = number
        for _ in range(arg_count):
            header = _BULK_HEADER.match(content, pos)
            end = header.end() + int(header[1]) if header else len(content) + 1
            if header is None and pos < len(content):
                raise self.source_error(f"has no `$LENGTH` on line {last + 1}, where RESP requires one")
            if header is None or end > len(content):
                raise self.source_error(f"is truncated: it ends inside the command on line {number}", "regenerate it")
            line_end = _LINE_END.match(content, end)
            if line_end is None:
                hint = "count lengths in bytes, not characters, and do not convert line endings"
                raise self.source_error(f"has a length on line {last + 1} that does not match its argument", hint)
            arg = content[header.end() : end]
            args.append(arg)
            last += 2 + arg.count(b"\n")
            pos = line_end.end()
        return ScriptLine(number, args, last), pos
