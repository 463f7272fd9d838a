"""Removes the members that a version's API reference declares internal from its surface, before that is stored.

Today's surface keeps them, since older releases did not declare any.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Mapping
from pathlib import Path

from .words import Surface

OTHER_SUBJECTS = {"ClientAccess": "Contact", "CreateResult": "created"}
"""Class -> another name under which a surface describes it."""


def internal_members(checkout: Path) -> dict[str, str]:
    """Return class -> its internal members, separated by spaces."""
    generator = checkout / "scripts" / "_reference" / "api.py"
    if not generator.exists():
        return {}  # before 41b2b2b
    for statement in ast.parse(generator.read_text()).body:
        match statement:
            case ast.Assign([ast.Name("INTERNAL_MEMBERS")], value):
                return ast.literal_eval(value)
    raise LookupError(f"{generator} has no INTERNAL_MEMBERS")


def without_members(surface: Surface, members: Mapping[str, str]) -> Surface:
    """Return the surface without these members. Demands stay, since they would otherwise count as new ones."""
    for cls, names in members.items():
        owner = f"({cls}|{OTHER_SUBJECTS.get(cls, cls)})"
        member = f"({'|'.join(names.split())})"
        surface = {
            subject: words for subject, words in surface.items() if not re.match(rf"{owner}\.{member}\b", subject)
        }
        for subject, words in surface.items():
            if re.fullmatch(rf"{owner}(\(\))?", subject):
                surface[subject] = {word for word in words if not re.match(rf"(\.|\d+:)?{member}\b", word)}
    return surface
