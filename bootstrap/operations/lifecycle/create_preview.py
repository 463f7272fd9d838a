"""Predicts what `create` would do on this machine, for its dry run. Nothing is changed."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace

from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.context import DEFAULT_TIMEOUT, Deadline, OperationContext
from valkey_bootstrap.operations.nodes.port_conflicts import naming_orphans, require_free_ports
from valkey_bootstrap.operations.plan_inputs import plan_for_site
from valkey_bootstrap.operations.security.protection import Login, build_secrets, open_deployment
from valkey_bootstrap.operations.security.tls_files import Certificates
from valkey_bootstrap.operations.state.policy_table import Intent
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.ports import MOVED_PORTS_NOTE
from valkey_bootstrap.planning.secret_values import SecretValues
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.deployment import Access, find_record
from valkey_bootstrap.runtimes import choose_runtime
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.text import plural


@dataclass(frozen=True, slots=True)
class CreateRequest:
    """What the user asked `create` for. `explicit_fields` are the spec fields that they set."""

    spec: ClusterSpec
    explicit_fields: frozenset[str]
    login: Login
    certificates: Certificates | None


@dataclass(frozen=True, slots=True)
class CheckResult:
    """How this machine compares with the assumptions of a plan.

    Args:
        differences: what `create` would do instead of following the plan.
        pull: the image that it would pull first, or "".
        error: the error that it would end with.
    """

    differences: tuple[str, ...] = ()
    pull: str = ""
    error: BootstrapError | None = None


async def survey_creation(request: CreateRequest, access: Access) -> Plan:
    """Return the plan that `create` would follow on this machine, or raise the error that it would raise."""
    choice = await choose_runtime(request.spec)
    record = await find_record(request.spec.name, choice.runtime)
    plan = await _plan_creation(request, access, choice.runtime, record)
    if choice.reason:
        plan = replace(plan, notes=(choice.reason, *plan.notes))
    if record is not None:
        plan = replace(plan, creations=(), notes=(*plan.notes, _describe_existing(plan, record)))
    return plan


async def check_assumptions(assumed: Plan, request: CreateRequest, access: Access) -> CheckResult:
    """Survey this machine without running a binary or a container, and compare the result with the assumed plan."""
    spec = request.spec
    differences = []
    try:
        runtime = (await choose_runtime(spec, probe=False)).runtime
        record = await find_record(spec.name, runtime)
        if record is None and runtime.kind != assumed.runtime:
            differences.append("Docker is not available, so `create` would use local processes")
        plan = await _plan_creation(request, access, runtime, record)
    except BootstrapError as error:
        return CheckResult(tuple(differences), error=error)
    if record is None:
        differences += describe_differences(assumed, plan)
    else:
        differences.append(_describe_existing(plan, record))
    # Only an image that the engine has comes with an id.
    must_pull = plan.network is not None and (spec.pull == "always" or not plan.server.build)
    return CheckResult(tuple(differences), pull=plan.server.path if must_pull else "")


async def _plan_creation(request: CreateRequest, access: Access, runtime: Runtime, record: Record | None) -> Plan:
    """Run the checks of `create` that change nothing, and return its plan."""
    spec = request.spec
    reporter = Reporter(spec.name, nested=True)
    if record is not None:
        cluster = await open_deployment(record, runtime, access)
        await OperationContext(cluster, reporter, Deadline.after(DEFAULT_TIMEOUT), dry_run=True).admit(Intent("create"))
    if spec.pull == "never":
        await runtime.fetch(record, reporter)  # with this policy, it only checks that the image exists
    secrets = await runtime.stored_secrets(spec.name)
    values = SecretValues.from_files(secrets.files)
    concealed = values.conceal_spec(spec, record.spec if record else None)
    async with naming_orphans(spec.name, runtime, spec.state_root):
        plan = await plan_for_site(concealed, runtime, record, explicit_fields=request.explicit_fields)
        await runtime.check_names(plan)
        if record is not None:
            known = replace(secrets, files={**secrets.files, **values.files})
            build_secrets(plan.spec, request.login, request.certificates, known, exists=not record.blank)
            await require_free_ports(plan, runtime, _stopped_nodes(plan, record))
    return plan


def describe_differences(assumed: Plan, actual: Plan) -> Iterator[str]:
    """Describe how the plan of a new cluster on this machine differs from the assumed one, apart from the runtime."""
    for note in actual.notes:
        if note.startswith(MOVED_PORTS_NOTE) and note not in assumed.notes:
            yield f"ports would start at{note.removeprefix(MOVED_PORTS_NOTE)}"
    if not (assumed.announcement and assumed.network and actual.announcement and actual.network):
        return
    announcement = actual.announcement
    if announcement.strategy != assumed.announcement.strategy:
        host = actual.nodes[0].addresses.handed_out.host
        yield f"{announcement.why}, so nodes would announce {host}"
    elif announcement.address != assumed.announcement.address:
        yield f"{announcement.name} resolves to {announcement.address}, so the ports would be published there"
    elif announcement.attached:
        yield f"{announcement.why}, so that container would join {actual.network.name}"
    elif announcement.routed != assumed.announcement.routed:
        yield "this machine has no route to containers, so its clients would need an address map"
    if actual.network.subnet != assumed.network.subnet:
        yield f"the subnet would be {actual.network.subnet}: {assumed.network.subnet} is in use"


def _stopped_nodes(plan: Plan, record: Record) -> list[str]:
    return [node.name for node in plan.nodes if node.name not in record.running]


def _describe_existing(plan: Plan, record: Record) -> str:
    stopped = _stopped_nodes(plan, record)
    if not stopped:
        return f'"{plan.name}" exists and is running, so `create` would reuse it'
    if record.running:
        return f'"{plan.name}" exists, and `create` would start its {plural(len(stopped), "stopped node")}'
    return f'"{plan.name}" exists but is stopped, so `create` would start it'
