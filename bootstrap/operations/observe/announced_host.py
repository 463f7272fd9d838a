"""Checks that the host name that containers announce still resolves. A laptop's name may change with its network.

Nothing else would reveal it: the containers have the name in their own hosts files, and this tool connects by address.
"""

from __future__ import annotations

from typing import NamedTuple

import anyio

from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment

RESOLVE_SECONDS = 6.0
"""How long a name may take to resolve. Resolvers repeat a lost query after five seconds."""


class StaleHostName(NamedTuple):
    """What is wrong with an announced host name, and the repair."""

    message: str
    repair: str

    def __str__(self) -> str:
        return f"{self.message}; {self.repair}"


async def check_announced_host(deployment: Deployment) -> StaleHostName | None:
    """Resolve the announced name. That of local processes is skipped: it may be meant only for other machines."""
    if not isinstance(deployment, ManagedDeployment):
        return None
    announcement = deployment.record.announcement
    if announcement is None or announcement.strategy != "host-name":
        return None
    from valkey_bootstrap.runtimes.port_probes import lookup_ips

    ips: list[str] = []
    with anyio.move_on_after(RESOLVE_SECONDS):
        ips = await lookup_ips(announcement.name)
    # The name may also resolve to the address that containers use, if this process runs in one.
    working = {announcement.address, *(node.addresses.meet.host for node in deployment.nodes)}
    if not working.isdisjoint(ips):
        return None
    problem = f"now resolves to {ips[0]}" if ips else "no longer resolves"
    return StaleHostName(
        f"the announced hostname {announcement.name} {problem}, so clients that use it cannot connect",
        f"add `{announcement.address} {announcement.name}` to the hosts file (/etc/hosts), which keeps the data;"
        " without root, `save` the data and recreate the cluster:"
        " `valkey-bootstrap create NAME --announce client-address --from DIRECTORY`",
    )
