"""Lets the server judge the configuration of a plan, for `create --dry-run --survey`.

The probe never refuses what `create` accepts. What it cannot judge becomes an assumption of the plan.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.doctor.rules.exit_causes import ExitCause, exit_evidence, find_exit_cause
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.lifecycle.create_checks import CreateInputs
from valkey_bootstrap.operations.observe.liveness import EXCERPT_LINES, exit_hint
from valkey_bootstrap.operations.security.acl_file import users_at_start, without_passwords
from valkey_bootstrap.operations.security.tls_files import throwaway_certificate_files
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.probe_config import can_probe_extensions, omitted_settings, render_probe_config
from valkey_bootstrap.planning.server_config import ACL_FILE, config_file, render_config
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.users import ALL_PERMISSIONS
from valkey_bootstrap.runtimes.base import Runtime
from valkey_bootstrap.runtimes.binary_probes import NO_LISTEN_MESSAGE, NO_LISTEN_SETTINGS

_DIRECTORY_CAUSES = ("permission", "read-only", "disk-full", "nodes-conf-unsaved")
"""These exit causes concern the probe's temporary directory, which `create` does not use."""


async def probe_configuration(inputs: CreateInputs, runtime: Runtime, *, must_pull: bool) -> list[str]:
    """Probe one server and one Sentinel. Raise the error of `create`, or return what has to be assumed."""
    plan = inputs.plan
    if must_pull:
        return ["the server accepts its configuration (not checked: the image would be pulled first)"]
    nodes = (plan.servers[0], *plan.sentinels[:1])
    assumptions = []
    for node in nodes:
        if not await _probe_node(inputs, node, runtime):
            assumptions.append(f"{node.name} accepts its configuration (not checked: the probe gave no clear result)")
        if node.container is None:
            await in_thread(_require_module_files, inputs, node)
    omitted = sorted({key for node in nodes for key in omitted_settings(plan, node)})
    if omitted:
        names = ", ".join(omitted)
        assumptions.append(f"the server accepts {names} (not checked: paths, secrets and the settings of modules)")
    if plan.spec.modules:
        assumptions.append("the server can load the modules (not checked: that would run their code)")
    return [*assumptions, *_acl_assumptions(inputs)]


async def _probe_node(inputs: CreateInputs, node: PlannedNode, runtime: Runtime) -> bool:
    """Return True if the server accepts the configuration, and False if that is unclear. Otherwise raise its error."""
    plan = inputs.plan
    log = await runtime.probe_config(plan.server, node, await in_thread(_probe_files, inputs, node))
    if log is None:
        return False
    if NO_LISTEN_MESSAGE in log:
        return True
    cause = find_exit_cause(log)
    if cause.name in _DIRECTORY_CAUSES:
        return False
    if node.modules and cause.name != "bad-setting":
        return False  # a module may provide what is missing, even TLS
    if not await _accepts_empty_config(plan, node, runtime):
        return False  # the probe fails for another reason, such as a wrapper script that expects a real node
    raise predicted_exit_error(inputs, node, cause, log=log)


def _probe_files(inputs: CreateInputs, node: PlannedNode) -> dict[str, bytes]:
    plan = inputs.plan
    files = throwaway_certificate_files() if plan.spec.tls else {}
    extra = []
    if ACL_FILE in inputs.secrets.files and can_probe_extensions(plan) and not node.sentinel:
        files[ACL_FILE] = without_passwords(inputs.secrets.files[ACL_FILE])
        extra.append(("aclfile", ACL_FILE))
    return {**files, config_file(node): render_probe_config(plan, node, extra)}


async def _accepts_empty_config(plan: Plan, node: PlannedNode, runtime: Runtime) -> bool:
    config = render_config(replace(node, settings=tuple(NO_LISTEN_SETTINGS.items()), modules=()))
    log = await runtime.probe_config(plan.server, node, {config_file(node): config})
    return log is not None and NO_LISTEN_MESSAGE in log


def _require_module_files(inputs: CreateInputs, node: PlannedNode) -> None:
    for path, *_ in node.modules:
        try:
            Path(path).open("rb").close()
        except OSError as error:
            cause = ExitCause("module", f"it cannot load the module {path}: {error.strerror}")
            raise predicted_exit_error(inputs, node, cause) from error


def _acl_assumptions(inputs: CreateInputs) -> Iterator[str]:
    content = inputs.secrets.files.get(ACL_FILE)
    user = inputs.plan.spec.user or DEFAULT_USER
    if content is None or not inputs.is_first_start:
        return
    if not can_probe_extensions(inputs.plan):
        yield "the server accepts the ACL file (not checked: with modules, or before version 7.2)"
    if set(users_at_start(content)[user].permissions) != set(ALL_PERMISSIONS):
        yield f"the user {user} has the permissions that `create` needs (not checked: the ACL file defines them)"


def predicted_exit_error(inputs: CreateInputs, node: PlannedNode, cause: ExitCause, *, log: str = "") -> NodeFailed:
    """Return an error with the code and the hint that `create` reports for a server that exits."""
    message = f"{node.name} would not start"
    hint = exit_hint(cause.name, inputs.plan, node, is_first_start=inputs.is_first_start)
    if cause.name == "died":
        hint = "fix the setting that the log names; a module's setting also needs --module"
    else:
        message += f": {cause.text}"
    evidence = "\n".join(exit_evidence(log)[-EXCERPT_LINES:])
    return NodeFailed(message, code=f"server-{cause.name}", nodes={node.name: evidence} if evidence else {}, hint=hint)
