"""Finds the texts in the library's source that name a flag."""

import ast
import re

from tests.support.paths import PROJECT
from valkey_bootstrap.planning.spec_fields import PASSWORD_VARIABLE

NOT_FOR_PYTHON = ("cli", "exports", "python_hints.py", "pytest_plugin/options.py", "pytest_plugin/reports.py")


def texts_with_flags():
    """Return the sentences with a flag outside a whole command. `X` stands for an interpolated value."""
    package = PROJECT / "bootstrap"
    excluded = [package / name for name in NOT_FOR_PYTHON]
    files = [file for file in package.rglob("*.py") if not any(map(file.is_relative_to, excluded))]
    texts = {text for file in files for text in _strings(ast.parse(file.read_text()))}
    return sorted(filter(_is_sentence_with_flag, texts))


def _is_sentence_with_flag(text):
    if " " not in text or text.startswith(
        ("valkey-bootstrap ", "docker ", "scale ", "upgrade ", " --", "remove-node ")
    ):
        return False
    if re.fullmatch(r"(set|start) --[a-z-]+|X --.*", text):
        return False  # part of a command
    outside_commands = re.sub(r"`[^`]*`", lambda quoted: quoted[0] if quoted[0].startswith("`--") else "", text)
    return re.search(r"(?<![\w-])--[a-z]", outside_commands)


def _strings(node):
    match node:
        case ast.Expr(value=ast.Constant()):
            pass  # a docstring
        case ast.Constant(value=str(text)):
            yield text
        case ast.JoinedStr(values=parts):
            yield "".join(map(_render_part, parts))
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _strings(child)


def _render_part(part):
    if isinstance(part, ast.Constant):
        return part.value
    return PASSWORD_VARIABLE if ast.unparse(part.value) == "PASSWORD_VARIABLE" else "X"
