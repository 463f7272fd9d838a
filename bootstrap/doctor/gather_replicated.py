"""Gathers what a primary, its replicas and its Sentinels report, and whether the addresses they hand out work here."""

from __future__ import annotations

from dataclasses import replace

import anyio

from valkey_bootstrap.doctor.ask import read_barred, read_node_details, read_wrong_logins
from valkey_bootstrap.doctor.dial import DialTarget, dial_all
from valkey_bootstrap.doctor.gather import SETTLE_SECONDS
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence, watched_by
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.probe import refused_writes
from valkey_bootstrap.reconcile.rules.replicated_agreement import judge_replicated
from valkey_bootstrap.reconcile.rules.writes import only_reads
from valkey_bootstrap.reconcile.users import read_users
from valkey_bootstrap.runtimes.dialling import LocalVantage


async def ask_nodes(clients: Clients, known: ReplicatedEvidence) -> ReplicatedEvidence:
    """Add what the nodes report. If something is wrong, and there is no poll from `before`, they are asked twice."""
    evidence = await _poll(clients, known)
    if not known.before and not judge_replicated(evidence.views, evidence.refusals).healthy:
        await anyio.sleep(SETTLE_SECONDS)
        evidence = await _poll(clients, replace(known, before=evidence.views))
    servers = evidence.answering_servers
    details = await read_node_details(clients, servers)
    primaries = _possible_primaries(evidence)
    unlinked = {name: primary for name, primary in primaries.items() if servers[name].link == "down"}
    refused = {each.refused["CONFIG GET"] for each in details.values() if "CONFIG GET" in each.refused}
    return replace(
        evidence,
        details=details,
        barred=await read_barred(clients, unlinked, details),
        wrong_logins=await read_wrong_logins(clients, primaries),
        users=await read_users(clients.only(servers)),
        untried=(*evidence.untried, *(f"`CONFIG GET`, which servers refused: {reply}" for reply in sorted(refused))),
    )


async def _poll(clients: Clients, known: ReplicatedEvidence) -> ReplicatedEvidence:
    views = await clients.poll()
    refusals = await refused_writes(clients, views)
    if only_reads(refusals, views, known.watcher):
        return replace(known, views=views, untried=(f"to write: {known.watcher} may not write", *known.untried))
    return replace(known, views=views, refusals=refusals)


def _possible_primaries(evidence: ReplicatedEvidence) -> dict[str, str]:
    """Return each server -> one that it has to log in to: its primary, or for the primary a successor."""
    servers = evidence.answering_servers
    primary = evidence.primary
    if primary is None or primary not in servers:
        return {}
    found = {name: primary for name in servers if name != primary}
    if found:
        found[primary] = next(iter(found))
    return found


async def dial_handed_out(evidence: ReplicatedEvidence) -> ReplicatedEvidence:
    """Add whether this machine reaches the addresses that Sentinels hand out. Without them, none is handed out."""
    targets = [
        DialTarget(name, "data", watched.address, for_nodes=False)
        for sentinel in evidence.answering_sentinels.values()
        for name, watched in watched_by(sentinel).items()
        # Addresses for clients on other machines need not work here.
        if name in evidence.nodes and not (evidence.cluster and evidence.nodes[name].outward)
    ]
    here = LocalVantage(among_servers=False)
    dials = await dial_all(((here, target) for target in targets), evidence.credentials.tls_context())
    return replace(evidence, dials=dials)
