"""Stores the surface of the installed version, one file for each of its parts: python -m surface CHECKOUT FOLDER."""

import sys
from pathlib import Path

from . import PARTS
from .internal import internal_members, without_members
from .words import collect, render

checkout, folder = map(Path, sys.argv[1:])
folder.mkdir(exist_ok=True)
for part, describe in PARTS.items():
    surface = without_members(collect(describe(checkout)), internal_members(checkout))
    if surface:
        (folder / f"{part}.txt").write_text(render(surface))
