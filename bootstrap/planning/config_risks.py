"""Detects settings that servers accept, but that put keys, access or persistence at risk.

`RISK_RULES` has a rule for each such setting, and is used by `create`, `set` and `serve`. A value is rejected only if
it would immediately delete all keys of a server, or lock this tool out. Anything else is the user's choice, and only
causes a warning.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from valkey_bootstrap.planning.modes import Mode
from valkey_bootstrap.planning.resource_usage import ResourceUsage
from valkey_bootstrap.planning.server_config import DEFAULT_SETTINGS, aof_enabled, persistence_disabled
from valkey_bootstrap.planning.settings import BUFFER_LIMITS, canonical_name, limits_by_class, normalize_settings
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.text import MEGABYTE, listing, megabytes, plural

_MIN_SERVER_BYTES = MEGABYTE
"""No supported server needs less memory than this when it is empty."""

_TYPICAL_SERVER_BYTES = 3 * MEGABYTE
"""The memory that an empty Valkey server needs."""

_SMALL_BACKLOG = {"repl-backlog-size": "1mb"}

_OWN_CONNECTIONS = 2
"""How many connections this tool opens to a node during the readiness check."""

_SENTINEL_CONNECTIONS = 2
"""How many connections a Sentinel holds to each server: one for commands, and one for its subscription."""

_MIN_NODE_TIMEOUT = 100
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


SettingsFormatter = Callable[[Mapping[str, str]], str]
"""Formats settings the way the user would pass them, for example as a command line."""


def format_set_flags(settings: Mapping[str, str]) -> str:
    """The `SettingsFormatter` of `create` and `serve`."""
    return " ".join(f"--set {key}={value}" for key, value in settings.items())


@dataclass(frozen=True, slots=True)
class Risk:
    """The risk that a setting's value poses.

    Args:
        message: a sentence that begins with the setting.
        fatal: whether the value would immediately delete all keys, or lock this tool out.
        suggested: the values that the user probably intended.
        advice: any other remedy.
        locks_out: whether a fatal value would lock this tool out, rather than delete keys.
    """

    message: str
    fatal: bool = False
    suggested: Mapping[str, str] = field(default_factory=dict)
    advice: str = ""
    locks_out: bool = False

    def hint(self, formatter: SettingsFormatter) -> str:
        """Return the suggested remedy, "" if there is none."""
        if not self.suggested:
            return self.advice
        question = f"did you mean `{formatter(self.suggested)}`?"
        if self.advice:
            return f"{self.advice}; or {question}"
        return question

    def as_warning(self, formatter: SettingsFormatter) -> str:
        """Return the message followed by its hint."""
        return "; ".join(filter(None, (self.message, self.hint(formatter))))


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
    def from_spec(cls, spec: ClusterSpec) -> ConfigChange:
        """Return the change that represents all servers of a specification."""
        return cls(spec.settings, spec.nodes, spec.replicas_each, mode=spec.mode, sentinels=spec.sentinel_count)

    @property
    def databases_setting(self) -> str:
        """The setting that controls the number of databases in this mode. The server ignores the other one."""
        return "cluster-databases" if self.mode == "cluster" else "databases"

    def value(self, name: str) -> str:
        """Return the normalized value of a setting, given its canonical name."""
        return normalize_settings({**_DEFAULTS, **self.settings}).get(name, "")

    def number(self, name: str) -> int:
        """Return a setting as an integer. A non-numeric value counts as 0, since the server rejects it anyway."""
        value = self.value(name)
        return int(value) if value.isdecimal() else 0


# Risks to keys.


def _check_maxmemory(change: ConfigChange) -> Risk | None:
    limit = change.number("maxmemory")
    usage = change.usage
    # Replicas leave it to their primaries to evict keys.
    if limit == 0 or (usage and not usage.is_primary):
        return None
    needed = _MIN_SERVER_BYTES
    if usage:
        needed = usage.bytes_without_keys(max_backlog=change.number("repl-backlog-size"))
    if limit < needed:
        return _insufficient_memory_risk(change, limit, needed)
    if usage is None or limit >= usage.used_bytes:
        return None
    too_small = f"maxmemory is less than the {megabytes(usage.used_bytes)} that {change.node} uses"
    if not _evictable_keys(change, usage):
        return Risk(f"{too_small}: it will reject writes")
    if change.stopped:
        return Risk(f"{too_small}: it will evict keys when it starts")
    # The command reports the number of evicted keys afterwards.
    return None


def _insufficient_memory_risk(change: ConfigChange, limit: int, needed: int) -> Risk:
    """Return the risk of a memory limit that even an empty server exceeds."""
    suggested = _suggest_memory_settings(change, limit, needed)
    usage = change.usage
    if usage is None:
        message = f"maxmemory of {megabytes(limit)} is less than an empty server needs: it cannot hold any keys"
        # The readiness check of a new cluster writes a key.
        return Risk(message, fatal=change.new, suggested=suggested)
    too_small = f"maxmemory of {megabytes(limit)} is less than the {megabytes(needed)} that {change.node} needs"
    too_small += " without keys"
    if usage.backlog_bytes > MEGABYTE:
        too_small += ", including its replication backlog"
    evictable = _evictable_keys(change, usage)
    if evictable == usage.keys > 0:
        return Risk(f"{too_small}: it would evict every key", fatal=True, suggested=suggested)
    if evictable:
        return Risk(f"{too_small}: it will evict every key with a TTL and reject writes", suggested=suggested)
    return Risk(f"{too_small}: it will reject writes", suggested=suggested)


def _suggest_memory_settings(change: ConfigChange, limit: int, needed: int) -> dict[str, str]:
    """Return the values that the user probably intended, given a limit that leaves no memory for keys."""
    # Case 1: the unit is missing or too small.
    match = re.fullmatch(r"(?P<number>\d+)(b|k|kb)?", change.settings.get("maxmemory", "").lower())
    if match and limit < _MIN_SERVER_BYTES // 2 and int(match["number"]) * MEGABYTE > needed:
        return {"maxmemory": f"{match['number']}mb"}
    # Case 2: the replication backlog uses up the memory.
    if change.usage and limit > change.usage.bytes_without_keys(max_backlog=MEGABYTE):
        return _SMALL_BACKLOG
    used = change.usage.used_bytes if change.usage else needed
    return {"maxmemory": f"{2 * used // MEGABYTE + 1}mb"}


def _check_backlog_growth(change: ConfigChange) -> Risk | None:
    """Check that `maxmemory` allows for the replication backlog, which grows with writes and counts against it."""
    limit = change.number("maxmemory")
    backlog = change.number("repl-backlog-size")
    needed_now = change.usage.bytes_without_keys(max_backlog=backlog) if change.usage else _MIN_SERVER_BYTES
    if not change.replicas or not needed_now <= limit < _TYPICAL_SERVER_BYTES + backlog:
        return None
    text = f"maxmemory of {megabytes(limit)} leaves no room for keys once the backlog has grown to {megabytes(backlog)}"
    return Risk(text, suggested=_SMALL_BACKLOG if backlog > MEGABYTE else {})


def eviction_enabled(change: ConfigChange) -> bool:
    """Return whether a server evicts keys when its memory is full."""
    return change.number("maxmemory") > 0 and change.value("maxmemory-policy") != "noeviction"


def _evictable_keys(change: ConfigChange, usage: ResourceUsage) -> int:
    policy = change.value("maxmemory-policy")
    if policy.startswith("allkeys"):
        return usage.keys
    if policy.startswith("volatile"):
        return usage.expiring_keys
    return 0


def _check_database_count(change: ConfigChange) -> Risk | None:
    databases = change.number(change.databases_setting)
    if change.usage is None or databases == 0:
        return None
    removed = [f"db{number}" for number in change.usage.databases if number >= databases]
    if not removed:
        return None
    return Risk(
        f"{change.node} has keys in {listing(removed)}, which would be lost",
        fatal=True,
        suggested={change.databases_setting: str(max(change.usage.databases) + 1)},
        advice="move them to another database, or delete them",
    )


def _check_selected_databases(change: ConfigChange) -> Risk | None:
    """Check for clients in databases that would be removed.

    A database can be empty but in use, for example by a queue. Restarted servers would apply its writes to db0.
    """
    databases = change.number(change.databases_setting)
    removed = [f"db{number}" for number in sorted(change.selected) if number >= databases]
    if databases == 0 or not removed:
        return None
    return Risk(
        f"{change.node} has clients in {listing(removed)}, whose writes would end up in db0",
        suggested={change.databases_setting: str(max(change.selected) + 1)},
        advice="disconnect them first",
    )


def _check_replica_eviction(change: ConfigChange) -> Risk | None:
    if change.value("replica-ignore-maxmemory") == "no" and eviction_enabled(change):
        return Risk("replica-ignore-maxmemory no lets replicas evict keys that their primaries keep")
    return None


# Risks to access.


def _internal_connections(change: ConfigChange) -> dict[str, int]:
    """Return the connections from other nodes that count against a primary's `maxclients`, by kind."""
    if change.mode == "cluster":
        # Each node has two cluster bus links to every other one.
        return {"links": 2 * (change.nodes - 1), "replicas": change.replicas}
    return {"Sentinels": _SENTINEL_CONNECTIONS * change.sentinels, "replicas": change.replicas}


