"""Finds out from its error reply why a server refuses writes or every command."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence, Finding, NodeDetails, Turn
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.planning.text import MEGABYTE, listing
from valkey_bootstrap.reconcile.rules.agreement import agree
from valkey_bootstrap.reconcile.rules.verdict import lost_redundancy
from valkey_bootstrap.reconcile.rules.views import answering_nodes
from valkey_bootstrap.reconcile.rules.writes import NO_ANSWER, PROBE_KEY

_USABLE_MEMORY = 0.75
"""The share of the memory of a machine or a container that servers may fill."""

REPAIR_DISK = "free some space, and make its folder writable"
REPAIR_SNAPSHOTS = f"{REPAIR_DISK}; or, if its log says `fork`, set `vm.overcommit_memory=1` on its machine"


def refused_writes(evidence: Evidence) -> Iterator[Finding]:
    for name, words in evidence.refusals.items():
        yield explain(evidence, name, words)


def explain(evidence: Evidence, name: str, words: str) -> Finding:
    """Explain the error reply, or `NO_ANSWER`, of a node that refused a write or every command."""
    return replace(_explain_reply(evidence, name, words), evidence=(words,))


def _explain_reply(evidence: Evidence, name: str, reply: str) -> Finding:  # noqa: PLR0911 - one for each error
    # Only the setting that causes the refusal is changed for good (`Evidence.change`). Other cures use `Evidence.call`.
    match reply.partition(" ")[0]:
        case "NOREPLICAS":
            return _too_few_in_sync(evidence, name)
        case "OOM":
            return _memory_full(evidence, name)
        case "MISCONF":
            return _cannot_save(evidence, name, reply)
        case "NOPERM":
            return _may_not_write(evidence, name, reply)
        case "BUSY":
            kind = "FUNCTION" if "FUNCTION KILL" in reply else "SCRIPT"
            repair = f"stop it: {evidence.call(kind, 'KILL', node=name)}"
            return Finding(name, "busy", f"runs a {kind.lower()} that does not end", repair)
        case "LOADING":
            return Finding(name, "loading", "is still loading its data", "wait until it has loaded everything")
        case _ if reply == NO_ANSWER:
            repair = f"end the pause: {evidence.call('CLIENT UNPAUSE', node=name)}"
            return Finding(name, "writes-paused", "answers reads, but not writes: they are paused", repair)
        case _:
            turn = evidence.if_managed(Turn.START)
            return Finding(name, "refuses", f"refuses commands: {reply}", see_log(name), turn=turn)


def _too_few_in_sync(evidence: Evidence, name: str) -> Finding:
    setting = "min-replicas-to-write"
    lagging = _lagging(evidence, name)
    if lagging:
        repair = f"it takes writes again when these replicas are in sync: {listing(lagging)}"
    else:
        change = evidence.change("CONFIG SET", setting, str(_replicas_in_sync(evidence, name)), node=name)
        repair = f"add a replica, or allow writes with those that it has: {change}"
    return Finding(name, "too-few-in-sync", "refuses writes: too few of its replicas are in sync", repair, setting)


def _memory_full(evidence: Evidence, name: str) -> Finding:
    limit = _doubled_memory(evidence, name)
    if limit:
        repair = f"delete keys, or allow it more memory: {evidence.change('CONFIG SET maxmemory', limit, node=name)}"
    else:
        repair = "delete keys, or add primaries on other machines"
    return Finding(name, "memory-full", "refuses writes: its memory is full", repair, "maxmemory")


def _cannot_save(evidence: Evidence, name: str, reply: str) -> Finding:
    if "AOF" in reply:
        repair = REPAIR_DISK
    else:
        meanwhile = "until then, allow writes without snapshots, and set this back to yes afterwards"
        call = evidence.call("CONFIG SET stop-writes-on-bgsave-error no", node=name)
        repair = f"{REPAIR_SNAPSHOTS}; {meanwhile}: {call}"
    return Finding(name, "cannot-save", "refuses writes: it cannot save data to its disk", repair, "dir")


def _may_not_write(evidence: Evidence, name: str, reply: str) -> Finding:
    if " command" in reply:
        advice = "allow the user to write"
        permission = "+@write"
    elif evidence.cluster and not evidence.watcher:
        advice = "allow the user all keys"
        permission = "~*"
    else:
        # Which keys another user needs is not known.
        advice = "allow the user its own keys and the key of this test"
        permission = f"~*{PROBE_KEY}"
    change = evidence.change("ACL SETUSER", evidence.user, permission, node=name)
    return Finding(name, "acl-no-writes", f"refuses writes of the user {evidence.user}", f"{advice}: {change}", "ACL")


def _lagging(evidence: Evidence, name: str) -> list[str]:
    """Return the replicas that a primary lacks: they do not answer, are not connected to it, or have left it.

    Other findings say why.
    """
    nodes = answering_nodes(evidence.views)
    ids = {view.id: each for each, view in nodes.items()}
    lines = [peer for view in nodes.values() for peer in view.peers.values() if ids.get(peer.primary or "") == name]
    lacking = {
        ids.get(peer.id) or evidence.silent_at(peer) or str(peer.address)
        for peer in lines
        if "noaddr" not in peer.flags and (peer.id not in ids or nodes[ids[peer.id]].link != "up")
    }
    gaps = lost_redundancy(evidence.views, agree(evidence.views))
    return sorted(lacking | {gap.spare for gap in gaps if gap.spare and gap.primary == name})


def _replicas_in_sync(evidence: Evidence, name: str) -> int:
    """Return how many replicas count for `min-replicas-to-write`: those that have answered their primary lately."""
    count = evidence.details.get(name, NodeDetails()).info.get("min_slaves_good_slaves", "")
    if count.isdecimal():
        return int(count)
    nodes = answering_nodes(evidence.views)
    ids = [view.id for each, view in nodes.items() if each == name]
    return sum(view.myself.primary in ids and view.link == "up" for view in nodes.values())


def _doubled_memory(evidence: Evidence, name: str) -> str:
    """Return the value of `maxmemory` that allows a server twice the memory that it uses.

    The result is empty if its machine or its container has too little for that: the kernel would end the server. Other
    nodes on the same machine may need as much, and a quarter is left for everything else.
    """
    info = evidence.details.get(name, NodeDetails()).info
    used = info.get("used_memory", "")
    total = info.get("total_system_memory", "")
    if not (used.isdecimal() and total.isdecimal()):
        return ""
    hosts = {each: where.meet.host for each, where in evidence.nodes.items()}
    sharing = sum(bool(evidence.cluster) or host == hosts.get(name) for host in hosts.values())
    wanted = 2 * int(used)
    server = evidence.servers.get(name)
    available = server.memory if server and server.memory else int(total)
    if wanted > available * _USABLE_MEMORY or wanted * sharing > int(total) * _USABLE_MEMORY:
        return ""
    return f"{wanted // MEGABYTE + 1}mb"
