"""Detects settings that servers accept, but that put keys, access or persistence at risk.

`RISK_RULES` has a rule for each such setting, and is used by `create`, `set` and `serve`. A value is rejected only if
it would immediately delete all keys of a server, or lock this tool out. Anything else is the user's choice, and only
causes a warning.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from typing import NamedTuple

from valkey_bootstrap.planning.configuration import DEFAULT_SETTINGS, saves_every_write, saves_nothing
from valkey_bootstrap.planning.modes import Mode
from valkey_bootstrap.planning.resource_usage import ResourceUsage
from valkey_bootstrap.planning.settings import BUFFER_LIMITS, as_servers_read, limits_by_class, usual_name
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.text import MEGABYTE, listing, megabytes, plural

_SMALLEST_SERVER_BYTES = MEGABYTE
"""No supported server needs less memory than this when it is empty."""

_USUAL_SERVER_BYTES = 3 * MEGABYTE
"""The memory that an empty Valkey server needs."""

_SMALL_BACKLOG = {"repl-backlog-size": "1mb"}

_OWN_CONNECTIONS = 2
"""How many connections this tool opens to a node during the readiness check."""

_SENTINEL_CONNECTIONS = 2
"""How many connections a Sentinel holds to each server: one for commands, and one for its subscription."""

_SHORTEST_NODE_TIMEOUT = 100
"""Milliseconds between two runs of the timer that pings other nodes (`clusterCron`)."""

_DEFAULTS = {
    "cluster-databases": "1",
    "databases": "16",
    "maxclients": "10000",
    "maxmemory-policy": "noeviction",
    "repl-backlog-size": str(10 * MEGABYTE),
    "repl-ping-replica-period": "10",
    "repl-timeout": "60",
    **DEFAULT_SETTINGS,
}
"""The values assumed for settings that a configuration omits. Defaults that mean "none" or "off" are not listed."""


Wording = Callable[[Mapping[str, str]], str]
"""Formats settings the way the user would pass them, for example as a command line."""


def as_flags(settings: Mapping[str, str]) -> str:
    """The `SettingsFormatter` of `create` and `serve`."""
    return " ".join(f"--set {key}={value}" for key, value in settings.items())


class RiskKind(Enum):
    """What a setting puts at risk."""

    KEYS = "keys"
    ACCESS = "the way in"
    DISK = "what is on disk"


@dataclass(frozen=True, slots=True)
class Risk:
    """The risk that a setting's value poses.

    Args:
        message: a sentence that begins with the setting.
        fatal: whether the value would immediately delete all keys, or lock this tool out.
        suggested: the values that the user probably intended.
        advice: any other remedy.
    """

    text: str
    fatal: bool = False
    meant: Mapping[str, str] = field(default_factory=dict)
    advice: str = ""

    def hint(self, wording: Wording) -> str:
        """Return the suggested remedy, "" if there is none."""
        if not self.meant:
            return self.advice
        question = f"did you mean `{wording(self.meant)}`?"
        if self.advice:
            return f"{self.advice}; or {question}"
        return question

    def with_advice(self, wording: Wording) -> str:
        """Return the message followed by its hint."""
        return "; ".join(filter(None, (self.text, self.hint(wording))))


@dataclass(frozen=True, slots=True)
class ConfigChange:
    """The settings that a server is about to get, with the context needed to evaluate them.

    Args:
        settings: all settings that the server will have, apart from defaults.
        nodes: the number of nodes in its cluster.
        replicas: the number of replicas per primary.
        node: its name, "" if the change represents all servers.
        usage: its current resource usage, None if it was not queried.
        stopped: whether the settings take effect only at a later start.
        new: whether its cluster is new, in which case the user gives up nothing that the cluster had.
        sentinels: the number of Sentinels that monitor it.
        selected: the databases that its clients have selected, if they were queried.
    """

    settings: Mapping[str, str]
    nodes: int
    replicas: int
    node: str = ""
    usage: ResourceUsage | None = None
    stopped: bool = False
    new: bool = False
    mode: Mode = "cluster"
    sentinels: int = 0
    selected: Collection[int] = ()

    @classmethod
    def of(cls, spec: ClusterSpec) -> ConfigChange:
        """Return the change that represents all servers of a specification."""
        return cls(spec.settings, spec.nodes, spec.replicas_each, mode=spec.mode, sentinels=spec.sentinel_count)

    @property
    def databases_setting(self) -> str:
        """The setting that controls the number of databases in this mode. The server ignores the other one."""
        return "cluster-databases" if self.mode == "cluster" else "databases"

    def value(self, name: str) -> str:
        """Return the normalized value of a setting, given its canonical name."""
        return as_servers_read({**_DEFAULTS, **self.settings}).get(name, "")

    def number(self, name: str) -> int:
        """Return a setting as an integer. A non-numeric value counts as 0, since the server rejects it anyway."""
        value = self.value(name)
        return int(value) if value.isdecimal() else 0


# Risks to keys.


def _memory_limit(case: ConfigChange) -> Risk | None:
    limit = case.number("maxmemory")
    usage = case.usage
    # Replicas leave it to their primaries to evict keys.
    if limit == 0 or (usage and not usage.leads):
        return None
    needed = _SMALLEST_SERVER_BYTES
    if usage:
        needed = usage.bytes_without_keys(most_backlog=case.number("repl-backlog-size"))
    if limit < needed:
        return _no_room_for_keys(case, limit, needed)
    if usage is None or limit >= usage.used_bytes:
        return None
    too_small = f"maxmemory is less than the {megabytes(usage.used_bytes)} that {case.node} uses"
    if not _evictable_keys(case, usage):
        return Risk(f"{too_small}: it will refuse writes")
    if case.stopped:
        return Risk(f"{too_small}: it will evict keys when it starts")
    # The command reports the number of evicted keys afterwards.
    return None


def _no_room_for_keys(case: ConfigChange, limit: int, needed: int) -> Risk:
    """Return the risk of a memory limit that even an empty server exceeds."""
    meant = _meant_for_memory(case, limit, needed)
    usage = case.usage
    if usage is None:
        text = f"maxmemory of {megabytes(limit)} is less than an empty server needs: it can hold no key"
        # The readiness check of a new cluster writes a key.
        return Risk(text, fatal=case.new, meant=meant)
    too_small = f"maxmemory of {megabytes(limit)} is less than the {megabytes(needed)} that {case.node} needs"
    too_small += " without keys"
    if usage.backlog_bytes > MEGABYTE:
        too_small += ", with its backlog for replicas"
    evictable = _evictable_keys(case, usage)
    if evictable == usage.keys > 0:
        return Risk(f"{too_small}: it would evict every key", fatal=True, meant=meant)
    if evictable:
        return Risk(f"{too_small}: it will evict every key with an expiry time, and refuse writes", meant=meant)
    return Risk(f"{too_small}: it will refuse writes", meant=meant)


def _meant_for_memory(case: ConfigChange, limit: int, needed: int) -> dict[str, str]:
    """Return the values that the user probably intended, given a limit that leaves no memory for keys."""
    # Case 1: the unit is missing or too small.
    typed = re.fullmatch(r"(?P<number>\d+)(b|k|kb)?", case.settings.get("maxmemory", "").lower())
    if typed and limit < _SMALLEST_SERVER_BYTES // 2 and int(typed["number"]) * MEGABYTE > needed:
        return {"maxmemory": f"{typed['number']}mb"}
    # Case 2: the replication backlog uses up the memory.
    if case.usage and limit > case.usage.bytes_without_keys(most_backlog=MEGABYTE):
        return _SMALL_BACKLOG
    used = case.usage.used_bytes if case.usage else needed
    return {"maxmemory": f"{2 * used // MEGABYTE + 1}mb"}


def _growing_backlog(case: ConfigChange) -> Risk | None:
    """Check that `maxmemory` allows for the replication backlog, which grows with writes and counts against it."""
    limit = case.number("maxmemory")
    backlog = case.number("repl-backlog-size")
    needed_now = case.usage.bytes_without_keys(most_backlog=backlog) if case.usage else _SMALLEST_SERVER_BYTES
    if not case.replicas or not needed_now <= limit < _USUAL_SERVER_BYTES + backlog:
        return None
    text = f"maxmemory of {megabytes(limit)} leaves no room for keys once the backlog has grown to {megabytes(backlog)}"
    return Risk(text, meant=_SMALL_BACKLOG if backlog > MEGABYTE else {})


def evicts(case: ConfigChange) -> bool:
    """Return whether a server evicts keys when its memory is full."""
    return case.number("maxmemory") > 0 and case.value("maxmemory-policy") != "noeviction"


def _evictable_keys(case: ConfigChange, usage: ResourceUsage) -> int:
    policy = case.value("maxmemory-policy")
    if policy.startswith("allkeys"):
        return usage.keys
    if policy.startswith("volatile"):
        return usage.expiring_keys
    return 0


def _fewer_databases(case: ConfigChange) -> Risk | None:
    databases = case.number(case.databases_setting)
    if case.usage is None or databases == 0:
        return None
    beyond = [f"db{number}" for number in case.usage.databases if number >= databases]
    if not beyond:
        return None
    return Risk(
        f"{case.node} has keys in {listing(beyond)}, which would be gone",
        fatal=True,
        meant={case.databases_setting: str(max(case.usage.databases) + 1)},
        advice="move them to another database, or delete them",
    )


def _selected_databases(case: ConfigChange) -> Risk | None:
    """Check for clients in databases that would be removed.

    A database can be empty but in use, for example by a queue. Restarted servers would apply its writes to db0.
    """
    databases = case.number(case.databases_setting)
    beyond = [f"db{number}" for number in sorted(case.selected) if number >= databases]
    if databases == 0 or not beyond:
        return None
    return Risk(
        f"{case.node} has clients in {listing(beyond)}, whose writes would end up in db0",
        meant={case.databases_setting: str(max(case.selected) + 1)},
        advice="disconnect them first",
    )


def _evicting_replicas(case: ConfigChange) -> Risk | None:
    if case.value("replica-ignore-maxmemory") == "no" and evicts(case):
        return Risk("replica-ignore-maxmemory no lets replicas evict keys that their primaries keep")
    return None


# Risks to access.


def _internal_connections(case: ConfigChange) -> dict[str, int]:
    """Return the connections from other nodes that count against a primary's `maxclients`, by kind."""
    if case.mode == "cluster":
        # Each node has two cluster bus links to every other one.
        return {"links": 2 * (case.nodes - 1), "replicas": case.replicas}
    return {"Sentinels": _SENTINEL_CONNECTIONS * case.sentinels, "replicas": case.replicas}


