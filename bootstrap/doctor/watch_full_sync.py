"""Samples disconnected replicas for a few seconds to see whether their full syncs are making progress."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

import anyio

from valkey_bootstrap.doctor.evidence import Evidence, EvidenceT, SyncObservation, SyncSample
from valkey_bootstrap.doctor.query_nodes import read_node_details
from valkey_bootstrap.doctor.rules.full_sync import is_conclusive
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.rules.views import loading_servers, responding_servers
from valkey_bootstrap.text import plural

SAMPLE_INTERVAL = 1.2
"""Seconds between two samples. A primary updates its count of saved keys once a second."""

MAX_SAMPLES = 4


async def observe_full_syncs(clients: Clients, evidence: EvidenceT, reporter: Reporter) -> EvidenceT:
    """Add a first and a last sample of each disconnected replica and its primary."""
    primaries = _find_syncing_replicas(evidence)
    first = await _take_samples(clients, primaries)
    if not first:
        return evidence
    replicas = plural(len(first), "replica")
    with reporter.phase("watch", f"Watching {replicas}", f"Watched {replicas}"):
        last = first
        for _ in range(MAX_SAMPLES):
            await anyio.sleep(SAMPLE_INTERVAL)
            last = last | await _take_samples(clients, primaries)
            syncs = {name: SyncObservation(primaries[name], first[name], last[name]) for name in first}
            evidence = replace(evidence, syncs=syncs)
            if all(is_conclusive(evidence, name) for name in syncs):
                break
    return evidence


def _find_syncing_replicas(evidence: Evidence) -> dict[str, str]:
    """Return replica -> primary for out-of-sync replicas whose primary responds and does not reject them."""
    nodes = responding_servers(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    primary_ids = {name: view.primary for name, view in nodes.items() if view.link == "down"}
    # A replica that is loading a snapshot does not report its primary.
    loading = loading_servers(evidence.views)
    if loading:
        peers = [peer for view in nodes.values() for peer in view.peers.values() if peer.id not in names]
        primary_ids |= {
            evidence.unresponsive_name(peer): peer.primary
            for peer in peers
            if evidence.unresponsive_name(peer) in loading
        }
    refused = evidence.refused_replicas
    return {name: names[primary] for name, primary in primary_ids.items() if primary in names and name not in refused}


async def _take_samples(clients: Clients, primaries: Mapping[str, str]) -> dict[str, SyncSample]:
    details = await read_node_details(clients, {*primaries, *primaries.values()})
    return {
        replica: SyncSample(details[replica], details[primary])
        for replica, primary in primaries.items()
        if replica in details and primary in details
    }
