"""Checks the responding servers for wrong roles, broken replication links and refused writes."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Finding, Level, NodeDetails
from valkey_bootstrap.doctor.repair_actions import AwaitFailover, Configure, Wait
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules.error_replies import explain
from valkey_bootstrap.doctor.rules.full_sync import is_served, last_lines, progress
from valkey_bootstrap.doctor.rules.server_health import refused_login, why_no_link
from valkey_bootstrap.planning.text import listing, plural
from valkey_bootstrap.reconcile.rules.replication_health import copying_replicas
from valkey_bootstrap.reconcile.rules.topology import best_copy
from valkey_bootstrap.reconcile.rules.views import PollFailure


def unready_level(evidence: ReplicationEvidence) -> Level:
    """Return the level of a finding that affects only failover.

    `status` still reports a managed deployment as healthy in that case. For external Sentinels, the doctor is the only
    check.
    """
    return "warning" if evidence.cluster else "error"


def wrong_roles(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find a missing primary, a second primary, and replicas of the wrong server."""
    servers = evidence.answering_servers
    primary = evidence.primary
    if primary is None:
        yield from _no_primary(evidence)
        return
    for name, view in servers.items():
        if primary in (name, view.follows):
            continue
        follow = evidence.replicaof(primary, [name]) + evidence.in_file
        if not evidence.cluster and _is_failing_over(evidence):
            cause = "wrong-primary" if view.follows else "two-primaries"
            wait = AwaitFailover("wait until the Sentinels have finished it")
            yield Finding(name, cause, f"does not follow {primary}: a failover is in progress", needs=(wait,))
        elif view.follows is None:
            words = f"is a second primary beside {primary}: what clients write to it will be lost"
            advice = f"give up its own writes, and make it a replica of {primary}"
            seen = (f"it has {plural(view.key_count, 'key')}", *_named_by(evidence, primary))
            need = evidence.start_or(advice, f"{advice}: {follow}")
            yield Finding(name, "two-primaries", words, setting="replicaof", evidence=seen, needs=(need,))
        else:
            need = evidence.start_or("give it its primary", f"give it its primary: {follow}")
            words = f"follows {view.follows} instead of {primary}"
            yield Finding(name, "wrong-primary", words, setting="replicaof", needs=(need,))


def _is_failing_over(evidence: ReplicationEvidence) -> bool:
    """Return whether a Sentinel has promoted a replica and is reconfiguring the other servers."""
    primaries = [name for name, view in evidence.answering_servers.items() if view.follows is None]
    return any("promoted" in report.faults for name in primaries for report in evidence.reports_on(name).values())


def _named_by(evidence: ReplicationEvidence, primary: str) -> Iterator[str]:
    naming = [name for name, view in evidence.answering_sentinels.items() if view.named == primary]
    if naming:
        yield f"{primary} is the primary for {listing(naming, 3)}"


def lost_primary(evidence: ReplicationEvidence) -> str:
    """Return the unresponsive server that Sentinels or replicas consider the primary, or "" if there is none."""
    awaited = [view.named for view in evidence.answering_sentinels.values()]
    awaited += [view.follows for view in evidence.answering_servers.values()]
    return next((name for name in awaited if name and isinstance(evidence.views.get(name), PollFailure)), "")


def future_primary(evidence: ReplicationEvidence) -> str:
    """Return the server that will be the primary after the usual repairs. At least one server must respond."""
    servers = evidence.answering_servers
    known = evidence.primary or evidence.chosen or lost_primary(evidence)
    named = [view.named for view in evidence.answering_sentinels.values() if view.named in servers]
    return known or next(filter(None, named), None) or best_copy(list(servers), servers)