def _too_few_clients(case: ConfigChange) -> Risk | None:
    limit = case.number("maxclients")
    internal = _internal_connections(case)
    of_cluster = sum(internal.values())
    taken = of_cluster
    if case.usage:
        taken = max(taken, case.usage.connections)
    if limit == 0 or limit >= taken + _OWN_CONNECTIONS:
        return None
    users = [kind for kind, count in internal.items() if count]
    if taken > of_cluster:
        users.append("present clients")
    reason = f"it needs {_OWN_CONNECTIONS} connections"
    if users:
        reason = f"{' and '.join(users)} take {taken}, and it needs {_OWN_CONNECTIONS} more"
    return Risk(
        f"maxclients {limit} would lock this tool out: {reason}",
        fatal=True,
        meant={"maxclients": str(max(limit + of_cluster, taken) + _OWN_CONNECTIONS)},
    )


def _short_node_timeout(case: ConfigChange) -> Risk | None:
    timeout = case.number("cluster-node-timeout")
    if 0 < timeout < _SHORTEST_NODE_TIMEOUT:
        text = f"cluster-node-timeout {timeout} is in milliseconds: nodes will take each other for dead"
        return Risk(text, meant={"cluster-node-timeout": str(timeout * 1000)})
    return None


def _short_replication_timeout(case: ConfigChange) -> Risk | None:
    period = case.number("repl-ping-replica-period")
    if case.replicas and 0 < case.number("repl-timeout") <= period:
        return Risk(f"repl-timeout is not above the {period} s between two pings: idle replicas will lose their link")
    return None


