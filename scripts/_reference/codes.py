"""Finds the error codes and the doctor's causes in the source, and compares them with the documentation.

Most codes appear where they are raised, as ``code="..."``. Others, and many causes, are in tables. To find these in any
kind of table, every hyphenated word in the packages of `WITH_TABLES` is a candidate, and so is a single word followed
by a sentence in a tuple. `other_words` in codes.toml lists the false positives.
"""

from __future__ import annotations

import ast
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from fnmatch import fnmatch
from functools import cache
from importlib import import_module
from itertools import pairwise
from pathlib import Path
from pkgutil import walk_packages

import valkey_bootstrap
from valkey_bootstrap.errors import BootstrapError

PROJECT = Path(__file__).parents[2]
KNOWN = tomllib.loads(Path(__file__).with_name("codes.toml").read_text())
MEANINGS: dict[str, str] = KNOWN["meanings"]
WITH_TABLES = ("doctor", "operations", "reconcile")
WORD = re.compile(r"[a-z]+(-[a-z]+)*")
COMPOSED = re.compile(r"^server-|-taken$|-port-blocked$")
"""Matches names that the source builds dynamically, as in f"server-{cause}"."""


@cache
def _syntax() -> list[tuple[str, ast.AST]]:
    """Return every AST node of the package, each with the name of its top-level subpackage or module."""
    package = PROJECT / "bootstrap"
    files = {path: path.relative_to(package).parts[0] for path in package.rglob("*.py")}
    return [(folder, node) for path, folder in files.items() for node in ast.walk(ast.parse(path.read_text()))]


def _texts(node: ast.AST) -> list[str]:
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.IfExp(_, one, other):
            return _texts(one) + _texts(other)
        case _:
            return []


def _with_subclasses(error: type[BootstrapError]) -> Iterator[type[BootstrapError]]:
    yield error
    for subclass in error.__subclasses__():
        yield from _with_subclasses(subclass)


@cache
def exit_codes() -> dict[str, set[int]]:
    """Return every error code with its exit codes. These come from the classes that are raised, and from codes.toml."""
    for module in walk_packages(valkey_bootstrap.__path__, "valkey_bootstrap."):
        if not module.name.endswith("__main__"):
            import_module(module.name)  # it may define an exception class
    classes = {each.__name__: each.exit_code for each in _with_subclasses(BootstrapError)}
    found = defaultdict[str, set[int]](set)
    for each in _with_subclasses(BootstrapError):
        found[each.default_code].add(each.exit_code)
    for _, node in _syntax():
        if isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            for code in (text for each in node.keywords if each.arg == "code" for text in _texts(each.value)):
                found[code] |= {classes[called]} if called in classes else set()
    for exit_code, codes in KNOWN["exit_codes"].items():
        for code in codes:
            found[code].add(int(exit_code))
    return dict(found)


def causes() -> list[str]:
    """Return the causes in the table of docs/doctor.md."""
    table = (PROJECT / "docs" / "doctor.md").read_text().partition("## Causes")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (.+?) \|", table, re.MULTILINE)
    return [cause for cell in cells for cause in re.findall(r"`(.+?)`", cell)]


def _names(node: ast.AST) -> Iterator[str]:
    """Yield the strings in an AST node that may be a code or a cause."""
    match node:
        case ast.Constant(str(text)) if "-" in text:
            yield text
        case ast.Call(ast.Name("Finding"), [_, cause, *_]):
            yield from _texts(cause)
        case ast.Tuple(items):
            for word, following in pairwise(items):
                if isinstance(following, ast.JoinedStr) or " " in "".join(_texts(following)):
                    yield from _texts(word)
        case _:
            pass


def problems() -> list[str]:
    """Return a message for each code or cause that is undocumented, or documented but no longer in the source."""
    toml, explained_causes = "scripts/_reference/codes.toml", causes()
    explained = {*MEANINGS, *explained_causes}
    found = [f"explain the error code {code} in {toml}" for code in exit_codes() if code not in MEANINGS]
    found += [f"add {code} to `exit_codes` in {toml}" for code in MEANINGS if not exit_codes().get(code)]
    names = {(folder, name) for folder, node in _syntax() if folder in WITH_TABLES for name in _names(node)}
    for folder, name in names:
        fitting = explained_causes if folder == "doctor" else explained
        other = not WORD.fullmatch(name) or any(fnmatch(name, pattern) for pattern in KNOWN["other_words"])
        if not other and name not in fitting and f"server-{name}" not in fitting:
            place = "docs/doctor.md if it is a cause" if folder == "doctor" else f"{toml} if it is an error code"
            found.append(f"explain {name} in {place}; otherwise add it to `other_words` in {toml}")
    texts = {text for _, node in _syntax() for text in _texts(node)}
    gone = [name for name in explained if not texts & {name, COMPOSED.sub("", name)}]
    return sorted({*found, *(f"remove {name} from {toml} or docs/doctor.md: the source lacks it" for name in gone)})
