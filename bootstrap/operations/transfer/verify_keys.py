"""Verifies that the keys of snapshots have arrived in a cluster, without reading all of them back.

1. No primary has evicted a key during the load. This is also checked for command files.
2. Each database has at least as many keys as were sent to it, not counting those that may have expired.
3. A sample of the written keys has the same types and expiry times as in the source.

If the user allows evictions, they are only counted. Once a key is evicted, 2 and 3 cannot hold, and are not checked.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import NamedTuple

from valkey_bootstrap import clock
from valkey_bootstrap.data.rdb_format import EXPIRING_TYPES, VALUE_FORMATS
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.transfer.batches import Batch, SentKey, StringBatch
from valkey_bootstrap.operations.transfer.primaries import Primaries
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.reconcile.connections.base import RawCommand, Reply
from valkey_bootstrap.reconcile.rules.views import NodeView, parse_info, responding_servers
from valkey_bootstrap.text import plural

SAMPLES = 100
"""How many keys have their type and expiry time checked at the end."""

_CLOCK_MARGIN_SECONDS = 60
"""How far the clocks of the servers may be ahead."""

_DAY_SECONDS = 86_400
_MINUTE_MILLISECONDS = 60_000
_NEVER = 0
_NO_EXPIRY_REPLY = -1
_MAX_PROBLEMS_SHOWN = 3
_MAX_NAME_BYTES = 80


class _ExpiryGroup(NamedTuple):
    """The keys of a database that expire in the same Unix minute. `minute` is `_NEVER` if they live a day or more."""

    database: int
    minute: int


class _SampledKey(NamedTuple):
    database: int
    name: bytes
    kind: int
    expiry: int


@dataclass(frozen=True, slots=True)
class EvictionBaseline:
    """How many keys each primary had evicted before some data was sent."""

    primaries: Primaries
    counts: Mapping[str, int]

    @classmethod
    async def capture(cls, primaries: Primaries) -> EvictionBaseline:
        replies = await primaries.send_to_all([("INFO", "stats")])
        stats = {name: parse_info(reply.decode()) for name, (reply,) in replies.items() if isinstance(reply, bytes)}
        return cls(primaries, {name: int(info.get("evicted_keys", 0)) for name, info in stats.items()})

    async def count_new(self) -> int:
        current = (await self.capture(self.primaries)).counts
        return sum(max(0, count - self.counts.get(name, count)) for name, count in current.items())

    async def refuse_new(self) -> None:
        evicted = await self.count_new()
        if evicted:
            raise _keys_missing_error([describe_evictions(evicted)], hint="raise `maxmemory` or pass --allow-eviction")

    async def warn_of_new(self, reporter: Reporter) -> None:
        """Report new evictions as a warning, for use after another error."""
        try:
            await self.refuse_new()
        except NodeFailed as error:
            reporter.warn(error.message)


def describe_evictions(count: int) -> str:
    return f"the servers evicted {plural(count, 'key')} to stay below `maxmemory`"


def _keys_missing_error(problems: Sequence[str], *, hint: str) -> NodeFailed:
    message = f"not all data was loaded: {'; '.join(problems[:_MAX_PROBLEMS_SHOWN])}"
    return NodeFailed(message, code="keys-missing", hint=hint)


class KeyVerifier:
    """Collects the expected keys while they are sent, and verifies them at the end.

    `expected_key_counts` holds the number of keys in each group. The cluster must have these keys until they expire.
    """

    def __init__(self, primaries: Primaries, total_keys: int) -> None:
        self.expected_key_counts: Counter[_ExpiryGroup] = Counter()
        self._primaries = primaries
        self._sample_interval = total_keys // SAMPLES + 1
        self._samples: list[_SampledKey] = []

    def expect_keys(self, batch: Batch | StringBatch) -> None:
        """Count the keys of a batch. Those whose elements expire do not count: they may be gone at any time."""
        if isinstance(batch, StringBatch):
            self.expected_key_counts[_ExpiryGroup(batch.database, _NEVER)] += sum(map(sum, batch.counts.values()))
            return
        tomorrow = (clock.time() + _DAY_SECONDS) * 1000
        minutes = Counter(
            expiry // _MINUTE_MILLISECONDS if expiry < tomorrow else _NEVER
            for _, kind, expiry in chain.from_iterable(batch.keys.values())
            if kind not in EXPIRING_TYPES
        )
        for minute, count in minutes.items():
            self.expected_key_counts[_ExpiryGroup(batch.database, minute)] += count

    def take_samples(self, database: int, written: Sequence[SentKey], *, written_before: int) -> None:
        """Keep some of the keys that were just written, so that the samples are spread evenly over all keys."""
        first = -written_before % self._sample_interval
        self.add_samples(database, written[first :: self._sample_interval])

    def add_samples(self, database: int, written: Sequence[SentKey]) -> None:
        self._samples += (_SampledKey(database, *key) for key in written)

    async def check(self, evictions: EvictionBaseline) -> None:
        """Raise `NodeFailed` unless the key counts and samples match, or evictions explain the difference."""
        views = responding_servers(await self._primaries.clients.poll_with_retries())
        cutoff = (clock.time() + _CLOCK_MARGIN_SECONDS) * 1000
        problems = self._check_key_counts(list(views.values()), cutoff)
        problems += await self._check_samples(cutoff)
        # Evictions are counted last, since the commands of this check can cause some.
        if problems and not await evictions.count_new():
            hint = "check whether clients changed keys during the load; if not, give the cluster more memory"
            raise _keys_missing_error(problems, hint=hint)

    def _check_key_counts(self, views: Sequence[NodeView], cutoff: float) -> list[str]:
        """Describe the databases that have too few keys. Keys that expire before `cutoff` may be missing."""
        expected_counts: Counter[int] = Counter()
        for group, count in self.expected_key_counts.items():
            if not _expires_before(group.minute * _MINUTE_MILLISECONDS, cutoff):
                expected_counts[group.database] += count
        problems = []
        for database, expected in sorted(expected_counts.items()):
            actual = sum(view.keys.get(f"db{database}", 0) for view in views)
            if actual < expected:
                problems.append(f"database {database} has {actual} of {expected} keys")
        return problems

    async def _check_samples(self, cutoff: float) -> list[str]:
        """Describe the samples that differ from their source. Skip those that may be gone by `cutoff`."""
        samples: defaultdict[str, list[_SampledKey]] = defaultdict(list)
        for key in self._samples:
            if not _expires_before(key.expiry, cutoff) and key.kind not in EXPIRING_TYPES:
                samples[self._primaries.owner_of[key_slot(key.name)]].append(key)
        queries = {name: _sample_queries(keys) for name, keys in samples.items()}
        problems = []
        for name, replies in (await self._primaries.send(queries)).items():
            # Each key has three replies, see `_sample_queries`.
            types = replies[1::3]
            expiries = replies[2::3]
            for key, actual_type, actual_expiry in zip(samples[name], types, expiries, strict=True):
                if _differs_from_source(key, actual_type, actual_expiry):
                    problems.append(f"the key {quote_name(key.name)} differs from its source")
        return problems


def _expires_before(expiry: int, cutoff: float) -> bool:
    return _NEVER < expiry < cutoff


def _sample_queries(keys: Sequence[_SampledKey]) -> list[RawCommand]:
    queries: list[RawCommand] = []
    for key in keys:
        queries += [("SELECT", str(key.database)), ("TYPE", key.name), ("PEXPIRETIME", key.name)]
    return queries


def _differs_from_source(key: _SampledKey, actual_type: Reply, actual_expiry: Reply) -> bool:
    if actual_expiry != (key.expiry or _NO_EXPIRY_REPLY):
        return True
    # The type names of module values are not known here.
    expected_type = VALUE_FORMATS[key.kind].type_name.encode()
    return bool(expected_type) and actual_type != expected_type


def quote_name(name: bytes) -> str:
    """Return the name of a key for a message."""
    return f"`{name[:_MAX_NAME_BYTES].decode(errors='surrogateescape')}`"