def _too_few_replicas(case: ConfigChange) -> Risk | None:
    needed = case.number("min-replicas-to-write")
    if needed > case.replicas:
        has = plural(case.replicas, "replica")
        return Risk(f"min-replicas-to-write {needed} makes a primary with {has} refuse all writes")
    return None


def _unpromotable_replicas(case: ConfigChange) -> Risk | None:
    if case.replicas and case.value("replica-priority") == "0":
        return Risk("no automatic failover: Sentinels promote no replica with replica-priority 0")
    return None


def _small_reply_buffer(case: ConfigChange) -> Risk | None:
    match limits_by_class(case.value(BUFFER_LIMITS)).get("normal", "").split():
        case [_, hard_limit, *_] if hard_limit.isdecimal() and 0 < int(hard_limit) < MEGABYTE:
            return Risk(f"{BUFFER_LIMITS} of {megabytes(int(hard_limit))} disconnects clients with long replies")
        case _:
            return None


# Risks to persistence.


def _unsaved_writes(case: ConfigChange) -> Risk | None:
    if case.new:
        return None
    if saves_nothing(case.settings):
        return Risk("these servers save nothing from now on: they lose their keys when they stop")
    if not saves_every_write(case.settings):
        return Risk("without appendonly, a server that crashes loses the writes since its last snapshot")
    return None


