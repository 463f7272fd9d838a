"""Helpers for English text, shared by all modules that write messages."""

from __future__ import annotations

from collections.abc import Sequence

MEGABYTE = 1 << 20


def plural(count: int, singular: str, plural_form: str = "") -> str:
    """Return the count with its noun, such as ``2 primaries``. `plural_form` defaults to `singular` plus "s"."""
    if count == 1:
        return f"{count} {singular}"
    return f"{count} {plural_form or singular + 's'}"


def mid_sentence(sentence: str) -> str:
    """Prepare a sentence for embedding in another: drop the full stop, and lower-case the first letter.

    A first word that begins with two capitals is treated as an abbreviation, and left unchanged.
    """
    sentence = sentence.rstrip(".")
    if sentence[1:2].islower():
        return sentence[:1].lower() + sentence[1:]
    return sentence


def listing(items: Sequence[str], limit: int = 5, *, separator: str = ", ") -> str:
    """Format a list such as ``a, b, c and 4 more``, showing at most `limit` items."""
    shown = separator.join(items[:limit])
    if len(items) > limit:
        return f"{shown} and {len(items) - limit} more"
    return shown


def short_id(node_id: str) -> str:
    """Return a prefix of a node id that is long enough to distinguish nodes."""
    return node_id[:8]


def megabytes(size: int) -> str:
    """Format a size in megabytes as `maxmemory` counts them, such as ``2.5 MB``. Much smaller sizes use bytes."""
    if size < MEGABYTE // 10:
        return plural(size, "byte")
    return f"{size / MEGABYTE:.1f} MB"
