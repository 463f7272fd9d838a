"""Decides how slots can migrate between two servers, and parses the migration jobs of Valkey 9.0 and newer."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.planning.server_versions import can_transfer_keys, format_release
from valkey_bootstrap.planning.slots import SlotRange, union
from valkey_bootstrap.reconcile.rules.views import NodeView, parse_range
from valkey_bootstrap.text import listing

_FINAL_STATES = frozenset({"success", "failed", "cancelled"})


@dataclass(frozen=True, slots=True)
class Migration:
    """One slot migration job, as a node reports it.

    Args:
        name: the job's id, which is equal on source and target.
        source, target: node ids; "" if a replica reports the job, since it names neither.
        state: as the server writes it; ``success``, ``failed`` and ``cancelled`` are final.
        message: why the job failed, "" otherwise.
        remaining: bytes that the target has not acknowledged yet, as far as the source knows.
    """

    name: str
    slots: tuple[SlotRange, ...]
    source: str
    target: str
    state: str
    message: str = ""
    remaining: int = 0

    @property
    def ended(self) -> bool:
        return self.state in _FINAL_STATES


def parse_migrations(reply: Any) -> tuple[Migration, ...]:
    """Parse the reply to `CLUSTER GETSLOTMIGRATIONS`. Raises `ValueError` if it is malformed."""
    if not isinstance(reply, list):
        raise ValueError(f"not a list of slot migrations: {reply!r}")
    return tuple(_parse_migration(entry) for entry in reply)


def _parse_migration(fields: Any) -> Migration:
    if not isinstance(fields, list) or len(fields) % 2:
        raise ValueError(f"not a slot migration: {fields!r}")
    values = {str(key): value for key, value in zip(fields[::2], fields[1::2], strict=True)}
    try:
        return Migration(
            name=str(values["name"]),
            slots=union(map(parse_range, str(values["slot_ranges"]).split())),
            source=str(values.get("source_node", "")),
            target=str(values.get("target_node", "")),
            state=str(values["state"]),
            message=str(values.get("message") or ""),
            remaining=int(values.get("remaining_repl_size") or 0),
        )
    except (KeyError, TypeError) as error:
        raise ValueError(f"not a slot migration: {error!r}") from error


def modules_allow_jobs(info: str) -> bool:
    """Return whether all modules allow `CLUSTER MIGRATESLOTS`. If one does not, the server refuses the command."""
    modules = [line for line in info.splitlines() if line.startswith("module:")]
    return all("handle-atomic-slot-migration" in line for line in modules)


def key_migration_conflict(source: str, target: str, nodes: Mapping[str, NodeView]) -> Conflict | None:
    """Return an error if key-by-key migration could not move all keys from the source to the target.

    A target that is not among the `nodes` is assumed to run the same server as the source.
    """
    other_dbs = listing(sorted(nodes[source].keys.keys() - {"db0"}))
    if other_dbs:
        return Conflict(
            f"{source} has keys in {other_dbs}, but only keys in db0 can move to {target}",
            code="other-databases",
            hint=f"move the keys in {other_dbs} to db0, or delete them",
        )
    if nodes[source].keys and target in nodes and not can_transfer_keys(nodes[source], nodes[target]):
        actual = format_release(nodes[target])
        needed = format_release(nodes[source])
        return Conflict(
            f"{target} runs {actual}, which cannot read keys from {source} ({needed})",
            code="older-server",
            hint=f"run {target} with {needed} first",
        )
    return None


def find_new_job(jobs: Sequence[Migration], known: Collection[str], target: str) -> Migration | None:
    """Return the first job for a target whose name is not `known`. A source lists its newest job first."""
    return next((job for job in jobs if job.name not in known and job.target == target), None)


def migration_error(message: str, node: str, reason: str) -> NodeFailed:
    """Return the error for a slot move that a node rejected or failed. `reason` is the server's error message."""
    return NodeFailed(message, code="migration-failed", nodes={node: reason})