# The rule table.

RiskCheck = Callable[[ConfigChange], Risk | None]


def _if_word(setting: str, word: str, effect: str) -> RiskCheck:
    """Return a check that reports a risk if the setting's value contains `token`."""

    def judge(case: ConfigChange) -> Risk | None:
        if word in case.value(setting).split():
            return Risk(f"{setting} {word} {effect}")
        return None

    return judge


def _if_tiny(setting: str, effect: str) -> RiskCheck:
    """Return a check that reports a size so small that its unit was probably forgotten."""

    def judge(case: ConfigChange) -> Risk | None:
        size = case.number(setting)
        if 0 < size < MEGABYTE:
            return Risk(f"{setting} of {megabytes(size)} {effect}")
        return None

    return judge


CLUSTER: tuple[Mode, ...] = ("cluster",)
PLAIN: tuple[Mode, ...] = ("standalone", "sentinel")
SENTINEL: tuple[Mode, ...] = ("sentinel",)


class RiskRule(NamedTuple):
    """A check, the settings that trigger it, and the modes in which it applies."""

    settings: tuple[str, ...]
    stake: RiskKind
    judge: RiskCheck
    modes: tuple[Mode, ...] = (*CLUSTER, *PLAIN)


KEYS, ACCESS, DISK = RiskKind

