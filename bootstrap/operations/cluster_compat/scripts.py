"""Remembers what the check needs to know about Lua scripts and functions, without keeping their source."""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from hashlib import sha1

MAX_SCRIPTS = 4096
"""An application that writes values into its scripts sends an unlimited number of them."""

_MAX_EXCERPT_CHARS = 56
_MAX_NAME_BYTES = 64

_TOKEN = re.compile(
    rb"""
    (?P<hidden>
        \A\#![^\n]*+                                        # the shebang line
      | (?:--)?\[(?P<level>=*+)\[.*?(?:\](?P=level)\]|\Z)   # a long string or comment
      | --[^\n]*+                                           # a comment
      | "(?:[^"\\]++|\\.)*+"? | '(?:[^'\\]++|\\.)*+'?       # a string
      | \d[\w.]*+                                           # a number
      | [^ -~]                                              # the end of a line, or not ASCII
    )
    | p?call\(\ *+["'][A-Za-z_.]++["']                      # the name of a command is no value,
    | (?:KEYS|ARGV)\[\d\d?\]                                # and neither is this index
    | \w++
    """,
    re.VERBOSE | re.DOTALL,
)
_DIGEST = re.compile(rb"[0-9A-Fa-f]{40}")
_NO_CLUSTER_SHEBANG = re.compile(rb"#![^\n]*[=,]no-cluster\b")
_NO_CLUSTER_FLAG = re.compile(rb"""\bflags\s*=\s*\{[^{}]*["']no-cluster["']""")
_FUNCTION_NAME = re.compile(rb"""\bfunction_name\s*=\s*["'](\w+)["']""")


@dataclass(slots=True)
class LuaScript:
    """A script or a function.

    Args:
        label: what to search for: an excerpt in backticks, or the function's name. It is the SHA-1 while the source is
            unknown, since clients send that only after `EVALSHA` has failed.
        command: the command that first called it. `EVAL` and `EVALSHA` of one script share their findings.
    """

    label: bytes
    is_no_cluster: bool = False
    command: bytes = b""


@dataclass(slots=True)
class KnownScripts:
    """The scripts by their SHA-1, and the functions by their lowercase names: servers ignore the case of both."""

    _scripts: dict[bytes, LuaScript] = field(default_factory=dict)
    _functions: dict[bytes, LuaScript] = field(default_factory=dict)

    def by_digest(self, digest: bytes) -> LuaScript:
        # Anything else could be a value that was passed in the wrong place.
        return _look_up(self._scripts, digest.lower()) if _DIGEST.fullmatch(digest) else LuaScript(b"")

    def by_source(self, source: bytes) -> LuaScript:
        digest = sha1(source, usedforsecurity=False).hexdigest().encode()
        script = _look_up(self._scripts, digest)
        if script.label == digest:
            script.label = b"`%b`" % find_excerpt(source)
            script.is_no_cluster = _NO_CLUSTER_SHEBANG.match(source) is not None
        return script

    def function(self, name: bytes) -> LuaScript:
        return _look_up(self._functions, name[:_MAX_NAME_BYTES])

    def add_library(self, source: bytes) -> None:
        """Note which functions have the flag ``no-cluster``. Only a registration with named arguments has flags."""
        for registration in source.split(b"register_function")[1:]:
            name = _FUNCTION_NAME.search(registration)
            if name:
                self.function(name[1]).is_no_cluster = _NO_CLUSTER_FLAG.search(registration) is not None

    def latest_label(self, label: bytes) -> bytes:
        """Replace a SHA-1 by the excerpt, if the source has arrived in the meantime."""
        return self._scripts[label].label if label in self._scripts else label


def _look_up(known: dict[bytes, LuaScript], name: bytes) -> LuaScript:
    script = known.get(name.lower()) or LuaScript(name)
    if len(known) < MAX_SCRIPTS:
        known[name.lower()] = script
    return script


def find_excerpt(source: bytes) -> bytes:
    """Return the start of the longest piece of a line without strings, numbers and comments, which may be values.

    The first line would be a poor choice: it is the same in many scripts.
    """
    code = _TOKEN.sub(lambda token: b"\n" if token["hidden"] else token[0], source)
    longest = max((piece.strip(b" ,") for piece in code.split(b"\n")), key=len)
    if len(longest) > _MAX_EXCERPT_CHARS:
        return longest[: _MAX_EXCERPT_CHARS + 1].rsplit(b" ", 1)[0]
    return longest
