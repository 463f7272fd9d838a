"""Reloads the certificates of running servers."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.security.protection import credentials_from_secrets
from valkey_bootstrap.operations.security.tls_files import certificate_files
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.server_config import CA_FILE, CERTIFICATE_FILE, KEY_FILE, persistence_disabled
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, open_clients
from valkey_bootstrap.runtimes.base import Secrets
from valkey_bootstrap.text import plural

_TLS_FILES = ("tls-ca-cert-file", CA_FILE, "tls-cert-file", CERTIFICATE_FILE, "tls-key-file", KEY_FILE)


async def reload_certificates(ctx: ManagedContext, secrets: Secrets, stored: Secrets) -> None:
    """Make running servers load the certificates in `secrets` that differ from the stored ones.

    Servers that cannot reload their certificate are stopped, unless that would lose their data.
    """
    plan = ctx.plan
    runtime = ctx.deployment.runtime
    access = ctx.deployment.access
    wanted = {name: certificate_files(name, secrets) for name in sorted(ctx.running)}
    renewed = {name: files for name, files in wanted.items() if files != certificate_files(name, stored)}
    if not renewed:
        return
    # The servers still present their old certificates, possibly from a different CA.
    trusted = f"{access.credentials.ca}\n{credentials_from_secrets(stored).ca}"
    connect = access.with_login(replace(access.credentials, ca=trusted)).connect
    with ctx.reporter.phase("renew", "Renewing certificates", f"Renewed {plural(len(renewed), 'certificate')}"):
        async with open_clients(connect, ctx.deployment.addresses) as clients:
            for name, files in renewed.items():
                await runtime.put(plan.name, name, files)
                # A Sentinel has no `CONFIG SET`.
                if name in clients.names:
                    if await _reload_certificate(name, clients):
                        continue
                    _require_persistence(name, plan)
                # The node is stopped here, and uses the new certificate when it is started again.
                remaining = ctx.deadline.remaining
                await runtime.control(plan.name, name, "stop", timeout=max(0, remaining))
    await ctx.switch_to(await ctx.deployment.refreshed())


async def _reload_certificate(name: str, clients: Clients) -> bool:
    """Make a server reload its certificate. Return False if the old one is rejected, for example as expired."""
    try:
        # The names of the files do not change, but setting them makes the server read the files again.
        await clients.run_checked({name: [("CONFIG", "SET", *_TLS_FILES)]})
    except NodeFailed as error:
        if error.code != "certificate":
            raise
        return False
    return True


def _require_persistence(node: str, plan: Plan) -> None:
    if persistence_disabled(plan.spec.settings):
        raise Conflict(
            f"{node} must restart to load its new certificate, which would delete its keys: they are only in memory",
            code="data-loss",
            hint=f"to discard them: `valkey-bootstrap stop {plan.name}`, then run the same command again",
        )
