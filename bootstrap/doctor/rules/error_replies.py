"""Uses a server's error reply to explain why it refuses writes or all commands."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence, Finding, NodeDetails
from valkey_bootstrap.doctor.repair_actions import (
    Configure,
    Turn,
    Wait,
)
from valkey_bootstrap.doctor.rules.users import keeping_users, with_same_user
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.planning.settings import as_servers_read
from valkey_bootstrap.planning.text import MEGABYTE, listing
from valkey_bootstrap.reconcile.rules.cluster_health import lost_redundancy
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.views import responding_servers
from valkey_bootstrap.reconcile.rules.writes import NO_ANSWER, PROBE_KEY

_USABLE_MEMORY = 0.75
"""The fraction of a machine's or container's memory that servers may use."""

REPAIR_DISK = "free some space, and make its folder writable"
REPAIR_SNAPSHOTS = f"{REPAIR_DISK}; or, if its log says `fork`, set `vm.overcommit_memory=1` on its machine"


def refused_writes(evidence: Evidence) -> Iterator[Finding]:
    for name, words in evidence.refusals.items():
        yield explain(evidence, name, words)


def explain(evidence: Evidence, name: str, words: str) -> Finding:
    """Explain the error reply, or `NO_ANSWER`, of a node that refused a write or every command."""
    return replace(_explain_reply(evidence, name, words), evidence=(words,))


def _explain_reply(evidence: Evidence, name: str, reply: str) -> Finding:  # noqa: PLR0911 - one for each error
    # Only the setting that causes the error is changed permanently (`Configure`). Other fixes use
    # `Evidence.call_command`.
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
            repair = f"stop it: {evidence.call(kind, 'KILL', nodes=[name])}"
            repair += "; if it has written already, only `SHUTDOWN NOSAVE` ends it, and the server with it"
            return Finding(name, "busy", f"runs a {kind.lower()} that does not end", repair)
        case "LOADING":
            # A loading server replies only between chunks of data, so a reply means that it is making progress.
            need = Wait("wait until it has loaded everything")
            return Finding(name, "loading", "is still loading its data", needs=(need,))
        case _ if reply == NO_ANSWER:
            repair = f"end the pause: {evidence.call('CLIENT UNPAUSE', nodes=[name])}"
            return Finding(name, "writes-paused", "answers reads, but not writes: they are paused", repair)
        case _:
            turn = evidence.if_managed(Turn.START)
            return Finding(name, "refuses", f"refuses commands: {reply}", see_log(name), turn=turn)


def _too_few_in_sync(evidence: Evidence, name: str) -> Finding:
    key = "min-replicas-to-write"
    finding = Finding(name, "too-few-in-sync", "refuses writes: too few of its replicas are in sync", setting=key)
    lagging = _lagging(evidence, name)
    if not evidence.cluster and not responding_servers(evidence.views).keys() >= set(lagging):
        # Unresponsive external servers may be gone permanently.
        lagging = []
    possible = _replicas_in_sync(evidence, name) + len(lagging)
    if lagging and possible >= int(evidence.setting(name, key) or 0):
        need = Wait(f"wait for {listing(lagging)} to be in sync")
        return replace(finding, needs=(need,))
    value = possible
    if evidence.cluster:
        # `set` gives all nodes the same value.
        value = min(possible, _recorded_number(evidence, key), _fewest_replicas(evidence))
    words = "add replicas, or allow writes with those that it has"
    return replace(finding, needs=(Configure(words, key, str(value), _alike_in_shard(evidence, name, key)),))


def _fewest_replicas(evidence: Evidence) -> int:
    """Return the lowest replica count of any primary with slots, including unresponsive replicas."""
    nodes = responding_servers(evidence.views).values()
    owners = [view for view in nodes if view.myself.slots]
    return min((sum(peer.primary == view.id for peer in view.peers.values()) for view in owners), default=0)


def _memory_full(evidence: Evidence, name: str) -> Finding:
    key = "maxmemory"
    finding = Finding(name, "memory-full", "refuses writes: its memory is full", setting=key)
    nodes = _alike_in_shard(evidence, name, key)
    # `set` gives all nodes the same limit, so it must be high enough for each of them.
    concerned = evidence.details if evidence.cluster else nodes
    used = max(evidence.details.get(each, NodeDetails()).number("used_memory") for each in (name, *concerned))
    recorded = _recorded_number(evidence, key)
    if evidence.cluster and (not recorded or used < recorded * _USABLE_MEMORY):
        words = "replace the limit that was set by hand with that of the cluster"
        return replace(finding, needs=(Configure(words, key, evidence.recorded.get(key, "0"), nodes),))
    if not _has_room(evidence, name, 2 * used):
        return replace(finding, repair="delete keys, or add primaries on other machines")
    limit = f"{2 * used // MEGABYTE + 1}mb"
    return replace(finding, needs=(Configure("delete keys, or allow it more memory", key, limit, nodes),))


def _recorded_number(evidence: Evidence, key: str) -> int:
    """Return the value that managed servers start with, for a setting whose default is 0."""
    value = as_servers_read(evidence.recorded).get(key, "")
    return int(value) if value.isdecimal() else 0


def _alike_in_shard(evidence: Evidence, primary: str, key: str) -> tuple[str, ...]:
    """Return a primary, and those of its replicas that would have the same fault after a failover."""
    return tuple(name for name in evidence.shard_of(primary) if name in evidence.alike(primary, key))


def _cannot_save(evidence: Evidence, name: str, reply: str) -> Finding:
    words = "refuses writes: it cannot save data to its disk"
    if name in evidence.servers and evidence.servers[name].state == "missing":
        # Another finding reports the deleted directory, and how to shut the server down without losing data.
        return Finding(name, "cannot-save", words, setting="dir", needs=(evidence.start_again(name),))
    if "AOF" in reply:
        repair = REPAIR_DISK
    else:
        meanwhile = "until then, allow writes without snapshots, and set this back to yes afterwards"
        call = evidence.call("CONFIG SET stop-writes-on-bgsave-error no", nodes=[name])
        repair = f"{REPAIR_SNAPSHOTS}; {meanwhile}: {call}"
    return Finding(name, "cannot-save", words, repair, "dir")


def _may_not_write(evidence: Evidence, name: str, reply: str) -> Finding:
    if " command" in reply:
        advice = "allow the user to write"
        permission = "+@write"
    elif evidence.cluster and not evidence.watcher:
        advice = "allow the user all keys"
        permission = "~*"
    else:
        # The key patterns that another user needs are unknown.
        advice = "allow the user its own keys and the key of this test"
        permission = f"~*{PROBE_KEY}"
    change = evidence.change(
        "ACL SETUSER", evidence.user, permission, nodes=with_same_user(evidence, name, evidence.user)
    )
    words = f"refuses writes of the user {evidence.user}"
    return Finding(name, "acl-no-writes", words, f"{advice}: {change}", "ACL", needs=keeping_users(evidence))


def _lagging(evidence: Evidence, name: str) -> list[str]:
    """Return a primary's missing replicas: those that are unresponsive, are disconnected, or have left it.

    Other findings explain why.
    """
    nodes = responding_servers(evidence.views)
    ids = {view.id: each for each, view in nodes.items()}
    lines = [peer for view in nodes.values() for peer in view.peers.values() if ids.get(peer.primary or "") == name]
    lacking = {
        ids.get(peer.id) or evidence.silent_at(peer) or str(peer.address)
        for peer in lines
        if "noaddr" not in peer.flags and (peer.id not in ids or nodes[ids[peer.id]].link != "up")
    }
    gaps = lost_redundancy(evidence.views, check_converged(evidence.views))
    return sorted(lacking | {gap.spare for gap in gaps if gap.spare and gap.primary == name})


def _replicas_in_sync(evidence: Evidence, name: str) -> int:
    """Return how many replicas count towards `min-replicas-to-write`: those that have recently sent an ack."""
    count = evidence.details.get(name, NodeDetails()).info.get("min_slaves_good_slaves", "")
    if count.isdecimal():
        return int(count)
    nodes = responding_servers(evidence.views)
    ids = [view.id for each, view in nodes.items() if each == name]
    return sum(view.myself.primary in ids and view.link == "up" for view in nodes.values())


def _has_room(evidence: Evidence, name: str, wanted: int) -> bool:
    """Return whether a server's machine and container are known to have this many bytes of memory for it.

    Otherwise the kernel would kill the server. Other nodes on the same machine may need as much, and a quarter is
    reserved for everything else.
    """
    total = evidence.details.get(name, NodeDetails()).number("total_system_memory")
    hosts = {each: where.meet.host for each, where in evidence.nodes.items()}
    sharing = sum(bool(evidence.cluster) or host == hosts.get(name) for host in hosts.values())
    server = evidence.servers.get(name)
    available = server.memory if server and server.memory else total
    return 0 < wanted <= available * _USABLE_MEMORY and wanted * sharing <= total * _USABLE_MEMORY
