"""The status of one node. The API takes it as an argument, so it is imported without the code that reads it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.plan import Role
from valkey_bootstrap.planning.slots import SlotRange


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """The current state of one node.

    If the node does not respond, `id`, `role`, `slots` and `primary` are what other nodes report about it.

    Args:
        name, index, host, zone, addresses: see `Node`.
        id: the node id, "" if unknown.
        role: the node's role, None if unknown.
        slots: the slot ranges that the node serves.
        primary: the name of the primary that the node replicates. It is None for a primary.
        health: ``ok``, or what is wrong with the node. A node that only reports another one as failing is ``ok``.
        server: the server software and version, such as ``valkey 9.1.0``; "" if the node does not respond.
    """

    name: str
    index: int
    host: str
    zone: str
    addresses: NodeAddresses
    id: str
    role: Role | None
    slots: tuple[SlotRange, ...]
    primary: str | None
    health: str
    server: str = ""

    @property
    def address(self) -> Address:
        """The host and port to which clients on this machine connect."""
        return self.addresses.host

    @property
    def sentinel(self) -> bool:
        """Whether the node is a Sentinel."""
        return self.role == "sentinel"

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        return {
            "name": self.name,
            "index": self.index,
            "id": self.id or None,
            "role": self.role,
            "slots": [list(pair) for pair in self.slots],
            "primary": self.primary,
            "host": self.host,
            "zone": self.zone or None,
            "addresses": self.addresses.as_dict(),
            "health": self.health,
            "server": self.server or None,
        }
