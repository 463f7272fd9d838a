"""Keeps the forms that worked with earlier versions. New programs need none of them, and no other module explains them.

Each form is named after the last release that had it: 6cdf782 or f1dcc97.
"""

from __future__ import annotations

import dataclasses
import functools
import importlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from valkey_bootstrap.reconcile.nodes import Credentials

T = TypeVar("T")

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


# 6cdf782: arguments.


def _credentials(**fields: Any) -> Credentials:
    found: Credentials = importlib.import_module("valkey_bootstrap.reconcile.nodes").Credentials(**fields)
    return found


Arguments = Mapping[str, Any]


def _takes_old(*names: str, read: Callable[[Arguments, Arguments], Arguments]) -> Callable[[T], T]:
    """Accept old arguments of a function or a class, which then has their names in `_old_arguments`.

    `read` returns today's arguments for the old ones, which it gets together with the others.
    """

    def accept(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if old := {name: kwargs.pop(name) for name in names if name in kwargs}:
                kwargs.update(read(old, kwargs))
            return function(*args, **kwargs)

        async def call_and_await(*args: Any, **kwargs: Any) -> Any:
            return await call(*args, **kwargs)

        # A coroutine function has to stay one: `unittest.mock` decides by this whether its replacement can be awaited.
        return functools.wraps(function)(call_and_await if inspect.iscoroutinefunction(function) else call)

    def decorate(target: Any) -> Any:
        if isinstance(target, type):
            target.__init__ = accept(target.__init__)  # type: ignore[misc]
        else:
            target = accept(target)
        target._old_arguments = names  # noqa: SLF001 - read by the comparison with released versions
        return target

    return decorate


def _login(old: Arguments, _: Arguments) -> Arguments:
    ca = old.get("ca")
    if all(value is None for value in old.values()):
        return {}
    login = _credentials(password=old.get("password"), user=old.get("username"), tls=ca is not None, ca=str(ca or ""))
    return {"login": login}


def _login_fields(old: Arguments, others: Arguments) -> Arguments:
    ca_file = {"ca_file": old["ca_file"] or ""} if "ca_file" in old else {}
    known = dataclasses.replace(others.get("credentials") or _credentials(), **{**old, **ca_file})
    return {"credentials": known, **({"planned": True} if old.get("ca_file", "") is None else {})}


takes_old_login = _takes_old("password", "username", "ca", read=_login)
takes_of = _takes_old("of", read=lambda old, _: {"sources": old["of"]})
takes_mend = _takes_old("mend", read=lambda old, _: {"repair": old["mend"]})
takes_role = _takes_old("role", read=lambda _, __: {})
takes_login_fields = _takes_old("user", "password_file", "tls", "ca_file", read=_login_fields)


def old_settings(settings: Mapping[str, str], modules: Sequence[str]) -> tuple[dict[str, str], Sequence[str]]:
    """Return the settings of a specification without ``loadmodule``, and the modules with it."""
    others = {**settings}
    module = others.pop("loadmodule", None)
    return others, modules if module is None else (*modules, module)


# 6cdf782: fields, which are also keys of the JSON documents.

FLOOR = {"floor": None}
"""The earliest time at which a cluster could be ready. There is no such time any more."""


class TimelineFields:
    """Old fields of a `Timeline`."""

    floor = None
    last_start = None


class FindingFields:
    """Old fields of a `Finding`."""

    __slots__ = ()
    if TYPE_CHECKING:
        repair: str

    @property
    def mend(self) -> str:
        return self.repair


class LoginFields:
    """Old fields of a `Status`, a `ClientAccess` and a `Deployment`."""

    __slots__ = ()
    if TYPE_CHECKING:

        @property
        def credentials(self) -> Credentials: ...

    @property
    def user(self) -> str | None:
        return self.credentials.user

    @property
    def named_user(self) -> str:
        return self.user if self.user and self.user != "default" else ""

    @property
    def password_file(self) -> str:
        return self.credentials.password_file

    @property
    def tls(self) -> bool:
        return self.credentials.tls

    @property
    def ca_file(self) -> str:
        return self.credentials.ca_file


# 6cdf782: the function libraries of a server in memory were a list of their names.


class Libraries(dict[str, str]):
    """Function libraries: name -> source code."""

    def append(self, name: str) -> None:
        self[name] = ""


# 6cdf782: values.


def _operator(name: str) -> Callable[[frozenset[str], object], Any]:
    """Return an operator of `NodeNames`: that of their number beside a number, and otherwise that of a set."""

    def apply(names: frozenset[str], other: object) -> Any:
        if isinstance(other, int | float):
            number = float(len(names)) if isinstance(other, float) else len(names)
            return getattr(number, name)(other)
        if hasattr(frozenset, name):
            return getattr(frozenset, name)(names, other)
        if isinstance(other, NodeNames):
            return getattr(len(names), name)(len(other))
        return NotImplemented

    return apply


class NodeNames(frozenset[str]):
    """The names of nodes. They can be used like their number, which `Record.running` was."""

    __eq__, __ne__ = _operator("__eq__"), _operator("__ne__")
    __lt__, __le__ = _operator("__lt__"), _operator("__le__")
    __gt__, __ge__ = _operator("__gt__"), _operator("__ge__")
    __add__, __radd__ = _operator("__add__"), _operator("__radd__")
    __sub__, __rsub__ = _operator("__sub__"), _operator("__rsub__")
    __mul__, __rmul__ = _operator("__mul__"), _operator("__rmul__")
    __truediv__, __rtruediv__ = _operator("__truediv__"), _operator("__rtruediv__")
    __floordiv__, __mod__ = _operator("__floordiv__"), _operator("__mod__")
    __hash__ = frozenset.__hash__

    def __index__(self) -> int:
        return len(self)

    def __format__(self, specification: str) -> str:
        return format(len(self), specification)

    def __str__(self) -> str:
        return str(len(self))


STRATEGIES: Mapping[Any, Any] = {"same-port": "client-address"}
"""Old ways in which containers announce themselves -> what does the same now."""

# 6cdf782: records, which have the same format and other words in it.


def old_record(document: Mapping[str, Any]) -> dict[str, Any]:
    """Return the record of a cluster in today's words."""
    found, spec = {**document}, {**document["spec"]}
    settings, modules = old_settings(spec.get("settings", {}), tuple(spec.get("modules", ())))
    spec |= {"settings": settings, "modules": list(modules)}
    announced = document["announcement"]
    if announced and announced["strategy"] == "same-port":
        # Nodes go on announcing a name, since others of the cluster may still run and announce it.
        name = "" if announced["address"] else "localhost"
        found["announcement"] = {**announced, "strategy": "client-address", "name": name, "inside": name}
    return {**found, "spec": spec}


def old_owner_gone(owner: Mapping[str, Any]) -> bool:
    """Return whether the process that a cluster belongs to has ended. A process on another machine counts as alive."""
    # Imported by name, since what decides is pure and uses this module, too.
    psutil = importlib.import_module("psutil")
    if owner["machine"] != importlib.import_module("platform").node():
        return False
    try:
        return bool(abs(psutil.Process(owner["pid"]).create_time() - owner["started"]) > 1)
    except psutil.NoSuchProcess:
        return True


# f1dcc97: the byte order mark at the beginning of a password file was part of the password.


def password_as_stored(given: str | None, stored: Collection[str]) -> str | None:
    """Return the given password with a byte order mark in front, if a cluster has stored it only in that form."""
    marked = f"\N{BYTE ORDER MARK}{given}"
    return marked if given and given not in stored and marked in stored else given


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
