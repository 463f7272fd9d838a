"""The GitHub Action: its inputs with their defaults, and its outputs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import yaml

from .words import DEMAND, Item, literal


def describe(checkout: Path) -> Iterator[Item]:
    file = checkout / "action.yml"
    if not file.exists():
        return  # before a099fa3
    action = yaml.safe_load(file.read_text())
    for name, declaration in action["inputs"].items():
        yield "inputs", f"{name}={literal(declaration.get('default', ''))}"
        if declaration.get("required"):
            yield "inputs", DEMAND + name
    yield from (("outputs", name) for name in action["outputs"])
