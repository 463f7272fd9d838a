"""Finds the server with the last copy of the keys, if the other repairs would empty it."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.repair_actions import AwaitFailover, Promote
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules.full_sync import sync_progress
from valkey_bootstrap.doctor.rules.last_copy import check_last_copy
from valkey_bootstrap.doctor.rules.not_running import NOT_CONNECTED
from valkey_bootstrap.doctor.rules.replication.roles import is_syncing, predict_primary
from valkey_bootstrap.doctor.rules.replication.sentinels import failover_advice
from valkey_bootstrap.reconcile.rules.topology import freshest_replica
from valkey_bootstrap.reconcile.rules.views import PollFailure
from valkey_bootstrap.text import plural


def check_last_copies(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Report a server that holds the last copy of the keys. The first matching case wins."""
    servers = evidence.responding_servers
    if not any(view.keys for view in servers.values()):
        return
    primary = predict_primary(evidence)

    # Case 1: the primary responds, so its keys can be counted.
    if primary in servers:
        unlinked = [name for name in servers if name != primary and not _is_synced_or_syncing(evidence, name, primary)]
        yield from check_last_copy(evidence, primary, unlinked, partial(Promote, old_primary=primary))

    # Case 2: `start` would start it with empty files.
    elif evidence.cluster:
        if _would_start_empty(evidence, primary):
            name = _best_successor(evidence)
            keys = plural(servers[name].key_count, "key")
            message = f"has {keys}, but the data files of its primary {primary} have none"
            action = Promote(f"unless they were deleted intentionally, let {name} take over", name, primary)
            yield Finding(name, "last-copy", message, needs=(action,))

    # Case 3: an external primary is down, and nothing is known of its files.
    elif _is_down(evidence, primary):
        yield _report_primary_down(evidence, primary)


def _is_synced_or_syncing(evidence: ReplicationEvidence, name: str, primary: str) -> bool:
    """Return whether a server is in sync with the primary, or will be before a user could intervene."""
    view = evidence.responding_servers[name]
    if view.follows != primary:
        return False
    if name in evidence.syncs and sync_progress(evidence, name) in ("repeats", "stands"):
        return False
    return view.link == "up" or is_syncing(evidence, name)


def _would_start_empty(evidence: ReplicationEvidence, primary: str) -> bool:
    shard = evidence.shard
    if shard is None or primary in shard.unresponsive or evidence.lost_files.get(primary) == "damaged":
        return False
    return not shard.files_of(primary).has_data


def _is_down(evidence: ReplicationEvidence, primary: str) -> bool:
    """Return whether neither this machine nor any node has a connection to the primary."""
    view = evidence.views.get(primary)
    if (
        not isinstance(view, PollFailure)
        or view.code not in NOT_CONNECTED
        or evidence.is_reachable_by_sentinels(primary)
    ):
        return False
    servers = evidence.responding_servers
    return not any(server.link == "up" and server.follows not in servers for server in servers.values())


def _best_successor(evidence: ReplicationEvidence) -> str:
    with_keys = {name: view for name, view in evidence.responding_servers.items() if view.keys}
    return freshest_replica(with_keys, with_keys)


def _report_primary_down(evidence: ReplicationEvidence, primary: str) -> Finding:
    name = _best_successor(evidence)
    keys = plural(evidence.responding_servers[name].key_count, "key")
    message = f"has {keys}, and will lose them if its primary {primary} restarts without its data"
    pending = failover_advice(evidence, primary)
    if pending:
        return Finding(name, "last-copy", message, needs=(AwaitFailover(f"do not start {primary} yet, and {pending}"),))
    loss = "discard any writes it has not received"
    advice = f"unless {primary} can come back with all its data, let {name} take over, and {loss}"
    return Finding(name, "last-copy", message, needs=(Promote(advice, name, primary),))
