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
def _ast_nodes() -> list[tuple[str, ast.AST]]:
    """Return every AST node of the package, each with the name of its top-level subpackage or module."""
    package = PROJECT / "bootstrap"
    files = {path: path.relative_to(package).parts[0] for path in package.rglob("*.py")}
    return [(subpackage, node) for path, subpackage in files.items() for node in ast.walk(ast.parse(path.read_text()))]


def _string_literals(node: ast.AST) -> list[str]:
    match node:
        case ast.Constant(str(text)):
            return [text]
        case ast.IfExp(_, one, other):
            return _string_literals(one) + _string_literals(other)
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
    classes = {item.__name__: item.exit_code for item in _with_subclasses(BootstrapError)}
    by_code = defaultdict[str, set[int]](set)
    for item in _with_subclasses(BootstrapError):
        by_code[item.default_code].add(item.exit_code)
    for _, node in _ast_nodes():
        if isinstance(node, ast.Call):
            called = ast.unparse(node.func)
            for code in (text for item in node.keywords if item.arg == "code" for text in _string_literals(item.value)):
                by_code[code] |= {classes[called]} if called in classes else set()
    for exit_code, codes in KNOWN["exit_codes"].items():
        for code in codes:
            by_code[code].add(int(exit_code))
    return dict(by_code)


def causes() -> list[str]:
    """Return the causes in the table of docs/reference/doctor.md."""
    table = (PROJECT / "docs/reference/doctor.md").read_text().partition("## Causes")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (.+?) \|", table, re.MULTILINE)
    return [cause for cell in cells for cause in re.findall(r"`(.+?)`", cell)]


def _candidate_names(node: ast.AST) -> Iterator[str]:
    """Yield the strings in an AST node that may be a code or a cause."""
    match node:
        case ast.Constant(str(text)) if "-" in text:
            yield text
        case ast.Call(ast.Name("Finding"), [_, cause, *_]):
            yield from _string_literals(cause)
        case ast.Tuple(items):
            for word, following in pairwise(items):
                if isinstance(following, ast.JoinedStr) or " " in "".join(_string_literals(following)):
                    yield from _string_literals(word)
        case _:
            pass


def problems() -> list[str]:
    """Return a message for each code or cause that is undocumented, or documented but no longer in the source."""
    toml, explained_causes = "scripts/_reference/codes.toml", causes()
    explained = {*MEANINGS, *explained_causes}
    messages = [f"explain the error code {code} in {toml}" for code in exit_codes() if code not in MEANINGS]
    messages += [f"add {code} to `exit_codes` in {toml}" for code in MEANINGS if not exit_codes().get(code)]
    names = {
        (subpackage, name)
        for subpackage, node in _ast_nodes()
        if subpackage in WITH_TABLES
        for name in _candidate_names(node)
    }
    for subpackage, name in names:
        documented = explained_causes if subpackage == "doctor" else explained
        other = not WORD.fullmatch(name) or any(fnmatch(name, pattern) for pattern in KNOWN["other_words"])
        if not other and name not in documented and f"server-{name}" not in documented:
            location = (
                "docs/reference/doctor.md if it is a cause"
                if subpackage == "doctor"
                else f"{toml} if it is an error code"
            )
            messages.append(f"explain {name} in {location}; otherwise add it to `other_words` in {toml}")
    literals = {text for _, node in _ast_nodes() for text in _string_literals(node)}
    obsolete = [name for name in explained if not literals & {name, COMPOSED.sub("", name)}]
    return sorted(
        {
            *messages,
            *(f"remove {name} from {toml} or docs/reference/doctor.md: the source lacks it" for name in obsolete),
        }
    )
