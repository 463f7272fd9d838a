"""Remembers the faults that were caused on purpose, and lifts those that a start of the servers would not end."""

from __future__ import annotations

import json
import time
from collections.abc import Collection, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import TYPE_CHECKING, Literal, cast

from valkey_bootstrap.concurrency import each
from valkey_bootstrap.planning.text import listing

if TYPE_CHECKING:
    from valkey_bootstrap.reconcile.clients import Clients
    from valkey_bootstrap.runtimes.base import Record, Runtime
    from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime

FAULTS_FILE = "faults"

Kind = Literal["kill", "freeze", "cut", "partition", "fill-memory", "hold-slot"]
LOSES_NODES = ("kill", "freeze", "cut", "partition")

EFFECTS: Mapping[Kind, str] = {
    "kill": "stopped", "freeze": "frozen", "cut": "taken off the network", "partition": "kept from the other nodes",
    "fill-memory": "out of memory", "hold-slot": "in the middle of a slot move",
}  # fmt: skip


@dataclass(frozen=True, slots=True)
class Caused:
    """A fault of some nodes since `at`, in seconds since 1970. `undo`: node -> the settings that it had before."""

    kind: Kind
    nodes: list[str]
    at: float
    undo: dict[str, dict[str, str]] = field(default_factory=dict)

    def __str__(self) -> str:
        return f"{listing(self.nodes)}: {self.effect}"

    @property
    def effect(self) -> str:
        return f"{EFFECTS[self.kind]} by `{self.kind}` at {time.strftime('%H:%M:%S', time.localtime(self.at))}"


@dataclass(frozen=True, slots=True)
class Damage:
    """The faults that last, and the cluster before the first: primary -> its replicas, and held slot -> its owner."""

    faults: list[Caused] = field(default_factory=list)
    shards: dict[str, list[str]] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)

    @property
    def lost(self) -> set[str]:
        """The nodes that the others cannot reach."""
        return {name for fault in self.faults if fault.kind in LOSES_NODES for name in fault.nodes}


async def read_damage(runtime: Runtime | None, name: str) -> Damage:
    stored = (await runtime.stored_secrets(name)).files.get(FAULTS_FILE) if runtime else None
    found = json.loads(stored) if stored else {"faults": []}
    return Damage(**found | {"faults": [Caused(**fault) for fault in found["faults"]]})


async def store_damage(runtime: Runtime, name: str, damage: Damage) -> None:
    await runtime.store_secrets(name, {FAULTS_FILE: json.dumps(asdict(damage)).encode()})


async def lift_faults(runtime: Runtime, record: Record, clients: Clients, only: Collection[str] | None = None) -> None:
    """End the faults of all nodes, or of `only` some, as far as starting and resuming their servers does not."""
    damage = await read_damage(runtime, record.name)
    lifted = [fault for fault in damage.faults if only is None or set(fault.nodes) <= set(only)]
    if not lifted:
        return
    for fault in lifted:
        if fault.kind in ("cut", "partition"):
            await cast("EngineRuntime", runtime).separate(
                record, fault.nodes, together=fault.kind == "partition", undo=True
            )
    paused = {name for fault in lifted if fault.kind == "freeze" for name in fault.nodes} & record.running
    await each(paused, lambda name: runtime.control(record.name, name, "resume"))
    # The limit goes first: under it, a policy that evicts would delete all keys. The oldest values are the right ones.
    undo = {name: old for fault in reversed(lifted) for name, old in fault.undo.items() if name in record.running}
    await clients.run_checked({name: [("CONFIG", "SET", *pair) for pair in old.items()] for name, old in undo.items()})
    await store_damage(runtime, record.name, replace(damage, faults=[f for f in damage.faults if f not in lifted]))
