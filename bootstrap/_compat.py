"""Keeps the modules, names, arguments and flags of earlier versions working. New code needs none of them.

Each section is labelled with the last release that had the legacy form. Legacy fields of values and records are defined
next to their replacements.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING

from valkey_bootstrap._compat_arguments import Arguments, accepts_legacy_kwargs

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType

# 6cdf782: the package was called `bootstrap`. That name still resolves to the same modules.

_MOVED_MODULES = {
    "bootstrap.operations.create": "valkey_bootstrap.operations.lifecycle.create",
    "bootstrap.operations.deployment": "valkey_bootstrap.reconcile.deployment",
}
"""Legacy module paths that were documented -> their current paths."""


class _AliasImporter:
    """Finds and loads each module ``bootstrap.NAME`` as ``valkey_bootstrap.NAME``."""

    def find_spec(self, fullname: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        # `python -m bootstrap` needs a file of its own.
        if (
            package != "bootstrap"
            or name in ("", "__main__")
            or importlib.util.find_spec(_resolve_module_name(fullname)) is None
        ):
            return None
        return importlib.util.spec_from_loader(fullname, self)  # type: ignore[arg-type]  # Loader is slow to import

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        module = importlib.import_module(_resolve_module_name(spec.name))
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        # The import system has just overwritten the module's `__spec__`; restore the original.
        alias_spec = module.__spec__
        module.__spec__ = alias_spec.loader_state if alias_spec is not None else None


def _resolve_module_name(old_module: str) -> str:
    return _MOVED_MODULES.get(old_module, f"valkey_{old_module}")


def install_module_aliases() -> None:
    """Make ``import bootstrap.errors`` resolve to ``valkey_bootstrap.errors``."""
    sys.meta_path.insert(0, _AliasImporter())


# 6cdf782: public names.


_RENAMED = {
    "Contact": "valkey_bootstrap.exports.client_access.ClientAccess",
    "Scaled": "valkey_bootstrap.operations.reshape.change.ShapeChange",
}
OLD_NAMES = tuple(_RENAMED)


def old_name(name: str) -> object:
    """Return the object that a legacy public name refers to. Raises `AttributeError` for any other name."""
    if name not in _RENAMED:
        raise AttributeError(f"module 'valkey_bootstrap' has no attribute {name!r}")
    module, _, new_name = _RENAMED[name].rpartition(".")
    return getattr(importlib.import_module(module), new_name)


# 6cdf782: API arguments.


def _convert_login_arguments(old: Arguments, _others: Arguments) -> Arguments:
    from valkey_bootstrap.reconcile.connections.credentials import Credentials

    if all(value is None for value in old.values()):
        return {}
    ca = old.get("ca")
    credentials = Credentials(
        password=old.get("password"), user=old.get("username"), tls=ca is not None, ca=str(ca or "")
    )
    return {"login": credentials}


accepts_legacy_login = accepts_legacy_kwargs("password", "username", "ca", convert=_convert_login_arguments)
accepts_legacy_of = accepts_legacy_kwargs("of", convert=lambda old, _others: {"sources": old["of"]})


# 6cdf782: command-line flags.

OLD_FLAGS = {"--address": "--cluster", "--publish": "--expose"}


def replace_old_flags(argv: Sequence[str]) -> list[str]:
    """Replace legacy flags with their current names."""
    pairs = (arg.partition("=") for arg in _merge_address_flags(argv))
    return [f"{OLD_FLAGS.get(flag, flag)}{equals}{value}" for flag, equals, value in pairs]


def _merge_address_flags(argv: Sequence[str]) -> Iterator[str]:
    """Merge all ``--address`` values into the last one. That flag was repeatable; ``--cluster`` takes a list."""
    addresses = []
    for previous, arg in pairwise(["", *argv]):
        if previous == "--address":
            addresses.append(arg)
            yield ",".join(addresses)
        elif arg.startswith("--address="):
            addresses.append(arg.removeprefix("--address="))
            yield f"--address={','.join(addresses)}"
        else:
            yield arg


# f1dcc97: `serve` accepted any cluster name except the subcommands of that version.

RESERVED_SERVE_NAMES = frozenset({
    "add-node", "announce", "call", "create", "delete", "doctor", "export", "failover", "form", "list", "logs", "ls",
    "rebalance", "remove-node", "reshard", "restart", "rm", "run", "scale", "serve", "start", "status", "stop", "wait",
})  # fmt: skip
"""The subcommands that `serve` rejects as its positional argument. Never add new subcommands here."""


# e9f1d8c: `call` forwarded all arguments after the command, except -c and its own long flags of that version.

REFUSED_AFTER_COMMAND = frozenset({
    "-c", "--cluster", "--color", "--name", "--node", "--output", "--password-file", "--primaries", "--progress",
    "--quiet", "--replicas", "--runtime", "--state-root", "--timeout", "--tls", "--tls-ca", "--tls-cert", "--tls-key",
    "--tls-key-password-file", "--user", "--verbose",
})  # fmt: skip
"""The arguments that `call` treats as misplaced flags. Never add new flags here."""
