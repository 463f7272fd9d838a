"""Finds servers and Sentinels that are unresponsive or have lost their files, and suggests how to recover them."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, Promote, RepairAction, Turn
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.doctor.rules.not_running import NOT_CONNECTED, port_taken
from valkey_bootstrap.doctor.rules.unresponsive import explain_silence
from valkey_bootstrap.reconcile.rules.topology import best_copy
from valkey_bootstrap.reconcile.rules.views import PollFailure


def silence(evidence: ReplicationEvidence, explained: Collection[str]) -> Iterator[Finding]:
    """Explain each unresponsive node, except the `explained` ones and those that reject the credentials."""
    for name, view in evidence.views.items():
        if isinstance(view, PollFailure) and view.code != "login" and name not in {*explained, *evidence.not_running}:
            yield _silent(evidence, name, view)


def bring_back(evidence: ReplicationEvidence, name: str) -> tuple[RepairAction, ...]:
    lost = evidence.lost_files.get(name)
    if lost is None:
        return (evidence.start_again(name),)
    if lost == "damaged" and name == evidence.chosen:
        return _without_damaged_primary(evidence, name)
    if not _servers_with_keys(evidence):
        return (CompleteFormation("no other server has the keys; give them up, and start it empty"),)
    return (CompleteFormation("start it again, which fills it from a server that has the keys"),)


def _servers_with_keys(evidence: ReplicationEvidence) -> list[str]:
    return [name for name in evidence.nodes if name not in evidence.sentinels and name not in evidence.lost_files]


def _without_damaged_primary(evidence: ReplicationEvidence, name: str) -> tuple[RepairAction, ...]:
    """Return the actions that recover a primary with corrupt files.

    `start` never replaces a primary's files, because they may hold writes that no replica has received.
    """
    running = list(evidence.answering_servers)
    stopped = [each for each in _servers_with_keys(evidence) if each not in running]
    fix = evidence.file_repairs.get(name)
    if running or stopped:
        successor = best_copy(running, evidence.answering_servers) if running else stopped[0]
        take_over = Promote(f"let {successor} take over, and give up the writes that it lacks", successor, name)
        return take_over, CompleteFormation("start it again as a replica")
    if fix:
        repair = f"give up the writes behind the damage: {fix}; if that fails, `reset` gives up all keys"
        return ManualAction(repair), CompleteFormation("start it again")
    return (ManualAction(f"give up all keys: {evidence.for_cluster('reset')}", Turn.START),)


def _silent(evidence: ReplicationEvidence, name: str, view: PollFailure) -> Finding:
    if view.port_taken:
        return port_taken(name, view, (evidence.start_again(name),))
    if view.stopped:
        words = f"the {evidence.kind_of(name)} is stopped"
        return Finding(name, "server-stopped", words, needs=(evidence.start_again(name),))
    if view.code not in NOT_CONNECTED:
        return explain_silence(evidence, name, view)
    seen = tuple(
        f"{sentinel} reports it as {','.join(watched.faults)}"
        for sentinel, watched in evidence.reports_on(name).items()
        if watched.faults
    )
    repair = "check its address, or start it again"
    if name not in evidence.sentinels and evidence.primary is not None:
        # Without this, an old primary would accept writes for a few seconds and then lose them.
        where = evidence.handed_out(evidence.primary)
        repair += f", with `replicaof {where.host} {where.port}`"
    if not evidence.cluster and _may_be_forgotten(evidence, name):
        repair += f"; if it is gone for good, {forget_advice(evidence)}"
    finding = Finding(name, "silent", view.reason, repair, evidence=seen)
    return evidence.restart_if_managed(finding, "restores its settings")


def _may_be_forgotten(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether `SENTINEL RESET` is a safe way to forget this node.

    A Sentinel that is reset while the primary is down cannot rediscover the replicas, which prevents the failover.
    """
    named = {view.named for view in evidence.answering_sentinels.values()}
    return bool(evidence.reports_on(name)) and named == {evidence.primary}


def forget_advice(evidence: ReplicationEvidence) -> str:
    reset = evidence.call("SENTINEL RESET", evidence.primary_name, nodes=list(evidence.answering_sentinels))
    return f"let the Sentinels find the nodes anew: {reset}"


def deleted_files(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find running nodes whose directory or data files were deleted."""
    folderless = evidence.without_directory
    for name in folderless:
        words = "runs, but its folder was deleted: it can save nothing"
        needs = _new_folder(evidence, name, folderless)
        yield Finding(name, "folder-deleted", words, setting="dir", level="warning", needs=needs)
    for name in evidence.answering_servers:
        if name in evidence.lost_files and name not in folderless:
            words = "runs, but its data files were deleted: it would start without keys"
            finding = Finding(name, "files-deleted", words, setting="dir", level="warning")
            yield replace(finding, repair=f"let it write them anew: {evidence.call('BGREWRITEAOF', nodes=[name])}")


def _new_folder(evidence: ReplicationEvidence, name: str, folderless: Collection[str]) -> tuple[RepairAction, ...]:
    """Return the actions that recreate a node's directory without data loss.

    `stop` and `start` refuse to run while the node is still up.
    """
    servers = evidence.answering_servers
    primary = evidence.primary
    copies = [each for each, view in servers.items() if each == primary or view.link == "up"]
    has_other_copy = not set(copies).issubset(folderless) or _has_complete_aof(evidence)
    ending = list(folderless)
    if primary is None and not has_other_copy:
        # Without a primary, the keys cannot be saved first. So the servers have to keep running.
        ending = [each for each in folderless if each in evidence.sentinels]
    # Before a primary exits, it waits for its replicas to catch up.
    end = ManualAction(f"end it: {evidence.call('SHUTDOWN NOSAVE', nodes=ending)}", Turn.STOP)
    again = CompleteFormation("start it again")
    if name in evidence.sentinels or has_other_copy:
        return end, again
    if primary is None:
        best = best_copy(servers, servers)
        promote = evidence.call("REPLICAOF NO ONE", nodes=[best])
        return (ManualAction(f"promote {best}, since only the keys of a primary can be saved: {promote}", Turn.RESCUE),)
    rescued = f"{evidence.cluster}-rescued"
    # Otherwise the primary would first write the snapshot to its directory.
    without_file = evidence.call("CONFIG SET repl-diskless-sync yes", nodes=[primary])
    save = f"stop your writers, and save the keys: {without_file}, then {evidence.for_cluster('save', rescued)}"
    load = f"load the keys again: {evidence.for_cluster('load', rescued)}"
    return ManualAction(save, Turn.RESCUE), end, again, ManualAction(load, Turn.GROW)


def _has_complete_aof(evidence: ReplicationEvidence) -> bool:
    """Return whether the last primary is stopped, and has all writes in its AOF."""
    shard = evidence.shard
    if shard is None or not shard.aof_enabled or shard.last_primary in {*shard.answering, *evidence.lost_files}:
        return False
    return shard.files_of(shard.last_primary).has_data
