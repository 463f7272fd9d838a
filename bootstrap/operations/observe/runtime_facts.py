"""Collects evidence about a cluster from its record and its runtime, without querying its nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.planning.failure_domains import FailureDomain
from valkey_bootstrap.planning.server_config import persistence_disabled
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.runtimes.base import ProbeOrigin
from valkey_bootstrap.runtimes.port_probes import LocalOrigin


def initial_evidence(deployment: Deployment) -> Evidence:
    """Return the evidence that is available before any node is queried."""
    evidence = Evidence() if deployment.discovery.cluster_mode else _initial_replication_evidence(deployment)
    settings = deployment.spec.settings if isinstance(deployment, ManagedDeployment) else {}
    return replace(
        evidence,
        nodes={node.name: node.addresses for node in deployment.nodes},
        announced=deployment.announced,
        cluster=deployment.name if deployment.runtime else "",
        credentials=deployment.access.credentials,
        monitor_user=deployment.monitor_user,
        network_removed=deployment.network_removed,
        lost_address=deployment.lost_address,
        needs_lost_address=deployment.needs_lost_address,
        persistence_disabled=persistence_disabled(settings),
        recorded_settings=settings,
        recorded_replicas=deployment.spec.replicas_each if isinstance(deployment, ManagedDeployment) else None,
    )


def _initial_replication_evidence(deployment: Deployment) -> ReplicationEvidence:
    return ReplicationEvidence(
        sentinels=tuple(deployment.sentinels),
        primary_name=deployment.discovery.primary_name,
        node_credentials=deployment.logins,
        requires_auth={
            name: credentials.password is not None and not credentials.is_password_optional
            for name, credentials in deployment.logins.items()
        },
    )


async def with_runtime_facts(deployment: Deployment, initial: Evidence) -> tuple[Evidence, Sequence[ProbeOrigin]]:
    """Add the state of the processes or containers from the runtime. Also return the probe origins."""
    evidence, origins = await _query_runtime(deployment, initial)
    if initial.network_removed or initial.needs_lost_address:
        # Probes would take the default route.
        return replace(initial, servers=evidence.servers), []
    if initial.cluster_mode:
        return evidence, origins
    # Replicas and Sentinels report their own links, so only the client addresses need probing.
    return replace(initial, servers=evidence.servers), [LocalOrigin(among_servers=False)]


async def _query_runtime(deployment: Deployment, evidence: Evidence) -> tuple[Evidence, Sequence[ProbeOrigin]]:
    if deployment.runtime is None:
        return await with_engine_facts(evidence)
    records = await deployment.runtime.inventory(deployment.name)
    servers = await deployment.runtime.inspect(deployment.name)
    origins: Sequence[ProbeOrigin] = [origin for record in records for origin in deployment.runtime.vantages(record)]
    untried: tuple[str, ...] = ()
    if any(origin.slow for origin in origins):
        untried = (
            "connections between containers that appear healthy; to test them, run this as root on the Docker host",
        )
    domains = {node.name: FailureDomain(node.host, node.zone) for node in deployment.nodes}
    return replace(evidence, servers=servers, failure_domains=domains, skipped_checks=untried), origins


async def with_engine_facts(evidence: Evidence) -> tuple[Evidence, Sequence[ProbeOrigin]]:
    """Add what the local container engine knows about external servers, in case they run in its containers."""
    try:
        from valkey_bootstrap.runtimes.engine.deferred import DeferredEngine

        engine = await DeferredEngine(ClusterSpec(), optional=True).load()
        containers = await engine.containers_at({name: addresses.control for name, addresses in evidence.nodes.items()})
        reason = "they are not running in containers on this machine"
    except RuntimeUnavailable as error:
        containers = {}
        reason = error.message
    servers = {name: server for name, (server, _) in containers.items()}
    origins = (origin for _, origin in containers.values() if origin is not None)
    all_local = all(addresses.control.loopback for addresses in evidence.nodes.values())
    untried: tuple[str, ...] = ()
    if not servers and not all_local:
        untried = (f"from inside the nodes' network: {reason}",)
    return replace(evidence, servers=servers, skipped_checks=untried), [
        LocalOrigin(among_servers=not servers),
        *origins,
    ]
