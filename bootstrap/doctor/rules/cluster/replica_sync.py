"""Finds replicas that are disconnected from their primary or have diverged from it."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    Configure,
    ForceFullSync,
    ManualAction,
    RepairAction,
    ReplaceDead,
    Restart,
    Turn,
)
from valkey_bootstrap.doctor.rules.full_sync import last_lines
from valkey_bootstrap.doctor.rules.last_copy import last_copy
from valkey_bootstrap.doctor.rules.server_health import refused_login, why_no_link
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, responding_servers

_LEAST_BYTES_FOR_A_KEY = 7
"""The fewest bytes of replication stream that can add or delete a key: one argument of `DEL`."""

_OWN_WRITES = {"replica-read-only": "no", "replica-ignore-maxmemory": "no"}
"""The values that let a replica modify its own keys. Both settings default to ``yes``."""


class Difference(NamedTuple):
    """The number of keys by which a replica differs from its primary, beyond what in-flight writes explain."""

    primary: str
    keys: int


def differences(views: Views) -> dict[str, Difference]:
    """Return the replicas that are in sync but whose key count differs from their primary's.

    One poll is not conclusive: a `FLUSHALL` may be in flight, and a node reports its offset and its key count in
    separate replies.
    """
    nodes = responding_servers(views)
    names = {view.id: name for name, view in nodes.items()}
    found = {}
    for name, replica in nodes.items():
        primary = names.get(replica.myself.primary or "")
        if primary is None or replica.link != "up":
            continue
        keys = _unexplained_keys(replica, nodes[primary])
        if keys > 0:
            found[name] = Difference(primary, keys)
    return found


def _unexplained_keys(replica: NodeView, primary: NodeView) -> int:
    databases = replica.keys.keys() | primary.keys.keys()
    differing = sum(abs(replica.keys.get(each, 0) - primary.keys.get(each, 0)) for each in databases)
    return differing - abs(primary.offset - replica.offset) // _LEAST_BYTES_FOR_A_KEY


def differing_copies(evidence: Evidence) -> Iterator[Finding]:
    """Find replicas whose key count differs in every poll and that are not catching up."""
    nodes = responding_servers(evidence.views)
    earlier = differences(evidence.before)
    for name, now in differences(evidence.views).items():
        if name not in earlier or earlier[name].primary != now.primary or _catches_up(earlier[name], now):
            continue
        replica, primary = nodes[name], nodes[now.primary]
        words = (
            f"has other keys than its primary {now.primary}, although it is in sync: a failover would make that true"
        )
        line = (
            f"{name} has {plural(replica.key_count, 'key')} at the offset {replica.offset}, "
            f"and {now.primary} has {primary.key_count} at {primary.offset}"
        )
        needs = (*_read_only(evidence, name), _refill(nodes, name, now.primary))
        yield Finding(name, "copy-differs", words, evidence=(line,), needs=needs)


def _catches_up(before: Difference, now: Difference) -> bool:
    """Return whether the difference has halved since the previous poll, as when both are deleting a migrated slot."""
    return 2 * now.keys <= before.keys


def _read_only(evidence: Evidence, replica: str) -> Iterator[RepairAction]:
    for key, value in _OWN_WRITES.items():
        if evidence.setting(replica, key) == value:
            yield Configure("let only its primary change its keys", key, "yes", evidence.alike(replica, key))


def _refill(nodes: Mapping[str, NodeView], replica: str, primary: str) -> ForceFullSync:
    """Return the action that resyncs the pair. The primary's keys win, as clients see them, unless it has none."""
    if not nodes[primary].keys:
        return ForceFullSync(f"let {primary} copy the keys", primary, successor=replica)
    words = "empty it for a full copy"
    if nodes[replica].key_count > nodes[primary].key_count:
        words = f"if its keys are the right ones, run `failover` for it instead; otherwise {words}"
    if nodes[replica].keys:
        words += f", which deletes the keys that {primary} does not have"
    return ForceFullSync(words, replica)


def last_copies(evidence: Evidence, agreement: HealthReport) -> Iterator[Finding]:
    """Apply `check_last_copy` to each shard."""

    def take_over(words: str, name: str) -> RepairAction:
        return ManualAction(f"{words}: {evidence.call('CLUSTER FAILOVER TAKEOVER', nodes=[name])}", Turn.RESCUE)

    nodes = responding_servers(evidence.views)
    unlinked = _without_link(evidence, agreement)
    for name, primary in nodes.items():
        if primary.slots:
            replicas = [each for each in unlinked if nodes[each].primary == primary.id]
            yield from last_copy(evidence, name, replicas, take_over)


def _without_link(evidence: Evidence, agreement: HealthReport) -> list[str]:
    """Return the replicas that are neither in sync nor syncing."""
    reported = [doubt.node for doubt in agreement.of("replication")]
    return list(dict.fromkeys([*reported, *evidence.refused_replicas]))


def unlinked_replicas(evidence: Evidence, agreement: HealthReport, stuck: Collection[str]) -> Iterator[Finding]:
    """Find replicas whose replication link is down. `check_connectivity` reports those that cannot reach the primary.

    The `stuck` replicas are skipped: other findings explain why their full sync does not finish.
    """
    nodes = responding_servers(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    for name in _without_link(evidence, agreement):
        if name in stuck:
            continue
        primary = names.get(nodes[name].myself.primary or "", "")
        refused = refused_login(evidence, name, primary, why_no_link(evidence, name))
        if refused:
            yield refused
        elif not _explained_elsewhere(evidence, name, primary):
            yield _link_down(evidence, name, primary)


def _link_down(evidence: Evidence, replica: str, primary: str) -> Finding:
    words = f"its replication link to {primary or 'its primary'} is down"
    finding = Finding(replica, "replication-down", words, evidence=last_lines(evidence, replica, primary))
    if not primary:
        return replace(finding, needs=(ReplaceDead(), CompleteFormation("give it a primary")))
    if evidence.cluster:
        return replace(finding, needs=(Restart("restart it, which restores its settings", replica),))
    return replace(finding, repair=f"see the logs of {replica} and {primary}")


def _explained_elsewhere(evidence: Evidence, replica: str, primary: str) -> bool:
    """Return whether the primary is unresponsive or unreachable from its replica. Other rules report both."""
    nodes = responding_servers(evidence.views)
    if not primary:
        gone = nodes[replica].peers.get(nodes[replica].myself.primary or "")
        return len(nodes) < len(evidence.views) or (gone is not None and bool(gone.slots))
    dials = [dial for dial in evidence.dials if (dial.node, dial.port) == (primary, "data") and dial.among_servers]
    return any(dial.source in (replica, "") and dial.outcome != "open" for dial in dials)