def _check_maxclients(change: ConfigChange) -> Risk | None:
    limit = change.number("maxclients")
    internal = _internal_connections(change)
    internal_total = sum(internal.values())
    used = internal_total
    if change.usage:
        used = max(used, change.usage.connections)
    if limit == 0 or limit >= used + _OWN_CONNECTIONS:
        return None
    consumers = [kind for kind, count in internal.items() if count]
    if used > internal_total:
        consumers.append("connected clients")
    reason = f"it needs {_OWN_CONNECTIONS} connections"
    if consumers:
        reason = f"{' and '.join(consumers)} use {used}, and it needs {_OWN_CONNECTIONS} more"
    return Risk(
        f"maxclients {limit} would lock this tool out: {reason}",
        fatal=True,
        suggested={"maxclients": str(max(limit + internal_total, used) + _OWN_CONNECTIONS)},
        locks_out=True,
    )


def _check_node_timeout(change: ConfigChange) -> Risk | None:
    timeout = change.number("cluster-node-timeout")
    if 0 < timeout < _MIN_NODE_TIMEOUT:
        message = f"cluster-node-timeout {timeout} is in milliseconds: nodes will mark each other as failed"
        return Risk(message, suggested={"cluster-node-timeout": str(timeout * 1000)})
    return None


def _check_repl_timeout(change: ConfigChange) -> Risk | None:
    period = change.number("repl-ping-replica-period")
    if change.replicas and 0 < change.number("repl-timeout") <= period:
        return Risk(f"repl-timeout does not exceed the {period} s ping interval: idle replicas will disconnect")
    return None


