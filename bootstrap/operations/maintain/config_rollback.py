"""Restores the old settings on all nodes after a failed `set`."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass

from valkey_bootstrap.concurrency import run_on_all_nodes
from valkey_bootstrap.operations.context import ManagedContext
from valkey_bootstrap.operations.drivers.dispatch import start_if_stopped
from valkey_bootstrap.operations.maintain.restart import RollingRestart
from valkey_bootstrap.operations.nodes.persistence import enable_aof
from valkey_bootstrap.operations.nodes.unsaved_settings import find_outdated_nodes
from valkey_bootstrap.operations.security.protection import write_configuration
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.node_settings import fetch_run_ids, read_settings
from valkey_bootstrap.reconcile.rules.commands import config_set


@dataclass(frozen=True, slots=True)
class OldSettings:
    """The settings of the running servers before a `set`.

    Args:
        ctx: the context whose plan has the old recorded settings.
        run_ids: node name -> the `run_id` of its server.
        live: node name -> its values for the requested settings that `CONFIG SET` can change.
        immutable: the other requested settings, which require a restart.
    """

    ctx: ManagedContext
    run_ids: Mapping[str, str]
    live: Mapping[str, Mapping[str, str]]
    immutable: Collection[str]

    async def roll_back(self) -> None:
        """Roll back whatever part of the change was applied. Evicted keys are not restored."""
        ctx = self.ctx
        cluster = await ctx.deployment.refreshed()
        running = ctx.clients.only(cluster.record.running)
        # Write the AOF first: as soon as the record enables it, servers start from it.
        aof_nodes = [name for name, values in self.live.items() if values.get("appendonly") == "yes"]
        await enable_aof(cluster, running.only(aof_nodes), ctx.reporter)
        await self._set_old_values(running)
        if cluster.spec.settings == ctx.plan.spec.settings:
            return
        await cluster.runtime.amend(ctx.plan)
        await write_configuration(ctx.plan, cluster, running)
        await self._restart_with_old_settings(running)

    async def _set_old_values(self, running: Clients) -> None:
        async def set_old_values(name: str) -> None:
            old = self.live.get(name)
            if old and await read_settings(name, running, old) != old:
                await running.run_checked({name: [config_set(old)]})

        await run_on_all_nodes(running.names, set_old_values)

    async def _restart_with_old_settings(self, running: Clients) -> None:
        """Start the servers that did not come up with the new settings, and restart those that did."""
        ctx = self.ctx
        stopped = self.run_ids.keys() - set(running.names)
        if stopped:
            await start_if_stopped(ctx.for_step(quiet=True), stopped)
        current_ids = await fetch_run_ids(running)
        restarted = running.only([name for name, run_id in current_ids.items() if run_id != self.run_ids.get(name)])
        outdated = await find_outdated_nodes(ctx.deployment, restarted, ctx.plan.spec.settings, self.immutable)
        if stopped or outdated:
            await RollingRestart(ctx).run(outdated)
