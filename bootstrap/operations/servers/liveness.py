"""Notices that servers have ended, and says why."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import anyio

from valkey_bootstrap.concurrency import beside
from valkey_bootstrap.errors import NodeFailed, PortTaken
from valkey_bootstrap.planning.addressing import lost_address_hint
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.spec import DEFAULT_IMAGE
from valkey_bootstrap.planning.text import plural
from valkey_bootstrap.runtimes.base import Runtime

WATCH_SECONDS = 1.0
"""The time between two checks whether all servers still run, while a cluster forms."""

LOG_LINES = 12
"""How many lines of a dead server's log an error shows."""


@asynccontextmanager
async def watching(plan: Plan, runtime: Runtime) -> AsyncIterator[None]:
    """End the block with `NodeFailed` as soon as a server dies, so that the caller need not wait for the deadline."""

    async def watch() -> None:
        while True:
            await anyio.sleep(WATCH_SECONDS)
            await check_alive(plan, {node.name for node in plan.nodes}, runtime)

    try:
        async with beside(watch):
            yield
    except NodeFailed as error:
        if error.code == "unreachable":
            # The server may have died while it was asked. Then its log says more than the lost connection.
            await check_alive(plan, {node.name for node in plan.nodes}, runtime)
        raise


async def check_alive(plan: Plan, names: set[str], runtime: Runtime, *, fresh: bool = False) -> None:
    """Raise an error if one of the named servers has ended. The error shows the last lines of its log."""
    if not names:
        return
    records = await runtime.inventory(plan.name)
    if not records:
        raise NodeFailed(
            f'the cluster "{plan.name}" was deleted meanwhile',
            code="removed",
            hint=f"create it again: `valkey-bootstrap create {plan.name} --nodes {len(plan.nodes)} "
            f"--replicas {plan.spec.replicas}`",
        )
    dead = [node for record in records for node in record.nodes if node.name in names - record.running]
    if not dead:
        return
    from valkey_bootstrap.doctor.rules.not_answering import cause_in_log

    logs = {node.name: await log_excerpt(runtime, plan.name, node.name) for node in dead}
    cause, words = cause_in_log(logs[dead[0].name])
    if cause == "port-taken":
        port = dead[0].port
        raise PortTaken(
            f"another process has taken port {port} of {dead[0].name}, or its bus port",
            ports={port: "another process"},
        )
    others = f"; {plural(len(dead) - 1, 'more server')} stopped, too" if len(dead) > 1 else ""
    if not any(logs.values()):
        raise NodeFailed(
            f"{dead[0].name} disappeared without a log{others}",
            code="server-gone",
            nodes=dict.fromkeys(logs, "disappeared"),
            hint="if it was removed by hand, run the same command again",
        )
    raise NodeFailed(
        f"{dead[0].name} stopped unexpectedly" + ("" if cause == "died" else f": {words}") + others,
        code=f"server-{cause}",
        nodes=logs,
        hint=_death_hint(cause, plan, fresh=fresh),
    )


def _death_hint(cause: str, plan: Plan, *, fresh: bool) -> str:
    in_containers = plan.network is not None
    if cause == "no-tls":
        local = "install a server with TLS, such as Debian's, and give its path with --server"
        return f"use an image with TLS: --image {DEFAULT_IMAGE}" if in_containers else local
    if cause == "no-address":
        # An existing cluster cannot get another address.
        return "give --bind an address of this machine" if fresh else lost_address_hint(str(plan.spec.bind))
    if cause == "module":
        where = "in the image" if in_containers else "on this machine"
        return f"give --module the path of an executable file {where} that was built for this server"
    if cause == "bad-setting":
        other = "--image" if in_containers else "--server"
        return f"correct the setting that --set or --config gives, or choose another server with {other}"
    if cause in ("disk-full", "nodes-conf-unsaved"):
        how = "`docker system df` shows what uses it" if in_containers else "or choose another folder with --state-root"
        return f"free some disk space; {how}"
    return {
        "acl-file": "correct the file of --acl-file: each line begins with `user NAME`, and comments are not allowed",
        "died": "the log above says why",
    }.get(cause, "")


async def log_excerpt(runtime: Runtime, cluster: str, node: str) -> str:
    return (await runtime.logs(cluster, node, tail=LOG_LINES)).rstrip()
