"""Reads a text file with one command on each line, quoted as for `valkey-cli`."""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import IO

from valkey_bootstrap.data.mapped_file import APPEND_ONLY_ADVICE, PIECE, MappedFile
from valkey_bootstrap.data.script_errors import doubts_about, misplaced_quote, wrong_command
from valkey_bootstrap.planning.quoting import split_words

ANY_TYPE = b""
"""The `safe_key_type` of a command that works on keys of any type."""

LINES_AT_ONCE = 2000

# For speed: `in` searches bytes much faster for an int than for a bytes object.
_DOUBLE_QUOTE = ord('"')
_SINGLE_QUOTE = ord("'")
_HASH = ord("#")
_SEMICOLON = ord(";")

_NAMED_LINES = 5
_EXAMPLE_BYTES = 200

_SECONDS = re.compile(rb"[1-9]\d{0,8}")
_SCORE = re.compile(rb"-?\d{1,18}(\.\d+)?")
_TYPE_ADDED_TO = {b"LPUSH": b"list", b"RPUSH": b"list", b"SADD": b"set"}


# One instance is created per line, and a frozen class or `NamedTuple` is slower to construct.
@dataclass(slots=True)
class ScriptLine:
    """A command, with the numbers of its first and its last line in the file."""

    number: int
    words: Sequence[bytes]
    last: int


@dataclass(slots=True)
class ScriptSummary:
    """A summary of a script's contents.

    Args:
        total: the number of commands.
        examples: the first line for each combination of command and argument count. Long arguments are truncated.
        largest_arg: the size of the longest argument, which is on line `largest_line`.
        largest_command: the size of the longest command.
    """

    total: int = 0
    examples: list[ScriptLine] = field(default_factory=list)
    largest_word: int = 0
    largest_line: int = 0
    largest_command: int = 0

    @property
    def commands(self) -> set[bytes]:
        return {line.words[0].upper() for line in self.examples}


class Script(MappedFile):
    """A command file. Blank lines and lines starting with `#` are skipped."""

    many_at_once = False
    """Whether files of this type are meant to be pipelined, so that commands do not wait for earlier replies."""

    def __init__(self, name: str, file: IO[bytes]) -> None:
        super().__init__(name, file)
        self._start = len(BOM_UTF8) if self.content[: len(BOM_UTF8)] == BOM_UTF8 else 0
        # Classic Mac applications end lines with a bare CR.
        self._line_end = b"\n" if self.content.find(b"\n") >= 0 else b"\r"
        self._doubtful: dict[str, list[int]] = {}

    def lines(self) -> Iterator[ScriptLine]:
        at = self._start
        number = 0
        while at < len(self.content):
            self.passed(at)
            text, at = self._text_at(at)
            number += 1
            line = self._plain_line(number, text)
            if line.words:
                yield line

    def _text_at(self, at: int) -> tuple[bytes, int]:
        """Return the line that starts at `pos`, and the position after it."""
        end = self.content.find(self._line_end, at)
        if end < 0:
            end = len(self.content)
        return self.content[at:end].strip(), end + 1

    def _plain_line(self, number: int, text: bytes) -> ScriptLine:
        if not text or text[0] == _HASH:
            return ScriptLine(number, (), number)
        if _HASH in text or _SEMICOLON in text or not text.isascii():
            self._note_doubts(number, text)
        if _DOUBLE_QUOTE in text or _SINGLE_QUOTE in text:
            return ScriptLine(number, self._split_quoted(number, text), number)
        return ScriptLine(number, text.split(), number)

    def _note_doubts(self, number: int, text: bytes) -> None:
        for doubt in doubts_about(text):
            numbers = self._doubtful.setdefault(doubt, [])
            if len(numbers) <= _NAMED_LINES and number not in numbers:
                numbers.append(number)

    def _split_quoted(self, number: int, text: bytes) -> list[bytes]:
        try:
            return split_words(text)
        except ValueError:
            raise self.unusable(*misplaced_quote(number, text)) from None

    def survey(self) -> ScriptSummary:
        """Check the syntax of all lines, and return a summary."""
        outline = ScriptSummary()
        seen = set()
        for line in self.lines():
            words = line.words
            outline.total += 1
            if (words[0], len(words)) not in seen:
                mistake = wrong_command(line.number, words[0], in_protocol=self.many_at_once)
                if mistake is not None:
                    raise self.unusable(*mistake)
                seen.add((words[0], len(words)))
                outline.examples.append(ScriptLine(line.number, [word[:_EXAMPLE_BYTES] for word in words], line.last))
            size = sum(map(len, words))
            if size > outline.largest_word:
                _note_size(outline, line, size)
        return outline

    def warnings(self) -> Iterator[str]:
        """Yield warnings about input seen by `scan` that will load, but probably not as intended."""
        for doubt, numbers in self._doubtful.items():
            where = ", ".join(map(str, numbers[:_NAMED_LINES]))
            if len(numbers) > _NAMED_LINES:
                where += " and more"
            yield f"`{self.name}`, {'line' if len(numbers) == 1 else 'lines'} {where}: taken as data: {doubt}"
        if re.search(r"\.\d+\.(base|incr)\.aof", self.name):
            yield f"`{self.name}` is only one of a server's append-only files; to get all, {APPEND_ONLY_ADVICE}"


def _note_size(outline: ScriptSummary, line: ScriptLine, size: int) -> None:
    outline.largest_command = max(outline.largest_command, size)
    longest = max(map(len, line.words))
    if longest > outline.largest_word:
        outline.largest_word = longest
        outline.largest_line = line.number


def next_lines(remaining: Iterator[ScriptLine]) -> list[ScriptLine]:
    """Read `BATCH_LINES` lines, or fewer if they are long."""
    lines = []
    size = 0
    for line in islice(remaining, LINES_AT_ONCE):
        lines.append(line)
        size += sum(map(len, line.words))
        if size > PIECE:
            break
    return lines


def sure_type(words: Sequence[bytes]) -> bytes | None:
    """Return the key type on which a command cannot fail, possibly `ANY_TYPE`. It cannot fail on a missing key either.

    Later commands need not wait for its reply. Only the usual commands for populating a server are recognised; for all
    others the result is None.
    """
    command = words[0].upper()
    values = words[2:]
    if not values:
        return None
    if command == b"SET" and (len(values) == 1 or _is_value_with_expiry(values)):
        return b"string"
    in_pairs = len(values) % 2 == 0
    if command == b"ZADD" and in_pairs and all(map(_SCORE.fullmatch, values[::2])):
        return b"zset"
    if command in (b"HSET", b"HMSET") and in_pairs:
        return b"hash"
    if command == b"EXPIRE" and len(values) == 1 and _SECONDS.fullmatch(values[0]):
        return ANY_TYPE
    return _TYPE_ADDED_TO.get(command)


def _is_value_with_expiry(values: Sequence[bytes]) -> bool:
    match values:
        case [_, unit, duration]:
            return unit.upper() in (b"EX", b"PX") and _SECONDS.fullmatch(duration) is not None
        case _:
            return False
