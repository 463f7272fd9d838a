"""The values that the API returns for a real cluster: their members, the types of these, and what Python can do."""

from __future__ import annotations

import copy
import dataclasses
import pickle
import tempfile
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from importlib import import_module
from pathlib import Path
from typing import Any

import redis

from .words import PACKAGE, Item, literal, succeeds

BASE_PORT = 19940
"""No other test uses the ports from here to 19949."""

SENTINEL_PORT = 19946

ABILITIES: Mapping[str, Callable[[Any], bool]] = {
    "hash": lambda value: hash(value) == hash(copy.deepcopy(value)),
    "equal": lambda value: value == copy.deepcopy(value),
    "order": lambda value: not value < copy.deepcopy(value),
    "pickle": lambda value: type(pickle.loads(pickle.dumps(value))) is type(value),
    "replace": lambda value: dataclasses.replace(value) == value,
    "asdict": lambda value: isinstance(dataclasses.asdict(value), dict),
}

KINDS = (bool, int, float, str, tuple, list, frozenset, Mapping)

OPAQUE = {
    "deployment", "discovery", "evidence", "kept", "needs", "program", "retained_choices", "sources", "state", "told",
    "views",
}  # fmt: skip
"""Members that belong to the inside of the package. That they exist is all that is compared."""

PRIVATE = {
    "all_reject_certificate", "attached", "build", "cause", "handed_out", "has_only", "infra", "is_same", "issues",
    "issues_of", "issues_to_show", "loading", "named", "optional_settings", "port_taken", "product", "shared_namespace",
    "silent", "snapshot_format", "state", "stopped", "unprotected",
}  # fmt: skip
"""Undocumented members of classes that are not exported. They are not compared at all."""


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as folder:
        for name, value in _examples(Path(folder)).items():
            yield from _describe(value, name)
        if hasattr(import_module(PACKAGE).ClusterSpec(), "mode"):  # since a099fa3
            yield from _describe_mode(Path(folder), "standalone")
            yield from _describe_mode(Path(folder), "sentinel", sentinel_port=SENTINEL_PORT)
    # These are defaults that no signature shows.
    node = import_module(PACKAGE).plan().nodes[0]
    yield "default server", f"image={node.container.image}"
    yield from (("default server", f"{name}={literal(value)}") for name, value in node.settings)


def _describe_mode(directory: Path, mode: str, **fields: Any) -> Iterator[Item]:
    """Describe what the handle tells clients in a mode, and the mode's default number of servers."""
    package = import_module(PACKAGE)
    subject = f"mode {mode}"
    yield subject, f"nodes={dataclasses.replace(package.ClusterSpec(), mode=mode).nodes}"
    where = {"runtime": "process", "state_root": str(directory / "state"), "base_port": BASE_PORT}
    with package.blocking.cluster(name="shop", mode=mode, replicas=1, login="secret", **where, **fields) as cluster:
        yield subject, f"mode={cluster.mode} primary_name={cluster.primary_name}"
        yield subject, f"names={','.join(node.name for node in cluster.nodes)}"
        yield subject, f"endpoints={','.join(map(str, cluster.endpoints()))}"
        yield subject, f"primary={cluster.status().primary.name}"
        for name, value in cluster.connection_kwargs().items():
            if isinstance(value, dict):
                yield subject, f"kwargs.{name}:dict"
            else:
                yield subject, f"kwargs.{name}={literal(value)}"
        with cluster.client() as client:
            yield subject, f"client.is_Redis={isinstance(client, redis.Redis)} client.ping={client.ping()}"


def _examples(folder: Path) -> dict[str, object]:
    """Return a value of each kind. The keys name those whose class is not public."""
    package = import_module(PACKAGE)
    where = {"runtime": "process", "state_root": str(folder / "state")}
    events = []
    with package.blocking.cluster(nodes=4, replicas=1, base_port=BASE_PORT, observer=events.append, **where) as cluster:
        found = {
            "spec": package.ClusterSpec(),
            "login": package.Login(),
            "certificates": package.Certificates("", "", ""),
            "plan": package.plan(),
            "site": package.Site.assumed(package.ClusterSpec()),
            "created": getattr(cluster, "created", None),  # since f1dcc97
            "event": events[0],
            "nodes": cluster.nodes,
            "records": package.blocking.clusters(**where),
            "status": cluster.status(),
            "diagnosis": cluster.doctor(),
            "answers": cluster.call("PING"),
            "change": cluster.scale(6, dry_run=True),
            "problems": package.ClusterSpec(nodes=0).problems(),
        }
        if hasattr(cluster, "heal"):  # since e9f1d8c
            found["settings"] = cluster.settings()
            found["upgrade"] = cluster.upgrade(server=cluster.plan.server.path, dry_run=True)
            found["saved"] = cluster.save(folder / "saved")
            found["loaded"] = cluster.load(folder / "saved")
            found["fault"] = cluster.fill_memory(0)
        cluster.call("SHUTDOWN", "NOSAVE", which=[3])
        found["broken"] = cluster.status()
    return found


def _describe(value: Any, path: str) -> Iterator[Item]:
    if isinstance(value, tuple | list) and not hasattr(value, "_fields"):
        for item in value:
            yield from _describe(item, f"{path}[]")
        return
    if not type(value).__module__.startswith(PACKAGE) or isinstance(value, Enum | int | frozenset | Mapping):
        return
    # Classes that are not public may get other names, so the way to them names them.
    public_name = _public_name(type(value))
    subject = public_name or path
    yield from ((subject, name) for name, ability in ABILITIES.items() if succeeds(ability, value))
    for name in dir(value):
        if name.startswith("_") or (name in PRIVATE and not public_name):
            continue
        member = getattr(value, name)
        yield subject, f".{name}"
        yield from ((subject, f".{name}:{kind.__name__}") for kind in KINDS if isinstance(member, kind))
        if name not in OPAQUE:
            yield from _describe(member, f"{subject}.{name}")


def _public_name(cls: type) -> str:
    """Return the name under which the package offers a class, "" if there is none."""
    names = {"Scaled": "ShapeChange"}  # its name until 6cdf782
    return names.get(cls.__name__, cls.__name__) if cls.__name__ in import_module(PACKAGE).__all__ else ""
