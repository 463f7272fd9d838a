"""Stores what the installed version offers beyond the earlier releases: python -m surface CHECKOUT TAG."""

import sys
from pathlib import Path

from . import PARTS
from .internal import internal_members, without_members
from .pins import OFFERED, RELEASES, enforced
from .words import additions, collect, render

checkout, tag = Path(sys.argv[1]), sys.argv[2]
pins = {}
for part, describe in PARTS.items():
    surface = without_members(collect(describe(checkout)), internal_members(checkout))
    pins[part] = additions(surface, [enforced(release, part) for release in RELEASES if release != tag])

(OFFERED / tag).mkdir(exist_ok=True)
for part, surface in pins.items():
    if surface:
        (OFFERED / tag / f"{part}.txt").write_text(render(surface))
