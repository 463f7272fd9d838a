"""Changes the addresses that local processes announce to clients, for a container that publishes other ports."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from valkey_bootstrap.errors import NotConverged, UsageError
from valkey_bootstrap.events import Observer, Reporter
from valkey_bootstrap.operations.context import ManagedContext, begin_operation
from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
from valkey_bootstrap.operations.nodes.certificate_reload import reload_certificates
from valkey_bootstrap.operations.observe.polling import poll_until
from valkey_bootstrap.operations.plan_inputs import prepare_resources
from valkey_bootstrap.operations.security.tls_files import ensure_certificates
from valkey_bootstrap.operations.state.policy_table import Intent
from valkey_bootstrap.planning.addressing import LOOPBACK, Address, local_addresses
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_config import client_port_setting, client_settings
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.reconcile.config_overrides import apply_override, live_change_settings, managed_override
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, require_managed
from valkey_bootstrap.reconcile.rules.commands import config_set
from valkey_bootstrap.reconcile.rules.convergence import HealthReport, check_converged
from valkey_bootstrap.reconcile.rules.views import Views, responding_servers
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.text import plural


async def announce(
    cluster: Deployment, ports: Sequence[int], observer: Observer | None, *, host: str | None, timeout: float
) -> CreateResult:
    """Make the nodes redirect clients to other ports, such as those that a container engine has published.

    The nodes still connect to each other on the real ports. The new addresses are recorded, so they survive a restart.
    `ports` are in node order. Without `host`, the current host is kept.
    """
    reporter = Reporter(cluster.name, observer)
    async with begin_operation(require_managed(cluster), Intent("announce"), reporter, timeout=timeout) as ctx:
        deployment = ctx.deployment
        runtime = deployment.runtime
        record = deployment.record
        spec = deployment.spec
        site = await runtime.survey(record)
        _check_ports(record, ports, site.server)
        replace(spec, announce_host=host, bind=LOOPBACK).check()
        nodes = tuple(
            replace(node, addresses=local_addresses(node.port, Address(host or node.addresses.host.host, port)))
            for node, port in zip(record.nodes, ports, strict=True)
        )
        plan = await prepare_resources(
            build_plan(spec, site, retained=replace(record.retained_choices, nodes=nodes)), runtime
        )
        if spec.tls:
            await _renew_certificates(ctx.with_plan(plan).for_step())
        # Recorded first: if this command is killed, the next start of a server announces the new address.
        await runtime.amend(plan)
        total = plural(len(ports), "address", "addresses")
        with reporter.phase("announce", f"Announcing {total}", f"Announced {total}", total=len(ports)):
            views = await _apply_addresses(plan, ctx.clients, reporter, timeout)
        refreshed = await deployment.refreshed()
        state = await ctx.final_state()
    seconds = reporter.elapsed
    return CreateResult(
        refreshed, plan, views, made=False, changed=True, seconds=seconds, timeline=reporter.timeline, state=state
    )


def _check_ports(record: Record, ports: Sequence[int], server: ServerInfo) -> None:
    if record.network is not None:
        raise UsageError(
            "each node runs in its own container, with the same ports inside and outside",
            code="announce-impossible",
            hint=f"see their addresses: `valkey-bootstrap status {record.name} -v`",
        )
    node_ports = [node.port for node in record.nodes]
    if len(ports) != len(node_ports):
        raise UsageError(
            f"{plural(len(ports), 'port')} specified for {plural(len(node_ports), 'node')}",
            hint=f"the nodes use ports {' '.join(map(str, node_ports))}: "
            "pass the published port for each, in this order",
        )
    if list(ports) != node_ports and not server.has(client_port_setting(tls=False)):
        port_range = f"{node_ports[0]}-{node_ports[-1]}"
        raise UsageError(
            f"{server} cannot redirect clients to ports other than its own: that requires Valkey 9.0",
            code="announce-impossible",
            hint=f"publish the ports unchanged: `docker run -p {port_range}:{port_range}`",
        )


async def _renew_certificates(ctx: ManagedContext) -> None:
    """Make the running servers load certificates that are valid for the new addresses."""
    plan = ctx.plan
    stored = await ctx.load_secrets()
    # `start` renews the certificates of the other nodes.
    responding = responding_servers(await ctx.clients.poll_with_retries())
    secrets = await ensure_certificates(stored, [node for node in plan.nodes if node.name in responding])
    await reload_certificates(ctx, secrets, stored)
    await ctx.deployment.runtime.store_secrets(plan.name, secrets.files)


async def _apply_addresses(plan: Plan, clients: Clients, reporter: Reporter, timeout: float) -> Views:
    """Set the addresses on the running servers, and wait until each server redirects clients to them."""
    views = await clients.poll_with_retries()
    running = clients.only(responding_servers(views))
    commands = {}
    for node in plan.nodes:
        assert node.addresses.announced is not None, "it was just decided for all nodes"
        settings = client_settings(node.addresses.announced, node.port, plan.server, tls=plan.spec.tls)
        commands[node.name] = [config_set(settings)]

    def address_issues(polled: Views) -> HealthReport:
        health = check_converged(polled, {name: plan.announced[name] for name in running.names})
        return HealthReport(None, health.issues_of("address"))

    async with apply_override(managed_override(plan, live_change_settings), running, reporter):
        await running.run_checked({name: commands[name] for name in running.names})
        result = await poll_until(clients, lambda polled: ", ".join(address_issues(polled).by_node()), timeout)
    if not result.missing:
        return result.views
    raise NotConverged(
        f"some nodes still redirect clients to the old addresses after {timeout:g} s",
        nodes=address_issues(result.views).by_node(),
        hint=f"see what is wrong: `valkey-bootstrap doctor {plan.name}`",
    )
