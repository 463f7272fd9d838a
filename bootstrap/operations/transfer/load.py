"""Loads data into a running cluster: each key and each command goes to the primary of its slot."""

from __future__ import annotations

import dataclasses
import re
import shlex
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import chain, islice
from typing import Any, NamedTuple

import anyio

from valkey_bootstrap.concurrency import in_thread, run_per_node, together
from valkey_bootstrap.data.files import PIECE
from valkey_bootstrap.data.snapshot import EXPIRING_FIELDS, Key, Snapshot, type_name
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.state.frame import changing
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.operations.transfer.run_script import Primaries, run_script
from valkey_bootstrap.operations.transfer.save import slot_owners
from valkey_bootstrap.operations.transfer.sources import LIMITS, Data, Sources
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.plan import FORMAT_VERSION
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.planning.text import harmless, plural
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment
from valkey_bootstrap.reconcile.nodes import ServerError
from valkey_bootstrap.reconcile.rules.views import NodeView, answering_nodes, parse_info
from valkey_bootstrap.reconcile.tuning import read_settings

BATCH_KEYS = 10_000
SAMPLES = 100
"""How many keys are asked for their type and expiry time at the end."""


@dataclass(slots=True)
class Loaded:
    """The result of loading data.

    Args:
        keys: how many keys of snapshots were written.
        existing: how many were not, because the cluster had a key of that name.
        expired: how many were not, because their time was over.
        functions: how many function libraries the snapshots have.
        commands: how many commands of text files were run.
    """

    keys: int = 0
    existing: int = 0
    expired: int = 0
    functions: int = 0
    commands: int = 0

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {"format_version": FORMAT_VERSION, **asdict(self)}


async def load(
    deployment: Deployment, sources: Sources, reporter: Reporter, *, replace: bool, timeout: float
) -> Loaded:
    """Check all sources against every primary, and then load them."""
    names = await sources.full_names()
    async with changing(deployment, Intent("load", shlex.join(names)), reporter) as change:
        cluster = change.cluster
        async with cluster.clients() as clients:
            owners = await slot_owners(cluster, clients)
            limits = [await _read_limits(name, view, clients) for name, view in owners.items()]
        data = await sources.read(reporter, timeout)
        for limit in limits:
            data.refuse_unfit(limit.server, limit.settings, modules=limit.has_modules)
        result = await fill(cluster, data, reporter, replace=replace, timeout=timeout)
        # Only the sources of an interrupted creation complete it. e9f1d8c did not note them: then any sources do.
        if change.stored.loading in (names, ()):
            await change.record(dataclasses.replace(change.stored, loading=None))
    return result


class _Limits(NamedTuple):
    """What decides whether a primary can take some data."""

    server: ServerInfo
    settings: Mapping[str, str]
    has_modules: bool


async def _read_limits(name: str, view: NodeView, clients: Clients) -> _Limits:
    (modules,) = await clients.run(name, ("INFO", "modules"))
    # Valkey 9.1 lists its own Lua as a module.
    has_modules = re.search("^module:name=(?!lua,)", str(modules), re.MULTILINE) is not None
    settings = await read_settings(name, clients, LIMITS) or {}
    return _Limits(ServerInfo(view.flavor, view.version, ""), settings, has_modules)


async def fill(
    cluster: Deployment,
    data: Data,
    reporter: Reporter,
    *,
    replace: bool = False,
    timeout: float,
    again: Layout | None = None,
) -> Loaded:
    """Load the snapshots, prove that their keys are there, and run the scripts. Return when replicas have it all.

    `again` is the layout of a cluster that was just emptied, and has taken this data before. That needs no proof.
    """
    result = Loaded(commands=sum(data.scripts.values()))
    async with cluster.clients() as clients:
        if again is None:
            owners = await slot_owners(cluster, clients)
            slots = {name: view.myself.slots for name, view in owners.items()}
            replicas = {name: len(view.attached) for name, view in owners.items()}
        else:
            slots = {shard.primary: shard.slots for shard in again.shards}
            replicas = {shard.primary: len(shard.replicas) for shard in again.shards}
        primaries = Primaries(clients.only(slots), slots, timeout)
        if data.snapshots:
            total = sum(contents.keys.total() for contents in data.snapshots.values())
            with reporter.phase("fill", f"Loading {plural(total, 'key')}", "", total=total) as phase:
                await _Restoring(primaries, data, result, phase, replace).run(proving=again is None)
                expired = f"; {result.expired} had expired" if result.expired else ""
                phase.done_title = f"Loaded {plural(result.keys, 'key')}{expired}"
        for script, total in data.scripts.items():
            with reporter.phase(
                "run", f"Running {script.name}", f"Ran {plural(total, 'command')}", total=total
            ) as phase:
                await run_script(script, primaries, phase, again=again is not None)
        waits = {name: [("WAIT", str(number), f"{timeout * 500:.0f}")] for name, number in replicas.items()}
        for name, (copies,) in (await primaries.send(waits)).items():
            if isinstance(copies, int) and copies < replicas[name]:
                reporter.warn(f"the replicas of {name} are still copying the data: {cluster.command('wait')}")
    return result


