"""Fetches the data of a running server, or of all primaries of its cluster, into temporary snapshots."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import IO

from valkey_bootstrap.concurrency import in_thread, run_concurrently
from valkey_bootstrap.data.file_types import temporary_file, write_piece
from valkey_bootstrap.data.snapshot import Snapshot
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.operations.lookup.discover import discover
from valkey_bootstrap.operations.transfer.permissions import (
    TO_LOOK_AT_A_CLUSTER,
    TO_SCAN,
    missing_permissions,
    not_permitted,
)
from valkey_bootstrap.operations.transfer.save import refuse_moved, slot_owners, take_snapshots
from valkey_bootstrap.operations.transfer.scan import Scan
from valkey_bootstrap.operations.transfer.source_urls import RemoteSource
from valkey_bootstrap.reconcile.clients import Clients, open_clients
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.reconcile.nodes import SnapshotRefused, Unreachable
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure

_OTHER_WAYS = "; with +psync +replconf, it needs no +scan +dump +pttl"


async def fetch(place: RemoteSource, access: Access, reporter: Reporter, timeout: float) -> list[Snapshot]:
    """Return a snapshot of the server, or of each primary of its cluster, in anonymous temporary files."""
    access = access.with_login(place.login(access.credentials))
    name = str(place.address)
    async with open_clients(access.connect, {name: place.address}) as clients:
        view = await _look(name, clients)
    cluster = await discover([place.address], access) if view.cluster_mode else None
    addresses = cluster.addresses if cluster else {name: place.address}
    with ExitStack() as stack, reporter.phase("fetch", f"Fetching from {name}", f"Fetched from {name}") as phase:
        async with open_clients(access.connect, addresses) as clients:
            owners = await slot_owners(cluster, clients) if cluster else {name: view}
            files = {owner: stack.enter_context(await in_thread(temporary_file, owner)) for owner in owners}
            await _take_data(clients, files, phase, timeout, place.database)
            if cluster:
                await refuse_moved(cluster, clients, owners)
        return [await in_thread(Snapshot, owner, file, only_database=place.database) for owner, file in files.items()]


async def _look(name: str, clients: Clients) -> NodeView:
    view = (await clients.poll_patiently())[name]
    if not isinstance(view, PollFailure):
        return view
    if view.code == "forbidden":
        rules = await missing_permissions(name, clients, TO_LOOK_AT_A_CLUSTER)
        raise not_permitted(name, [*rules, *await missing_permissions(name, clients, TO_SCAN)], _OTHER_WAYS)
    raise _silent_source(name, view)


def _silent_source(name: str, view: PollFailure) -> Unreachable:
    # Flags without the `--from-` prefix apply to the target cluster.
    message = f"{name} {view.reason}".replace("--tls-", "--from-tls-")
    if view.code == "login":
        hint = "give its login with --from-password-file and --from-user"
        return Unreachable(message, code="login-failed", hint=hint)
    hint = ""
    if view.code == "certificate":
        hint = "give the authority that has signed it with --from-tls-ca"
    elif "connection reset" in view.reason or "closed by server" in view.reason:
        hint = f"if it needs TLS, name it rediss://{name}, or add --from-tls-ca"
    return Unreachable(message, code="unreachable", hint=hint)


async def _take_data(
    clients: Clients, files: Mapping[str, IO[bytes]], phase: PhaseReporter, timeout: float, database: int | None
) -> None:
    def write(name: str, piece: bytes) -> None:
        write_piece(name, files[name], piece)

    try:
        await take_snapshots(clients.only(files), write, phase, timeout=timeout)
    except SnapshotRefused as refusal:
        await _check_scanning(clients.only(files), refusal)
        phase.reporter.warn(
            f"{refusal.message}; so it is read key by key, which shows no single moment: stop its writers first"
        )
        await run_concurrently(Scan(name, clients, file, phase, timeout, database).run for name, file in files.items())


async def _check_scanning(clients: Clients, refusal: SnapshotRefused) -> None:
    for name in clients.names:
        rules = await missing_permissions(name, clients, TO_SCAN)
        if rules:
            raise not_permitted(name, rules, _OTHER_WAYS) from refusal
        _, dumped, _ = await clients.run_raw(name, *TO_SCAN)
        if "unknown command" in str(dumped):
            hint = "let its provider export a backup, and load that snapshot file (dump.rdb)"
            raise NodeFailed(f"{refusal.message}, and it has no DUMP", code="refused", hint=hint) from refusal
