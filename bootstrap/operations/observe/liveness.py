"""Detects servers that have exited, and reports why."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager

import anyio

from valkey_bootstrap.concurrency import background_task
from valkey_bootstrap.doctor.rules.exit_causes import ExitCause, exit_evidence, find_exit_cause, last_log_lines
from valkey_bootstrap.errors import NodeFailed, PortTaken
from valkey_bootstrap.planning.addressing import lost_address_hint
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.spec_fields import DEFAULT_IMAGE
from valkey_bootstrap.reconcile.deployment import deleted_error
from valkey_bootstrap.runtimes.base import LOG_LINES, Runtime
from valkey_bootstrap.text import plural

LIVENESS_INTERVAL = 1.0
"""The interval between liveness checks while a cluster forms."""

EXCERPT_LINES = 12
"""How many lines of a dead server's log an error shows."""


@asynccontextmanager
async def monitor_liveness(plan: Plan, runtime: Runtime) -> AsyncIterator[None]:
    """Abort the block with `NodeFailed` as soon as a server dies, so the caller need not wait for the deadline."""

    async def watch() -> None:
        while True:
            await anyio.sleep(LIVENESS_INTERVAL)
            await check_alive(plan, {node.name for node in plan.nodes}, runtime)

    try:
        async with background_task(watch):
            yield
    except NodeFailed as error:
        if error.code == "unreachable":
            # The server may have died mid-request. Its log then explains more than the connection error.
            await check_alive(plan, {node.name for node in plan.nodes}, runtime)
        raise


async def check_alive(plan: Plan, names: set[str], runtime: Runtime, *, is_first_start: bool = False) -> None:
    """Raise an error if any of the named servers has exited. The error quotes its log."""
    if not names:
        return
    records = await runtime.inventory(plan.name)
    if not records:
        raise deleted_error(plan.name, plan.spec)
    dead = [node for record in records for node in record.nodes if node.name in names - record.running]
    if dead:
        raise await _exit_error(plan, dead, runtime, is_first_start=is_first_start)


async def _exit_error(
    plan: Plan, dead: Sequence[PlannedNode], runtime: Runtime, *, is_first_start: bool
) -> NodeFailed | PortTaken:
    """Return the error for servers that have exited. The cause is taken from the log of the first one."""
    first, *others = dead
    logs = {node.name: await runtime.logs(plan.name, node.name, tail=LOG_LINES) for node in dead}
    cause, explanation = find_exit_cause(logs[first.name])
    if cause == "port-taken":
        message = f"another process has taken port {first.port} of {first.name}"
        if first.in_cluster_mode:
            message += ", or its bus port"
        return PortTaken(message, ports={first.port: "another process"})
    suffix = ""
    if others:
        suffix = f"; {plural(len(others), 'more server')} also stopped"
    if not any(log.strip() for log in logs.values()):
        return NodeFailed(
            f"{first.name} disappeared without a log{suffix}",
            code="server-gone",
            nodes=dict.fromkeys(logs, "disappeared"),
            hint="if it was removed manually, run the same command again",
        )
    message = f"{first.name} stopped unexpectedly"
    if cause != "died":
        message += f": {explanation}"
    hint = exit_hint(cause, plan, first, is_first_start=is_first_start)
    return NodeFailed(message + suffix, code=f"server-{cause}", nodes=describe_exits(logs), hint=hint)


def describe_exits(logs: Mapping[str, str]) -> dict[str, str]:
    """Return the details for each dead server: the evidence for a known cause, or else the end of its log.

    Identical details are printed once. Other evidence for the same cause, such as with another port, is omitted.
    """
    details = {}
    first_by_cause: dict[ExitCause, str] = {}
    for name, log in logs.items():
        cause = find_exit_cause(log)
        if cause.name == "died":
            details[name] = "\n".join(last_log_lines(log, EXCERPT_LINES))
            continue
        details[name] = "\n".join(exit_evidence(log)[-EXCERPT_LINES:]) or cause.text
        first = first_by_cause.setdefault(cause, name)
        if details[name] != details[first]:
            details[name] = f"same cause as {first}"
    return details


def exit_hint(cause: str, plan: Plan, node: PlannedNode, *, is_first_start: bool) -> str:
    if node.sentinel and cause == "bad-setting":
        return "fix the setting passed with --sentinel-set"
    if cause == "no-address":
        if is_first_start:
            return "pass one of this machine's addresses to --bind"
        # An existing cluster cannot change its address.
        return lost_address_hint(str(plan.spec.bind))
    if plan.network is not None:
        use_tls = f"use an image with TLS: --image {DEFAULT_IMAGE}"
        location = "in the image"
        fix_socket = "for a socket on this machine, use --runtime process; in a container, use a relative path"
        server_flag = "--image"
        free_space = "free up disk space; `docker system df` shows what is using it"
    else:
        use_tls = "install a server with TLS, such as Debian's, and pass its path with --server; or use Docker"
        location = "on this machine"
        fix_socket = "set unixsocket to a short path in a writable directory"
        server_flag = "--server"
        free_space = "free up disk space, or choose another directory with --state-root"
    use_writer = f"put the server binary that wrote them back at {plan.server.path}"
    if plan.spec.discovery.cluster_mode:
        use_writer = f"specify the server that wrote them: `valkey-bootstrap upgrade {plan.name} {server_flag} ...`"
    hints = {
        "no-tls": use_tls,
        "socket": fix_socket,
        "module": f"point --module at an executable file {location} that was built for this server",
        "bad-setting": f"fix the setting from --set or the config file, or choose another server with {server_flag}",
        "disk-full": free_space,
        "nodes-conf-unsaved": free_space,
        "acl-file": "fix the file passed with --acl-file: each line is `user NAME` followed by its rules",
        "foreign-files": f"{use_writer}; it needs the same modules",
        "died": "see the log above for the cause",
    }
    return hints.get(cause, "")


async def read_exit_causes(runtime: Runtime, cluster: str, names: Iterable[str]) -> dict[str, ExitCause]:
    return {name: find_exit_cause(await runtime.logs(cluster, name, tail=LOG_LINES)) for name in names}
