"""The words of a surface: how they are written, read and compared."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from importlib.util import find_spec
from pickle import PicklingError
from typing import Any

PACKAGE = "valkey_bootstrap" if find_spec("valkey_bootstrap") else "bootstrap"  # its name until 6cdf782

Item = tuple[str, str]
"""A subject, and a word that belongs to it. The word is "" to say only that the subject exists."""

Surface = dict[str, set[str]]

DEMAND = "!"
"""Begins a word that callers have to allow for, such as a required argument. Gaining one is a break, losing one not."""


def literal(value: object) -> str:
    """Return a value as one word. Numbers are the same whether they are written as 60 or as 60.0."""
    if isinstance(value, float):
        return f"{value:g}"
    return repr(value).replace(", ", ",").replace(" ", "%20")


def succeeds(ability: Callable[[Any], bool], value: object) -> bool:
    try:
        return ability(value)
    except (TypeError, AttributeError, NameError, PicklingError):
        return False


def collect(items: Iterable[Item]) -> Surface:
    found = defaultdict[str, set[str]](set)
    for subject, word in items:
        found[subject].update(word.split())
    return dict(found)


def render(surface: Surface) -> str:
    lines = (" ".join([f"{subject}:", *sorted(words)]) for subject, words in sorted(surface.items()))
    return "".join(f"{line}\n" for line in lines)


def parse(text: str) -> Surface:
    lines = (f"{line} ".partition(": ") for line in text.splitlines())
    return {subject: set(words.split()) for subject, _, words in lines}


def breaks(released: Surface, today: Surface) -> Surface:
    """Return for each subject the offers that are lost, and the demands that are new."""
    found = {}
    for subject, before in released.items():
        if subject not in today:
            found[subject] = {"(all)"}
            continue
        lost = before - today[subject] - _demands(before)
        demanded = _demands(today[subject]) - before
        if lost or demanded:
            found[subject] = lost | demanded
    return found


def additions(surface: Surface, earlier: Sequence[Surface]) -> Surface:
    """Return what `breaks` needs of a surface, if it also checks the earlier ones.

    A subject stays if it has a new offer, or has lost a demand. It keeps its demands, which would otherwise seem new.
    """
    added = {}
    for subject, words in surface.items():
        pinned = [each[subject] for each in earlier if subject in each]
        new_offers = words.difference(_demands(words), *pinned)
        are_demands_pinned = any(_demands(each) <= words for each in pinned)
        if new_offers or not are_demands_pinned:
            added[subject] = new_offers | _demands(words)
    return added


def _demands(words: set[str]) -> set[str]:
    return {word for word in words if word.startswith(DEMAND)}
