"""Finds out from its error reply why a server refuses writes or every command."""

from __future__ import annotations

from collections.abc import Iterator

from valkey_bootstrap.doctor.evidence import Evidence, Finding, Turn
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.agreement import agree
from valkey_bootstrap.reconcile.rules.verdict import lost_redundancy
from valkey_bootstrap.reconcile.rules.views import answering_nodes
from valkey_bootstrap.reconcile.rules.writes import NO_ANSWER, PROBE_KEY

MEGABYTE = 1 << 20

REPAIR_DISK = "free some space, and make its folder writable"
REPAIR_SNAPSHOTS = f"{REPAIR_DISK}; or, if its log says `fork`, set `vm.overcommit_memory=1` on its machine"


def refused_writes(evidence: Evidence) -> Iterator[Finding]:
    for name, words in evidence.refusals.items():
        yield explain(evidence, name, words)


def explain(evidence: Evidence, name: str, words: str) -> Finding:
    """Explain the error reply, or `NO_ANSWER`, of a node that refused a write or every command."""
    setting = ""
    cure: tuple[str, ...] = ()
    match words.partition(" ")[0]:
        case "NOREPLICAS":
            cause, setting = "too-few-in-sync", "min-replicas-to-write"
            text = "refuses writes: too few of its replicas are in sync"
            if lagging := _lagging(evidence, name):
                advice = f"it takes writes again when these replicas are in sync: {listing(lagging)}"
            else:
                advice = "add a replica, or allow writes with those that it has"
                cure = ("CONFIG", "SET", setting, str(_replicas_in_sync(evidence, name)))
        case "OOM":
            cause, setting, text = "memory-full", "maxmemory", "refuses writes: its memory is full"
            cure = _more_memory(evidence, name)
            advice = f"delete keys, or {'allow it more memory' if cure else 'add primaries on other machines'}"
        case "MISCONF":
            cause, setting = "cannot-save", "dir"
            text = "refuses writes: it cannot save data to its disk"
            advice = REPAIR_DISK
            if "AOF" not in words:
                meanwhile = "until then, allow writes without snapshots, and set this back to yes afterwards"
                advice = f"{REPAIR_SNAPSHOTS}; {meanwhile}"
                cure = ("CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
        case "NOPERM":
            cause, setting, text = "acl-no-writes", "ACL", f"refuses writes of the user {evidence.user}"
            advice, right = "allow the user to write", "+@write"
            if " command" not in words:
                # Which keys another user needs is not known.
                own = evidence.cluster and not evidence.watcher
                advice = "allow the user " + ("all keys" if own else "its own keys and the key of this test")
                right = "~*" if own else f"~*{PROBE_KEY}"
            cure = ("ACL", "SETUSER", evidence.user, right)
        case "BUSY":
            kind = "FUNCTION" if "FUNCTION KILL" in words else "SCRIPT"
            cause, text, advice = "busy", f"runs a {kind.lower()} that does not end", "stop it"
            cure = (kind, "KILL")
        case "LOADING":
            cause, text, advice = "loading", "is still loading its data", "wait until it has loaded everything"
        case _ if words == NO_ANSWER:
            cause, text, advice = "writes-paused", "answers reads, but not writes: they are paused", "end the pause"
            cure = ("CLIENT", "UNPAUSE")
        case _:
            text, turn = f"refuses commands: {words}", evidence.if_managed(Turn.START)
            return Finding(name, "refuses", text, see_log(name), evidence=(words,), turn=turn)
    # Only the setting that causes the refusal is changed for good.
    send = evidence.change if setting in cure else evidence.call
    repair = f"{advice}: {send(*cure, node=name)}" if cure else advice
    return Finding(name, cause, text, repair, setting, evidence=(words,))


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
    details = evidence.details.get(name)
    if details is not None and (count := details.info.get("min_slaves_good_slaves", "")).isdecimal():
        return int(count)
    nodes = answering_nodes(evidence.views)
    ids = [view.id for each, view in nodes.items() if each == name]
    return sum(view.myself.primary in ids and view.link == "up" for view in nodes.values())


def _more_memory(evidence: Evidence, name: str) -> tuple[str, ...]:
    """Return the command that allows a server twice the memory that it uses.

    The result is empty if its machine or its container has too little for that: the kernel would end the server. Other
    nodes on the same machine may need as much, and a quarter is left for everything else.
    """
    info = evidence.details[name].info if name in evidence.details else {}
    used, total = info.get("used_memory", ""), info.get("total_system_memory", "")
    if not (used.isdecimal() and total.isdecimal()):
        return ()
    hosts = {each: where.meet.host for each, where in evidence.nodes.items()}
    sharing = sum(bool(evidence.cluster) or host == hosts.get(name) for host in hosts.values())
    wanted = 2 * int(used)
    server = evidence.servers.get(name)
    fits = wanted <= (server.memory if server and server.memory else int(total)) * 0.75
    enough = fits and wanted * sharing <= int(total) * 0.75
    return ("CONFIG", "SET", "maxmemory", f"{wanted // MEGABYTE + 1}mb") if enough else ()
