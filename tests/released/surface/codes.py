"""The words that programs compare: error codes with their exit codes, the doctor's causes, events and variables.

They are read from the source, since no run meets all of them. Many codes and causes stand there in tables, so the
manual says which words are meant. A word that only the manual has does not count.
"""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from .words import DEMAND, PACKAGE, Item

EVENT = re.compile(r"[a-z]+\.([a-z]+ed|made|ran|ready)")
VARIABLE = re.compile(r"VALKEY_BOOTSTRAP_[A-Z_]*[A-Z]")
COMPOSED = re.compile(r"^server-|-taken$|-port-blocked$")
"""The source puts such words together, as in f"server-{cause}"."""

COMPARISONS = (ast.Compare, ast.MatchValue, ast.Set)
"""A word in one of these is looked for, and so is no proof that anything still reports it."""


def describe(checkout: Path) -> Iterator[Item]:
    package = Path(import_module(f"{PACKAGE}.errors").__file__).parent
    modules = [ast.parse(path.read_text()) for path in package.rglob("*.py")]
    nodes = [node for module in modules for node in ast.walk(module)]
    reported = {text for module in modules for text in _reported_texts(module)}

    def is_reported(word: str) -> bool:
        return word in reported or COMPOSED.sub("", word) in reported

    documented = {code: exits for code, exits in _documented_errors(checkout).items() if is_reported(code)}
    for errors in (documented, _raised_errors(nodes)):
        # Scripts have to allow for each exit code of an error, so another one is a break.
        yield from ((f"error {code}", f"{DEMAND}exit={number}") for code in errors for number in errors[code])
    yield from (("causes", cause) for cause in _documented_causes(checkout) if is_reported(cause))
    yield from (("variables", text) for text in reported if VARIABLE.fullmatch(text))
    yield from _events(nodes)


def _reported_texts(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.value
    elif not isinstance(node, COMPARISONS):
        for child in ast.iter_child_nodes(node):
            yield from _reported_texts(child)


def _raised_errors(nodes: list[ast.AST]) -> dict[str, set[int]]:
    """Return the codes that stand beside a class of errors, as in ``Conflict(..., code="busy")``, with exit codes."""
    errors = vars(import_module(f"{PACKAGE}.errors"))
    found = defaultdict[str, set[int]](set)
    for node in nodes:
        match node:
            case ast.Call(ast.Name(name), _, keywords) if hasattr(errors.get(name), "exit_code"):
                for keyword in keywords:
                    if keyword.arg == "code" and isinstance(keyword.value, ast.Constant):
                        found[keyword.value.value].add(errors[name].exit_code)
    return found


def _events(nodes: list[ast.AST]) -> Iterator[Item]:
    for node in nodes:
        match node:
            case ast.Call(_, [ast.Constant(str(event)), *_], keywords) if EVENT.fullmatch(event):
                # `cli_message` is an attribute of every event, not a field.
                yield f"event {event}", " ".join(each.arg for each in keywords if each.arg not in (None, "cli_message"))


def _documented_errors(checkout: Path) -> dict[str, set[int]]:
    rows = _table(checkout, "errors.md", "Error codes")
    return {code.strip("`"): set(map(int, exit_codes.split(","))) for code, exit_codes, *_ in rows}


def _documented_causes(checkout: Path) -> list[str]:
    rows = _table(checkout, "doctor.md", "Causes")
    return [cause for causes, *_ in rows for cause in re.findall(r"`(.+?)`", causes)]


def _table(checkout: Path, name: str, heading: str) -> list[list[str]]:
    """Return the cells of a table's rows that begin with code. The first versions do not have these pages."""
    page = next(checkout.glob(f"docs/**/{name}"), None)  # its directory differs between versions
    if page is None:
        return []
    section = page.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    return [line.strip("| ").split(" | ") for line in section.splitlines() if line.startswith("| `")]
