"""Stores the surface of the installed version, one file for each part: python -m surface CHECKOUT FOLDER."""

import sys
from pathlib import Path

from . import PARTS
from .words import collect, render

checkout, folder = map(Path, sys.argv[1:])
folder.mkdir(exist_ok=True)
for part, describe in PARTS.items():
    (folder / f"{part}.txt").write_text(render(collect(describe(checkout))))
