"""Keeps the modules, names, arguments and flags of earlier versions working. New programs need none of them.

Each form is named after the last release that had it. Old fields of values and records stand beside the new ones.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from valkey_bootstrap._compat_arguments import Arguments, takes_old

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType

# 6cdf782: the package was called `bootstrap`. That name still leads to the same modules.

_MOVED = {
    "bootstrap.operations.create": "valkey_bootstrap.operations.lifecycle.create",
    "bootstrap.operations.deployment": "valkey_bootstrap.reconcile.deployment",
}
"""Modules that the docs named -> where their contents are now."""


class _Alias:
    """Finds and loads each module ``bootstrap.NAME`` as ``valkey_bootstrap.NAME``."""

    def find_spec(self, fullname: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        # `python -m bootstrap` needs a file of its own.
        if (
            package != "bootstrap"
            or name in ("", "__main__")
            or importlib.util.find_spec(_new_module(fullname)) is None
        ):
            return None
        return importlib.util.spec_from_loader(fullname, self)  # type: ignore[arg-type]  # Loader is slow to import

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(_new_module(spec.name))
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        # The import system has just replaced the module's own specification.
        own = module.__spec__
        module.__spec__ = own.loader_state if own is not None else None


def _new_module(old: str) -> str:
    return _MOVED.get(old, f"valkey_{old}")


def share_modules() -> None:
    """Make ``import bootstrap.errors`` lead to ``valkey_bootstrap.errors``."""
    sys.meta_path.insert(0, _Alias())


# 6cdf782: public names.


_NAMES = {
    "Contact": "valkey_bootstrap.exports.client_access.ClientAccess",
    "Scaled": "valkey_bootstrap.operations.reshape.change.ShapeChange",
}
OLD_NAMES = tuple(_NAMES)


def old_name(name: str) -> object:
    """Return what a public name of an earlier version stands for now. Raises `AttributeError` for other names."""
    if name not in _NAMES:
        raise AttributeError(f"module 'valkey_bootstrap' has no attribute {name!r}")
    module, _, new = _NAMES[name].rpartition(".")
    return getattr(importlib.import_module(module), new)


# 6cdf782: arguments of the API.


def _as_login(old: Arguments, _others: Arguments) -> Arguments:
    from valkey_bootstrap.reconcile.nodes import Credentials

    if all(value is None for value in old.values()):
        return {}
    ca = old.get("ca")
    login = Credentials(password=old.get("password"), user=old.get("username"), tls=ca is not None, ca=str(ca or ""))
    return {"login": login}


takes_old_login = takes_old("password", "username", "ca", convert=_as_login)
takes_of = takes_old("of", convert=lambda old, _others: {"sources": old["of"]})


# 6cdf782: flags of the command line.

OLD_FLAGS = {"--address": "--cluster", "--publish": "--expose"}


def old_flags(argv: Sequence[str]) -> list[str]:
    """Replace flags that have another name now."""
    pairs = (word.partition("=") for word in _with_all_addresses(argv))
    return [f"{OLD_FLAGS.get(flag, flag)}{equals}{value}" for flag, equals, value in pairs]


def _with_all_addresses(argv: Sequence[str]) -> Iterator[str]:
    """Let the last ``--address`` name the earlier ones, too. It was repeatable, and ``--cluster`` takes a list."""
    addresses = []
    for before, word in pairwise(["", *argv]):
        if before == "--address":
            addresses.append(word)
            yield ",".join(addresses)
        elif word.startswith("--address="):
            addresses.append(word.removeprefix("--address="))
            yield f"--address={','.join(addresses)}"
        else:
            yield word


# f1dcc97: `serve` took any name for its cluster, except the commands of that version.

NO_NAMES = frozenset({
    "add-node", "announce", "call", "create", "delete", "doctor", "export", "failover", "form", "list", "logs", "ls",
    "rebalance", "remove-node", "reshard", "restart", "rm", "run", "scale", "serve", "start", "status", "stop", "wait",
})  # fmt: skip
"""The commands that `serve` refuses as its plain word. A new command is never added."""


# e9f1d8c: `call` sent all words after its command to the servers, except its own long flags of that version, and -c.

REFUSED_AFTER_COMMAND = frozenset({
    "-c", "--cluster", "--color", "--name", "--node", "--output", "--password-file", "--primaries", "--progress",
    "--quiet", "--replicas", "--runtime", "--state-root", "--timeout", "--tls", "--tls-ca", "--tls-cert", "--tls-key",
    "--tls-key-password-file", "--user", "--verbose",
})  # fmt: skip
"""The words that `call` takes for a misplaced flag. A new flag is never added."""
