"""Parses a server's keyspace statistics, and compares two samples to detect evictions and emptied shards."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from valkey_bootstrap.planning.resource_usage import ResourceUsage
from valkey_bootstrap.planning.slots import ALL_SLOTS, SlotRange, common, count
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.views import mode_of, parse_info, parse_nodes

CENSUS_COMMANDS: tuple[Command, ...] = (
    ("INFO", "server", "clients", "memory", "persistence", "stats", "replication", "commandstats", "keyspace"),
    ("CLUSTER", "NODES"),
)

_FULL_CACHE = 1.02
"""The factor by which a full cache may exceed its limit: it evicts keys before a command, not during it."""

EXPIRY = "expiry of keys"

_DELETE_NO_KEY = ("setrange", "function|", "restore", "migrate")
"""Prefixes of the write commands that this tool uses to probe servers and load data into them."""


@dataclass(frozen=True, slots=True)
class NodeStats:
    """The keyspace and memory statistics of one server, with counters since its start.

    Args:
        run_id: counters are only comparable within the same `run_id`.
        slots: the slots of its shard. Empty for a replica that has never synced, whose keys are stale.
        persistent_keys: the number of keys without an expiry on either the key or its fields.
        limit: `maxmemory` in bytes, 0 for none.
        policy: `maxmemory-policy`.
        max_backlog: `repl-backlog-size` in bytes.
        calls: command -> call count.
    """

    run: str
    slots: tuple[SlotRange, ...]
    usage: ResourceUsage
    lasting_keys: int
    limit: int
    policy: str
    most_backlog: int
    evicted: int
    expired: int
    calls: Mapping[str, int]

    @property
    def above_limit(self) -> bool:
        """Whether it uses more memory than a full cache does between two evictions."""
        return 0 < self.limit * _FULL_CACHE < self.usage.used_bytes


KeyspaceStats = Mapping[str, NodeStats]
"""Node name -> its statistics."""


def read_stock(info_text: str, nodes_text: str | None) -> NodeStats | None:
    """Parse the replies to `STATS_COMMANDS`. Return None if the server is loading, or does not report its slots.

    `nodes_text` is None if the server rejected `CLUSTER NODES`, as it does without cluster mode.

    Raises:
        ValueError: a reply is not in the documented format.
    """
    info = parse_info(info_text)
    is_plain = mode_of(info) == "standalone"
    if info.get("loading") == "1" or (nodes_text is None and not is_plain):
        return None
    slots = ALL_SLOTS if nodes_text is None else _slots_of_shard(nodes_text)

    def number(name: str) -> int:
        return int(info.get(name, 0))

    databases = {int(name.removeprefix("db")): _counts(text) for name, text in info.items() if text.startswith("keys=")}

    def total(name: str) -> int:
        return sum(int(counts.get(name, 0)) for counts in databases.values())

    usage = ResourceUsage(
        leads=info.get("role") == "master",
        keys=total("keys"),
        expiring_keys=total("expires"),
        databases=tuple(databases),
        used_bytes=number("used_memory") - number("mem_not_counted_for_evict"),
        startup_bytes=number("used_memory_startup"),
        backlog_bytes=number("mem_replication_backlog"),
        connections=number("connected_clients") - 1 + number("connected_slaves") + number("cluster_connections"),
    )
    # Valkey and Redis use different names for the count of hashes with expiring fields.
    may_expire = usage.expiring_keys + total("keys_with_volatile_items") + total("subexpiry")
    synced = info.get("master_link_down_since_seconds") != "-1"
    calls = {
        name.removeprefix("cmdstat_"): int(_counts(text).get("calls", 0))
        for name, text in info.items()
        if name.startswith("cmdstat_")
    }
    return NodeStats(
        run=info.get("run_id", ""),
        slots=slots if synced else (),
        usage=usage,
        lasting_keys=max(0, usage.keys - may_expire),
        limit=number("maxmemory"),
        policy=info.get("maxmemory_policy", ""),
        most_backlog=number("repl_backlog_size"),
        evicted=number("evicted_keys"),
        expired=number("expired_keys"),
        calls=calls,
    )


def read_selected(client_list: str) -> set[int]:
    """Return the selected databases in a reply to `CLIENT LIST`."""
    return {int(number) for number in re.findall(r" db=(\d+)", client_list)}


def _counts(text: str) -> dict[str, str]:
    """Parse a string such as ``keys=3,expires=0``."""
    pairs = (pair.partition("=") for pair in text.split(","))
    return {name: value for name, _, value in pairs}


def _slots_of_shard(nodes_text: str) -> tuple[SlotRange, ...]:
    peers = parse_nodes(nodes_text)
    for own in peers.values():
        if "myself" in own.flags:
            leader = peers.get(own.primary or own.id)
            return leader.slots if leader else ()
    return ()


def leaders(census: KeyspaceStats) -> dict[str, NodeStats]:
    """Return the primaries that have slots."""
    return {name: stock for name, stock in census.items() if stock.usage.leads and stock.slots}


def evictions(before: KeyspaceStats, after: KeyspaceStats) -> dict[str, int]:
    """Return primary -> the number of keys evicted between two samples, omitting primaries without evictions."""
    found = {}
    for name, stock in _leading_at_some_time(before, after).items():
        earlier = _same_run(before, name, stock)
        evicted = stock.evicted - (earlier.evicted if earlier else 0)
        if evicted > 0:
            found[name] = evicted
    return found


def _leading_at_some_time(before: KeyspaceStats, after: KeyspaceStats) -> dict[str, NodeStats]:
    """Return the later statistics of the nodes that are primaries in either sample. Replicas only mirror them."""
    names = leaders(before).keys() | leaders(after).keys()
    return {name: stock for name, stock in after.items() if name in names}


def _same_run(before: KeyspaceStats, name: str, stock: NodeStats) -> NodeStats | None:
    earlier = before.get(name)
    if earlier is not None and earlier.run == stock.run:
        return earlier
    return None


def emptied_shards(before: KeyspaceStats, after: KeyspaceStats) -> dict[str, list[str]]:
    """Return each node that had persistent keys -> the primaries that now own its slots, if all of these are empty.

    A replica substitutes for a primary that did not respond. Slots whose primary is now unresponsive may still have
    keys.
    """
    led = [pair for stock in leaders(before).values() for pair in stock.slots]
    found = {}
    for name, earlier in before.items():
        has_own_word = earlier.usage.leads or not common(earlier.slots, led)
        if not (has_own_word and earlier.slots and earlier.lasting_keys):
            continue
        owners = {owner: stock for owner, stock in leaders(after).items() if common(stock.slots, earlier.slots)}
        covered = sum(count(common(stock.slots, earlier.slots)) for stock in owners.values())
        if covered >= count(earlier.slots) and not any(stock.usage.keys for stock in owners.values()):
            found[name] = list(owners)
    return found


def activity(before: KeyspaceStats, after: KeyspaceStats) -> dict[str, set[str]]:
    """Return primary -> the commands that it ran between two samples, plus `EXPIRY` if keys expired."""
    found = {}
    for name, stock in _leading_at_some_time(before, after).items():
        earlier = _same_run(before, name, stock)
        earlier_calls = earlier.calls if earlier else {}
        found[name] = {command for command, calls in stock.calls.items() if calls != earlier_calls.get(command, 0)}
        if stock.expired != (earlier.expired if earlier else 0):
            found[name].add(EXPIRY)
    return found


def may_have_deleted(ran: Collection[str], writing: Collection[str]) -> bool:
    """Return whether a primary's activity (see `activity_between`) can explain missing keys."""
    return EXPIRY in ran or any(command in writing and not command.startswith(_DELETE_NO_KEY) for command in ran)