def _no_primary(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Report that all servers are replicas, unless they wait for an unresponsive one, which has its own finding."""
    servers = evidence.answering_servers
    if not servers or lost_primary(evidence):
        return
    chosen = future_primary(evidence)
    promote = f"promote {chosen}: {evidence.change('REPLICAOF NO ONE', nodes=[chosen])}"
    need = evidence.start_or("let the right one lead", promote)
    seen = tuple(f"{name} follows {view.follows}" for name, view in servers.items())
    yield Finding("", "no-primary", "all servers are replicas", setting="replicaof", evidence=seen, needs=(need,))


def unlinked_replicas(evidence: ReplicationEvidence, blamed: Collection[str]) -> Iterator[Finding]:
    """Find replicas that are disconnected from a working primary."""
    primary = evidence.primary
    if primary is None or primary in blamed:
        return
    for name, view in evidence.answering_servers.items():
        if name == primary or name in blamed or view.link == "up":
            continue
        if is_syncing(evidence, name):
            yield _still_copying(evidence, name, primary)
            continue
        refused = refused_login(evidence, name, primary, why_no_link(evidence, name))
        if refused is not None:
            yield replace(refused, needs=(*refused.needs, Wait("wait until it is in sync")))
            continue
        words = f"its replication link to {primary} is down"
        repair = f"see the logs of {name} and {primary}"
        finding = Finding(name, "replication-down", words, repair, evidence=last_lines(evidence, name, primary))
        yield evidence.restart_if_managed(finding, "restores its settings")


def is_syncing(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether a disconnected replica only needs more time. A rejected replica may also report a full sync."""
    if name in evidence.refused_replicas:
        return False
    watch = evidence.copies.get(name)
    if watch is None:
        return evidence.answering_servers[name].copying or name in copying_replicas(evidence.views)
    return progress(evidence, name) == "advances" or is_served(watch)


def _still_copying(evidence: ReplicationEvidence, name: str, primary: str) -> Finding:
    words = f"has no complete copy of {primary} yet"
    if evidence.sentinels:
        words += ", but the Sentinels would promote it"
    return Finding(name, "no-copy", words, level=unready_level(evidence), needs=(Wait("wait until it is in sync"),))


def later_logins(evidence: ReplicationEvidence, blamed: Collection[str]) -> Iterator[Finding]:
    """Find a wrong `masterauth` that has no effect yet: on the primary, or on a replica that is still connected."""
    primary = evidence.primary
    if primary is None or primary in blamed:
        return
    for name, wrong in evidence.wrong_logins.items():
        if name in blamed or wrong == "no-user":
            continue
        finding = refused_login(evidence, name, primary, ())
        if finding is not None:
            when = "as a replica, after a failover" if name == primary else "again, once its link breaks"
            yield replace(finding, text=f"could not log in {when}", level="warning")


def refused_writes(evidence: ReplicationEvidence) -> Iterator[Finding]:
    for name, reply in evidence.refusals.items():
        if reply.startswith("NOREPLICAS"):
            yield _too_few_in_sync(evidence, name, reply)
            continue
        finding = explain(evidence, name, reply)
        if finding.cause == "memory-full" and finding.repair:
            finding = replace(finding, repair="delete keys, or give its machine more memory")
        yield finding


def _too_few_in_sync(evidence: ReplicationEvidence, name: str, reply: str) -> Finding:
    key = "min-replicas-to-write"
    words = "refuses writes: too few of its replicas are in sync"
    finding = Finding(name, "too-few-in-sync", words, setting=key, evidence=(reply,))
    replicas = len(evidence.nodes) - len(evidence.sentinels) - 1
    in_sync = evidence.details.get(name, NodeDetails()).number("min_slaves_good_slaves")
    if in_sync < replicas and int(evidence.setting(name, key) or 0) <= replicas:
        return replace(finding, needs=(Wait("wait until its replicas are in sync"),))
    # After a failover, one server is missing.
    value = str(max(replicas - 1, 0))
    need = Configure("allow writes with the replicas that it has", key, value, evidence.alike(name, key))
    return replace(finding, needs=(need,))