# fmt: off
COSTS = (
    RiskRule(("maxmemory", "maxmemory-policy"), KEYS, _memory_limit),
    RiskRule(("maxmemory", "repl-backlog-size"), KEYS, _growing_backlog),
    RiskRule(("cluster-databases",), KEYS, _fewer_databases, CLUSTER),
    RiskRule(("cluster-databases",), KEYS, _selected_databases, CLUSTER),
    RiskRule(("databases",), KEYS, _fewer_databases, PLAIN),
    RiskRule(("databases",), KEYS, _selected_databases, PLAIN),
    RiskRule(("replica-ignore-maxmemory",), KEYS, _evicting_replicas),
    RiskRule(("repl-diskless-load",), KEYS,
        _if_word("repl-diskless-load", "flush-before-load", "empties a replica before its new copy has arrived")),
    RiskRule(("replica-read-only",), KEYS,
        _if_word("replica-read-only", "no", "lets a demoted primary acknowledge writes that are lost"), PLAIN),

    RiskRule(("maxclients",), ACCESS, _too_few_clients),
    RiskRule(("maxmemory-clients",), ACCESS, _if_tiny("maxmemory-clients", "disconnects clients with long requests")),
    RiskRule((BUFFER_LIMITS,), ACCESS, _small_reply_buffer),
    RiskRule(("min-replicas-to-write",), ACCESS, _too_few_replicas),
    RiskRule(("cluster-node-timeout",), ACCESS, _short_node_timeout, CLUSTER),
    RiskRule(("cluster-link-sendbuf-limit",), ACCESS,
        _if_tiny("cluster-link-sendbuf-limit", "can cut the links between the nodes"), CLUSTER),
    RiskRule(("repl-timeout", "repl-ping-replica-period"), ACCESS, _short_replication_timeout),
    RiskRule(("replica-priority",), ACCESS, _unpromotable_replicas, SENTINEL),
    RiskRule(("replica-announced",), ACCESS,
        _if_word("replica-announced", "no", "makes Sentinels hide the replicas: readiness checks will fail"), SENTINEL),

    RiskRule(("appendonly", "save", "shutdown-on-sigterm"), DISK, _unsaved_writes),
    RiskRule(("shutdown-on-sigterm",), DISK,
        _if_word("shutdown-on-sigterm", "force", "lets a server stop although it cannot save its keys")),
    RiskRule(("shutdown-on-sigterm",), DISK,
        _if_word("shutdown-on-sigterm", "safe", "keeps `stop` from stopping primaries"), CLUSTER),
    RiskRule(("aof-load-truncated",), DISK,
        _if_word("aof-load-truncated", "no", "keeps a server from starting if it crashed in the middle of a write")),
)
# fmt: on


def judged_settings() -> set[str]:
    """Return the settings whose values the rules read."""
    return {*_DEFAULTS, *(name for row in COSTS for name in row.settings)}


def find_costs(cases: Iterable[ConfigChange], keys: Collection[str]) -> list[tuple[RiskKind, Risk]]:
    """Return the risks of the settings in `keys`. Each rule contributes at most one, preferring a fatal one."""
    names = set(map(usual_name, keys))
    servers = list(cases)
    found = []
    for row in COSTS:
        if names.isdisjoint(row.settings):
            continue
        affected = [case for case in servers if case.mode in row.modes]
        costs = [cost for cost in map(row.judge, affected) if cost]
        if costs:
            found.append((row.stake, max(costs, key=lambda cost: cost.fatal)))
    return found


def costs_of_start(spec: ClusterSpec, keys: Collection[str]) -> list[Risk]:
    """Return the risks of the given settings of a specification that apply regardless of the servers' data."""
    case = replace(ConfigChange.of(spec), new=True)
    return [cost for _, cost in find_costs([case], keys)]


def tightened(before: ConfigChange, after: ConfigChange) -> set[str]:
    """Return the settings whose new values may cause data loss, depending on the servers' data."""
    found = set()
    databases = after.databases_setting
    if 0 < after.number(databases) < before.number(databases):
        found.add(databases)
    same_policy = before.value("maxmemory-policy") == after.value("maxmemory-policy")
    no_less_room = evicts(before) and same_policy and after.number("maxmemory") >= before.number("maxmemory")
    if evicts(after) and not no_less_room:
        found |= {"maxmemory", "maxmemory-policy"}
    return found