@dataclass(slots=True)
class _Batch:
    """Keys of one database by primary, their commands as they are sent, and how many bytes of snapshots they are."""

    database: int
    size: int
    keys: defaultdict[str, list[Key]] = field(default_factory=lambda: defaultdict(list))
    packed: dict[str, Iterable[bytes]] = field(default_factory=dict)


@dataclass(slots=True)
class _Restoring:
    """Sends the keys and functions of snapshots.

    `lasting`: database, and minute of the expiry or 0 -> the number of keys that the cluster must have until then.
    """

    primaries: Primaries
    data: Data
    result: Loaded
    phase: PhaseReporter
    replace: bool
    lasting: Counter[tuple[int, int]] = field(default_factory=Counter)
    samples: list[Key] = field(default_factory=list)

    @property
    def _apart(self) -> int:
        return self.phase.total // SAMPLES + 1

    async def run(self, *, proving: bool) -> None:
        evicted, began = await self._evicted() if proving else 0, anyio.current_time()
        size, sent = sum(len(snapshot.content) for snapshot in self.data.snapshots), 0
        batches = chain.from_iterable(map(self._batches, self.data.snapshots))
        coming: list[_Batch] = []

        async def read() -> None:
            await in_thread(coming.extend, islice(batches, 1))

        await read()
        while coming:
            # The servers work on one batch while the next one is read.
            await together([partial(self._send, batch := coming.pop()), read])
            sent += batch.size
            left = (anyio.current_time() - began) * (size - sent) / sent
            done = self.result.keys + self.result.existing + self.result.expired
            self.phase.progress(done, f"{sent / 1e6:.0f} of {size / 1e6:.0f} MB, about {left:.0f} s left")
        await self._load_functions()
        if proving:
            await self._prove(evicted)

    def _batches(self, snapshot: Snapshot) -> Iterator[_Batch]:
        """Yield the keys that have not expired. A large value has its own batch, and is read while it is sent."""
        keys: list[Key] = []
        now, size = time.time() * 1000, 0
        for key in snapshot.read_keys():
            database, name, expiry, _, start, stop = key
            if 0 < expiry <= now:
                self.result.expired += 1
                continue
            if keys and (len(keys) >= BATCH_KEYS or size + stop - start > PIECE or database != keys[0][0]):
                yield self._packed(snapshot, keys, size)
                now, keys, size = time.time() * 1000, [], 0
            keys.append(key)
            size += len(name) + stop - start + 2
        if keys:
            yield self._packed(snapshot, keys, size)

    def _packed(self, snapshot: Snapshot, keys: Sequence[Key], size: int) -> _Batch:
        batch, owner_of, tomorrow = _Batch(keys[0][0], size), self.primaries.owner_of, (time.time() + 86_400) * 1000
        minutes = Counter(key[2] // 60_000 if key[2] < tomorrow else 0 for key in keys if key[3] not in EXPIRING_FIELDS)
        self.lasting.update({(batch.database, minute): number for minute, number in minutes.items()})
        for key in keys:
            batch.keys[owner_of[key_slot(key[1])]].append(key)
        head = b"*%d\r\n$7\r\nRESTORE\r\n" % (5 + self.replace) + b"$%d\r\n%b\r\n$%d\r\n%d\r\n$%d\r\n"
        tail = b"\r\n$6\r\nABSTTL\r\n" + b"$7\r\nREPLACE\r\n" * self.replace
        for owner, own in batch.keys.items():
            heads = [
                head % (len(name), name, len(str(at)), at, stop - start + 11) for _, name, at, _, start, stop in own
            ]
            if len(keys) == 1:
                batch.packed[owner] = chain(heads, snapshot.dump_in_pieces(*own[0][3:]), [tail])
            else:
                commands = (
                    begin + snapshot.dump(key[3], key[4], key[5]) for begin, key in zip(heads, own, strict=True)
                )
                batch.packed[owner] = [tail.join(commands) + tail]
        return batch

    async def _send(self, batch: _Batch) -> None:
        clients, select = self.primaries.clients, b"*2\r\n$6\r\nSELECT\r\n$%d\r\n%d\r\n"

        async def send(name: str) -> Sequence[object]:
            pieces = chain([select % (len(str(batch.database)), batch.database)], batch.packed[name])
            async with clients.streaming(name) as connection:
                return await connection.run_packed(pieces, len(batch.keys[name]) + 1, within=self.primaries.timeout)

        replies, errors = await run_per_node(batch.keys, send)
        for name, (selected, *answers) in replies.items():
            written = [
                key for key, answer in zip(batch.keys[name], answers, strict=True) if answer == selected == b"OK"
            ]
            self.samples += written[-self.result.keys % self._apart :: self._apart]
            self.result.keys += len(written)
            for key, answer in zip(batch.keys[name], answers, strict=True) if len(written) < len(answers) else ():
                if str(answer).startswith("BUSYKEY"):
                    self.result.existing += 1
                elif not answer == selected == b"OK":
                    reason = selected if isinstance(selected, ServerError) else answer
                    errors[name] = NodeFailed(f"{name} refuses the key {_shown(key[1])}: {reason}", code="refused")
                    break
        for error in errors.values():
            error.hint = "when the cause is removed, run the same command again: it goes on"
            raise error

    async def _load_functions(self) -> None:
        codes = sorted(set[bytes]().union(*(snapshot.functions for snapshot in self.data.snapshots)))
        commands = [(b"FUNCTION", b"LOAD", *[b"REPLACE"] * self.replace, code) for code in codes]
        for name, replies in (await self.primaries.send(dict.fromkeys(self.primaries.clients.names, commands))).items():
            for reply in replies:
                if isinstance(reply, ServerError) and not re.fullmatch("Library .* already exists", reply.text):
                    raise NodeFailed(f"{name} refuses a function library: {reply}", code="refused")
        self.result.functions = len(codes)

    async def _evicted(self) -> int:
        replies = await self.primaries.send({name: [("INFO", "stats")] for name in self.primaries.clients.names})
        texts = (reply.decode() for (reply,) in replies.values() if isinstance(reply, bytes))
        return sum(int(parse_info(text).get("evicted_keys", 0)) for text in texts)

    async def _prove(self, evicted_before: int) -> None:
        """Check that each database has enough keys, and that the samples have their types and expiry times."""
        wrong = []
        if evicted := await self._evicted() - evicted_before:
            wrong.append(f"{plural(evicted, 'key')} had to give way to `maxmemory`")
        views = answering_nodes(await self.primaries.clients.poll_patiently()).values()
        # The clocks of the servers may be ahead.
        soon = (time.time() + 60) * 1000
        for database in sorted({database for database, _ in self.lasting}):
            has = sum(view.keys.get(f"db{database}", 0) for view in views)
            needs = sum(
                n for (at, minute), n in self.lasting.items() if at == database and not 0 < minute * 60_000 < soon
            )
            wrong += [f"database {database} has {has} of {needs} keys"] if has < needs else []
        samples: defaultdict[str, list[Key]] = defaultdict(list)
        for key in self.samples:
            if not 0 < key[2] < soon and key[3] not in EXPIRING_FIELDS:
                samples[self.primaries.owner_of[key_slot(key[1])]].append(key)
        questions = {
            name: [ask for db, key, *_ in keys for ask in (("SELECT", str(db)), ("TYPE", key), ("PEXPIRETIME", key))]
            for name, keys in samples.items()
        }
        for name, replies in (await self.primaries.send(questions)).items():
            for key, kind, expiry in zip(samples[name], replies[1::3], replies[2::3], strict=True):
                if expiry != (key[2] or -1) or type_name(key[3]).encode() not in (kind, b""):
                    wrong.append(f"the key {_shown(key[1])} differs from its source")
        if wrong:
            hint = "if clients changed keys meanwhile, that is the cause; otherwise give the cluster more memory"
            raise NodeFailed(f"not all data has arrived: {'; '.join(wrong[:3])}", code="keys-missing", hint=hint)


def _shown(name: bytes) -> str:
    return f"`{harmless(name[:80].decode(errors='surrogateescape'))}`"
