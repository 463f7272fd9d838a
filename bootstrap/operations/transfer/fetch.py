"""Fetches the data of a running server, or of all primaries of its cluster, into temporary snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import IO

from valkey_bootstrap.concurrency import in_thread, run_concurrently
from valkey_bootstrap.data.file_types import temporary_file, write_chunk
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.lookup.discover import discover
from valkey_bootstrap.operations.transfer.permissions import (
    CLUSTER_INSPECT_COMMANDS,
    SCAN_COMMANDS,
    missing_permissions,
    permission_error,
)
from valkey_bootstrap.operations.transfer.save import refuse_moved_slots, slot_owners, take_snapshots
from valkey_bootstrap.operations.transfer.scan import KeyScanner
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, open_clients
from valkey_bootstrap.reconcile.connections.base import SnapshotRefused, Unreachable
from valkey_bootstrap.reconcile.connections.urls import CERTIFICATE_NAME_HINT, ServerUrl
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure

_PSYNC_HINT = "; with +psync +replconf, it does not need +scan +dump +pttl"


async def fetch_snapshots(source: ServerUrl, access: Access, reporter: Reporter, timeout: float) -> list[Snapshot]:
    """Return a snapshot of the server, or of each primary of its cluster, in anonymous temporary files."""
    access = access.with_login(source.merge_credentials(access.credentials))
    name = str(source.address)
    async with open_clients(access.connect, {name: source.address}) as clients:
        view = await _poll_source(name, clients, tls=access.credentials.tls)
    cluster = await discover([source.address], access) if view.cluster_mode else None
    connections = cluster.clients() if cluster else open_clients(access.connect, {name: source.address})
    with ExitStack() as stack, reporter.phase("fetch", f"Fetching from {name}", f"Fetched from {name}") as phase:
        async with connections as clients:
            owners = await slot_owners(cluster, clients) if cluster else {name: view}
            files = {owner: stack.enter_context(await in_thread(temporary_file, owner)) for owner in owners}
            await _download_data(clients, files, phase, timeout, source.database)
            if cluster:
                await refuse_moved_slots(cluster, clients, owners)
        return [await in_thread(Snapshot, owner, file, only_database=source.database) for owner, file in files.items()]


async def _poll_source(name: str, clients: Clients, *, tls: bool) -> NodeView:
    view = (await clients.poll_with_retries())[name]
    if not isinstance(view, PollFailure):
        return view
    if view.code == "forbidden":
        rules = await missing_permissions(name, clients, CLUSTER_INSPECT_COMMANDS)
        raise permission_error(name, [*rules, *await missing_permissions(name, clients, SCAN_COMMANDS)], _PSYNC_HINT)
    raise _unreachable_error(name, view, tls=tls)


def _unreachable_error(name: str, view: PollFailure, *, tls: bool) -> Unreachable:
    message = f"{name} {view.reason}"
    # Flags without the `--from-` prefix apply to the target cluster.
    if view.code == "login":
        hint = "pass its credentials with --from-password-file and --from-user"
        return Unreachable(message, code="login-failed", hint=hint)
    hint = ""
    if view.cause == "certificate-name":
        hint = CERTIFICATE_NAME_HINT
    elif view.code == "certificate":
        hint = "pass its CA certificate with --from-tls-ca"
    elif view.cause == "client-certificate-missing":
        hint = "pass one with --from-tls-cert and --from-tls-key"
    elif view.cause == "client-certificate-rejected":
        hint = "pass a valid client certificate from a CA that it trusts, with --from-tls-cert and --from-tls-key"
    elif view.cause in ("reset", "closed") and not tls:
        hint = f"if it requires TLS, use rediss://{name}, or add --from-tls-ca"
    return Unreachable(message, code="unreachable", hint=hint)


async def _download_data(
    clients: Clients, files: Mapping[str, IO[bytes]], phase: PhaseReporter, timeout: float, database: int | None
) -> None:
    def write(name: str, chunk: bytes) -> None:
        write_chunk(name, files[name], chunk)

    try:
        await take_snapshots(clients.only(files), write, phase, timeout=timeout)
    except SnapshotRefused as refusal:
        await _require_scan_support(clients.only(files), refusal)
        phase.reporter.warn(
            f"{refusal.message}; copying key by key instead, which is not a point-in-time copy: stop writes to it first"
        )
        await run_concurrently(
            KeyScanner(name, clients, file, phase, timeout, database).run for name, file in files.items()
        )


async def _require_scan_support(clients: Clients, refusal: SnapshotRefused) -> None:
    for name in clients.names:
        rules = await missing_permissions(name, clients, SCAN_COMMANDS)
        if rules:
            raise permission_error(name, rules, _PSYNC_HINT) from refusal
        _, dump_reply, _ = await clients.run_raw(name, *SCAN_COMMANDS)
        if "unknown command" in str(dump_reply):
            hint = "export a backup from your provider and load that RDB file (dump.rdb)"
            raise NodeFailed(f"{refusal.message}, and it does not support DUMP", code="refused", hint=hint) from refusal
