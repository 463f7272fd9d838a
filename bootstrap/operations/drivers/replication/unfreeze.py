"""Unfreezes servers without letting a former primary accept a write."""

from __future__ import annotations

from collections.abc import Iterable

from valkey_bootstrap.planning.server_config import CONFIG_FILE, replicaof_lines
from valkey_bootstrap.reconcile.deployment import ManagedDeployment


async def unfreeze_servers(cluster: ManagedDeployment, frozen: Iterable[str], primary: str) -> list[str]:
    """Resume frozen servers, and return those that had to be killed instead.

    A former primary would execute the writes queued on its connections, and then lose them. It is recognised by its
    config file, to which this tool and the Sentinels write every role change.
    """
    killed = []
    for name in frozen:
        is_replica = bool(replicaof_lines(await cluster.runtime.read(cluster.name, name, CONFIG_FILE)))
        if name == primary or is_replica:
            await cluster.runtime.control(cluster.name, name, "resume")
        else:
            await cluster.runtime.control(cluster.name, name, "kill")
            killed.append(name)
    return killed
