"""Reads a command file in the wire protocol (RESP), as accepted by `valkey-cli --pipe`."""

from __future__ import annotations

import re
from collections.abc import Iterator

from valkey_bootstrap.data.script import Script, ScriptLine

_COMMAND_HEAD = re.compile(rb"\*(\d{1,9})\r?\n")
_WORD_HEAD = re.compile(rb"\$(\d{1,12})\r?\n")
_LINE_END = re.compile(rb"\r?\n|\Z")


class RespScript(Script):
    """A command file in which each command is a RESP array of bulk strings.

    Like a server, the reader also accepts inline commands between them. Line numbers refer to physical lines, so that
    `tail` can cut the file there.
    """

    many_at_once = True

    def lines(self) -> Iterator[ScriptLine]:
        content = self.content
        at = self._start
        number = 1
        while at < len(content):
            self.passed(at)
            head = _COMMAND_HEAD.match(content, at)
            if head is None:
                text, at = self._text_at(at)
                line = self._plain_line(number, text)
            else:
                line, at = self._command_at(head.end(), int(head[1]), number)
            if line.words:
                yield line
            number = line.last + 1

    def _command_at(self, at: int, word_count: int, number: int) -> tuple[ScriptLine, int]:
        """Return the command whose first argument starts at `pos`, and the position after it."""
        content = self.content
        words = []
        last = number
        for _ in range(word_count):
            head = _WORD_HEAD.match(content, at)
            end = head.end() + int(head[1]) if head else len(content) + 1
            if head is None and at < len(content):
                raise self.unusable(f"has no `$LENGTH` in line {last + 1}, which the protocol needs there")
            if head is None or end > len(content):
                raise self.unusable(f"is cut off: it ends within the command of line {number}", "write it again")
            line_end = _LINE_END.match(content, end)
            if line_end is None:
                hint = "lengths count bytes, not characters; and no program may change the ends of the lines"
                raise self.unusable(f"has a length in line {last + 1} that is not that of its word", hint)
            word = content[head.end() : end]
            words.append(word)
            last += 2 + word.count(b"\n")
            at = line_end.end()
        return ScriptLine(number, words, last), at
