"""Builds plans for this machine, for both new and recorded clusters."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Unpack

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.planning.announce_strategy import may_announce_machine_name
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan, fill_symbols
from valkey_bootstrap.planning.renamed_commands import RENAME_SETTING
from valkey_bootstrap.planning.reserved_settings import CREATION_SETTINGS
from valkey_bootstrap.planning.server_config import client_auth
from valkey_bootstrap.planning.settings import format_set_command
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import SpecFields
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.records import spec_differences, spec_from_record


async def plan_for_site(
    spec: ClusterSpec,
    runtime: Runtime,
    record: Record | None,
    *,
    explicit_fields: frozenset[str] | None = None,
    busy: Mapping[int, str] | None = None,
) -> Plan:
    """Plan a new cluster, or the recorded one if it matches the request. Nothing is changed.

    Args:
        explicit_fields: the spec fields that the user set, which must match the record. None compares all fields.
        busy: ports that turned out to be in use, each with its holder. The plan avoids them, too.
    """
    if record is not None:
        await in_thread(require_matching_spec, spec, record, explicit_fields)  # it looks for the server's binary
        # Fields that the user did not set keep their recorded values.
        spec = spec_from_record(record)
    site = await survey(spec, runtime, record)
    site = replace(site, taken_ports={**(busy or {}), **site.taken_ports})
    return build_plan(spec, site, retained=record.retained_choices if record else None)


async def plan_existing(cluster: ManagedDeployment, **changes: Unpack[SpecFields]) -> Plan:
    """Return the plan of an existing cluster, with changed spec fields."""
    spec = replace(cluster.spec, **changes)
    site = await survey(spec, cluster.runtime, cluster.record)
    return build_plan(spec, site, retained=cluster.record.retained_choices)


async def plan_with_current_server(cluster: ManagedDeployment) -> Plan:
    """Return the plan of the recorded nodes, with the binary or image that a new cluster would get."""
    site = await cluster.runtime.survey(None, names=_host_names(cluster.spec), ports=False)
    return build_plan(cluster.spec, site, retained=cluster.record.retained_choices)


def _host_names(spec: ClusterSpec) -> list[str]:
    return [name for name in (spec.announce_host, spec.expose) if name]


async def survey(spec: ClusterSpec, runtime: Runtime, record: Record | None) -> Site:
    site = await runtime.survey(record, names=_host_names(spec))
    # Resolving the machine's own name takes seconds on some Macs, so it is done only to choose the announcement.
    is_chosen = record is not None and record.announcement is not None
    if is_chosen or site.engine is None or not may_announce_machine_name(spec, site.engine):
        return site
    from valkey_bootstrap.runtimes.addresses import resolve_hosts

    resolved = await in_thread(resolve_hosts, {site.engine.machine} - site.names.keys())
    return replace(site, names={**site.names, **resolved})


async def prepare_resources(plan: Plan, runtime: Runtime) -> Plan:
    """Create the resources that a plan's nodes need to start, and return the plan with its symbols resolved."""
    return fill_symbols(plan, await runtime.prepare(plan))


def require_matching_spec(spec: ClusterSpec, record: Record, explicit_fields: frozenset[str] | None = None) -> None:
    """Raise a `Conflict` that lists every field in which an existing cluster differs from the requested spec."""
    differing = spec_differences(spec, record, explicit_fields)
    if not differing:
        return
    details = "; ".join(_describe_difference(name, old, new) for name, (old, new) in differing.items())
    hint = f"start it unchanged: `valkey-bootstrap start {record.name}`; or create another one with --name"
    command = _change_command(spec, record, differing)
    if command:
        hint = f"change it: `{command}`; or {hint}"
    raise Conflict(f'the {record.discovery.noun} "{record.name}" exists, but {details}', code="spec-differs", hint=hint)


def _change_command(spec: ClusterSpec, record: Record, differing: Mapping[str, tuple[Any, Any]]) -> str:
    """Return the command that gives an existing cluster the requested values, or "" if no single command does."""
    fields = set(differing)
    if fields == {"settings"}:
        changeable = {key: value for key, value in spec.settings.items() if key not in CREATION_SETTINGS}
        recorded = record.spec["settings"]
        has_same_renames = spec.settings.get(RENAME_SETTING) in (None, recorded.get(RENAME_SETTING))
        if changeable and has_same_renames and client_auth(spec.settings) == client_auth(recorded):
            return format_set_command(record.name, changeable)
    if not record.discovery.cluster_mode:
        return ""
    if fields <= {"nodes", "replicas"}:
        nodes = spec.nodes if "nodes" in fields else len(record.nodes)
        # Without --replicas, `scale` would keep the replica count, which may differ from that of a new cluster.
        return f"valkey-bootstrap scale {record.name} --nodes {nodes} --replicas {spec.replicas_each}"
    if fields in ({"image"}, {"server"}):
        (field,) = fields
        _, requested = differing[field]
        return f"valkey-bootstrap upgrade {record.name} --{field} {shlex.quote(requested)}"
    return ""


def _describe_difference(field: str, old: object, new: object) -> str:
    """Return how an existing cluster differs in one option, for example "`nodes` is 6, not 5"."""
    if isinstance(old, bool):
        return f"`{field}` is {'on' if old else 'off'}"
    current = f"`{field}` is {_format_value(old) or 'unset'}"
    wanted = _format_value(new)
    return f"{current}, not {wanted}" if wanted else current


def _format_value(value: object) -> str:
    if value is None:
        return ""
    if isinstance(value, dict):
        return ", ".join(f"{key}={item}" for key, item in value.items())
    if isinstance(value, list):
        return ",".join(map(str, value))
    return str(value)