def _check_min_replicas(change: ConfigChange) -> Risk | None:
    needed = change.number("min-replicas-to-write")
    if needed > change.replicas:
        replicas = plural(change.replicas, "replica")
        return Risk(f"min-replicas-to-write {needed} makes a primary with {replicas} reject all writes")
    return None


def _check_replica_priority(change: ConfigChange) -> Risk | None:
    if change.replicas and change.value("replica-priority") == "0":
        return Risk("no automatic failover: Sentinel never promotes a replica with replica-priority 0")
    return None


def _check_output_buffer(change: ConfigChange) -> Risk | None:
    match limits_by_class(change.value(BUFFER_LIMITS)).get("normal", "").split():
        case [_, hard_limit, *_] if hard_limit.isdecimal() and 0 < int(hard_limit) < MEGABYTE:
            return Risk(f"{BUFFER_LIMITS} of {megabytes(int(hard_limit))} disconnects clients with large replies")
        case _:
            return None


# Risks to persistence.


def _check_persistence(change: ConfigChange) -> Risk | None:
    if change.new:
        return None
    if persistence_disabled(change.settings):
        return Risk("persistence is now disabled: these servers lose their keys when they stop")
    if not aof_enabled(change.settings):
        return Risk("without appendonly, a server that crashes loses the writes since its last snapshot")
    return None


# The rule table.

RiskCheck = Callable[[ConfigChange], Risk | None]


def _warn_if(setting: str, token: str, effect: str) -> RiskCheck:
    """Return a check that reports a risk if the setting's value contains `token`."""

    def check(change: ConfigChange) -> Risk | None:
        if token in change.value(setting).split():
            return Risk(f"{setting} {token} {effect}")
        return None

    return check


def _if_tiny(setting: str, effect: str) -> RiskCheck:
    """Return a check that reports a size so small that its unit was probably forgotten."""

    def check(change: ConfigChange) -> Risk | None:
        size = change.number(setting)
        if 0 < size < MEGABYTE:
            return Risk(f"{setting} of {megabytes(size)} {effect}")
        return None

    return check


CLUSTER: tuple[Mode, ...] = ("cluster",)
NON_CLUSTER: tuple[Mode, ...] = ("standalone", "sentinel")
SENTINEL: tuple[Mode, ...] = ("sentinel",)


