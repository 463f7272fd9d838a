"""Finds replicas that have other keys than their primary, although they have got all of its writes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.needs import Complete, Configure, Direct, Need
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.reconcile.rules.views import NodeView, Views, answering_nodes

_LEAST_BYTES_FOR_A_KEY = 7
"""The fewest bytes that a replica gets for a key that is added or deleted: one argument of `DEL`."""

_OWN_WRITES = {"replica-read-only": "no", "replica-ignore-maxmemory": "no"}
"""The values with which a replica changes its keys by itself. Both settings have the default ``yes``."""


class Difference(NamedTuple):
    """By how many keys a replica differs from its primary, beyond what the writes that are on their way explain."""

    primary: str
    keys: int


def differences(views: Views) -> dict[str, Difference]:
    """Return the replicas that are in sync, and have other numbers of keys than their primaries.

    One poll proves nothing: a `FLUSHALL` may be on its way, and a node reports its offset and its keys in two replies.
    """
    nodes = answering_nodes(views)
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
    """Find the replicas that differ in all polls, and do not catch up."""
    nodes = answering_nodes(evidence.views)
    earlier = differences(evidence.before)
    for name, now in differences(evidence.views).items():
        if name not in earlier or earlier[name].primary != now.primary or _catches_up(evidence, name, now.primary):
            continue
        replica, primary = nodes[name], nodes[now.primary]
        words = (
            f"has other keys than its primary {now.primary}, although it is in sync: a failover would make that true"
        )
        line = (
            f"{name} has {plural(replica.key_count, 'key')} at the offset {replica.offset}, "
            f"and {now.primary} has {primary.key_count} at {primary.offset}"
        )
        needs = (*_read_only(evidence, name), *_refill(evidence, name, now.primary))
        yield Finding(name, "copy-differs", words, evidence=(line,), needs=needs)


def _catches_up(evidence: Evidence, replica: str, primary: str) -> bool:
    """Return whether the difference has halved since the earlier poll, as while both delete a moved slot."""
    now = answering_nodes(evidence.views)
    before = answering_nodes(evidence.before)
    return 2 * _unexplained_keys(now[replica], now[primary]) <= _unexplained_keys(before[replica], before[primary])


def _read_only(evidence: Evidence, replica: str) -> Iterator[Need]:
    for key, value in _OWN_WRITES.items():
        if evidence.setting(replica, key) == value:
            yield Configure("let only its primary change its keys", key, "yes", evidence.alike(replica, key))


def _refill(evidence: Evidence, replica: str, primary: str) -> Iterator[Need]:
    """Only a replica that was reset asks for a full copy. Any other goes on from its offset."""
    reset = evidence.call("CLUSTER RESET SOFT", nodes=[replica])
    yield Direct(f"empty it, which deletes the keys that {primary} does not have: {reset}")
    yield Complete("let it copy its primary again")
