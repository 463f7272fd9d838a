"""Reads the stored surfaces of the releases, and the accepted differences from them."""

from __future__ import annotations

import tomllib
from fnmatch import fnmatchcase
from pathlib import Path

from .words import Surface, parse

OFFERED = Path(__file__).parents[1] / "offered"
RELEASES = sorted(path.name for path in OFFERED.iterdir())
ACCEPTED = tomllib.loads(OFFERED.with_name("accepted.toml").read_text())


def offered(release: str, part: str) -> Surface:
    """Return a part of a release's surface. It is empty if the release added nothing to that part."""
    file = OFFERED / release / f"{part}.txt"
    return parse(file.read_text()) if file.exists() else {}


def accepted(release: str, part: str, subject: str) -> set[str]:
    entries = ACCEPTED.get(release, {}).get(part, {})
    return {word for pattern, words in entries.items() if fnmatchcase(subject, pattern) for word in words.split()}


def enforced(release: str, part: str) -> Surface:
    """Return the subjects of `offered` that have no accepted difference."""
    return {subject: words for subject, words in offered(release, part).items() if not accepted(release, part, subject)}
