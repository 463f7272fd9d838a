"""Collects evidence about a cluster from its record and its runtime, without querying its nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.planning.placement import FailureDomain
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.runtimes.base import ProbeOrigin
from valkey_bootstrap.runtimes.port_probes import LocalOrigin


def known_of(deployment: Deployment) -> Evidence:
    """Return the evidence that is available before any node is queried."""
    known = Evidence() if deployment.discovery.has_slots else _known_of_replicated(deployment)
    return replace(
        known,
        nodes={node.name: node.addresses for node in deployment.nodes},
        announced=deployment.announced,
        cluster=deployment.name if deployment.runtime else "",
        credentials=deployment.access.credentials,
        watcher=deployment.watcher,
        saves_nothing=deployment.saves_nothing,
        recorded=deployment.spec.settings if isinstance(deployment, ManagedDeployment) else {},
    )


def _known_of_replicated(deployment: Deployment) -> ReplicationEvidence:
    return ReplicationEvidence(
        sentinels=tuple(deployment.sentinels),
        primary_name=deployment.discovery.primary_name,
        logins=deployment.logins,
        locked={name: login.password is not None for name, login in deployment.logins.items()},
    )


async def with_runtime_facts(deployment: Deployment, known: Evidence) -> tuple[Evidence, Sequence[ProbeOrigin]]:
    """Add the state of the processes or containers from the runtime. Also return the probe origins."""
    evidence, vantages = await _ask_runtime(deployment, known)
    if known.cluster_mode:
        return evidence, vantages
    # Replicas and Sentinels report their own links, so only the client addresses need probing.
    return replace(known, servers=evidence.servers), [LocalOrigin(among_servers=False)]


async def _ask_runtime(deployment: Deployment, known: Evidence) -> tuple[Evidence, Sequence[ProbeOrigin]]:
    if deployment.runtime is None:
        return await with_engine_facts(known)
    records = await deployment.runtime.inventory(deployment.name)
    servers = await deployment.runtime.inspect(deployment.name)
    vantages: Sequence[ProbeOrigin] = [each for record in records for each in deployment.runtime.vantages(record)]
    untried: tuple[str, ...] = ()
    if any(each.slow for each in vantages):
        untried = (
            "connections between containers that seem to work; to try these, too, run this as root where Docker runs",
        )
    places = {node.name: FailureDomain(node.host, node.zone) for node in deployment.nodes}
    return replace(known, servers=servers, places=places, untried=untried), vantages


async def with_engine_facts(known: Evidence) -> tuple[Evidence, Sequence[ProbeOrigin]]:
    """Add what the local container engine knows about external servers, in case they run in its containers."""
    try:
        from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime

        found = await EngineRuntime().containers_at({name: where.control for name, where in known.nodes.items()})
        why_not = "they do not run in containers on this machine"
    except RuntimeUnavailable as error:
        found = {}
        why_not = error.message
    servers = {name: server for name, (server, _) in found.items()}
    inside = (vantage for _, vantage in found.values() if vantage is not None)
    local = all(where.control.loopback for where in known.nodes.values())
    untried: tuple[str, ...] = ()
    if not servers and not local:
        untried = (f"from inside the nodes' network: {why_not}",)
    return replace(known, servers=servers, untried=untried), [LocalOrigin(among_servers=not servers), *inside]