class RiskRule(NamedTuple):
    """A check, the settings that trigger it, and the modes in which it applies."""

    settings: tuple[str, ...]
    check: RiskCheck
    modes: tuple[Mode, ...] = (*CLUSTER, *NON_CLUSTER)


# fmt: off
RISK_RULES = (
    RiskRule(("maxmemory", "maxmemory-policy"), _check_maxmemory),
    RiskRule(("maxmemory", "repl-backlog-size"), _check_backlog_growth),
    RiskRule(("cluster-databases",), _check_database_count, CLUSTER),
    RiskRule(("cluster-databases",), _check_selected_databases, CLUSTER),
    RiskRule(("databases",), _check_database_count, NON_CLUSTER),
    RiskRule(("databases",), _check_selected_databases, NON_CLUSTER),
    RiskRule(("replica-ignore-maxmemory",), _check_replica_eviction),
    RiskRule(("repl-diskless-load",),
        _warn_if("repl-diskless-load", "flush-before-load", "empties a replica before its full sync has finished")),
    RiskRule(("replica-read-only",),
        _warn_if("replica-read-only", "no", "lets a demoted primary acknowledge writes that get lost"), NON_CLUSTER),

    RiskRule(("maxclients",), _check_maxclients),
    RiskRule(("maxmemory-clients",), _if_tiny("maxmemory-clients", "disconnects clients with large requests")),
    RiskRule((BUFFER_LIMITS,), _check_output_buffer),
    RiskRule(("min-replicas-to-write",), _check_min_replicas),
    RiskRule(("cluster-node-timeout",), _check_node_timeout, CLUSTER),
    RiskRule(("cluster-link-sendbuf-limit",),
        _if_tiny("cluster-link-sendbuf-limit", "can drop cluster bus links"), CLUSTER),
    RiskRule(("repl-timeout", "repl-ping-replica-period"), _check_repl_timeout),
    RiskRule(("replica-priority",), _check_replica_priority, SENTINEL),
    RiskRule(("replica-announced",),
        _warn_if("replica-announced", "no", "makes Sentinels hide the replicas: readiness checks will fail"), SENTINEL),

    RiskRule(("appendonly", "save", "shutdown-on-sigterm"), _check_persistence),
    RiskRule(("shutdown-on-sigterm",),
        _warn_if("shutdown-on-sigterm", "force", "lets a server stop even if it cannot save its keys")),
    RiskRule(("shutdown-on-sigterm",),
        _warn_if("shutdown-on-sigterm", "safe", "keeps `stop` from stopping primaries"), CLUSTER),
    RiskRule(("aof-load-truncated",),
        _warn_if("aof-load-truncated", "no", "keeps a server from starting if it crashed in the middle of a write")),
)
# fmt: on


def checked_settings() -> set[str]:
    """Return the settings whose values the rules read."""
    return {*_DEFAULTS, *(name for rule in RISK_RULES for name in rule.settings)}


def find_risks(changes: Iterable[ConfigChange], keys: Collection[str]) -> list[Risk]:
    """Return the risks of the settings in `keys`. Each rule contributes at most one, preferring a fatal one."""
    names = set(map(canonical_name, keys))
    servers = list(changes)
    results = []
    for rule in RISK_RULES:
        if names.isdisjoint(rule.settings):
            continue
        affected = [change for change in servers if change.mode in rule.modes]
        risks = [risk for risk in map(rule.check, affected) if risk]
        if risks:
            results.append(max(risks, key=lambda risk: risk.fatal))
    return results


def find_startup_risks(spec: ClusterSpec, keys: Collection[str]) -> list[Risk]:
    """Return the risks of the given settings of a specification that apply regardless of the servers' data."""
    change = replace(ConfigChange.from_spec(spec), new=True)
    return find_risks([change], keys)


def tightened_settings(before: ConfigChange, after: ConfigChange) -> set[str]:
    """Return the settings whose new values may cause data loss, depending on the servers' data."""
    names = set()
    databases = after.databases_setting
    if 0 < after.number(databases) < before.number(databases):
        names.add(databases)
    same_policy = before.value("maxmemory-policy") == after.value("maxmemory-policy")
    no_stricter = eviction_enabled(before) and same_policy and after.number("maxmemory") >= before.number("maxmemory")
    if eviction_enabled(after) and not no_stricter:
        names |= {"maxmemory", "maxmemory-policy"}
    return names
