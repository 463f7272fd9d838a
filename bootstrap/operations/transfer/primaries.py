"""Sends commands to the primaries of a cluster, and tracks which primary owns which slot."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.planning.slots import SLOTS, SlotRange
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.connections.base import RawCommand, Reply
from valkey_bootstrap.reconcile.rules.views import responding_servers

Replies = Mapping[str, Sequence[Reply]]

_IMPORTING = re.compile(r"\[(\d+)-<-")


class Primaries:
    """The connections to the primaries among `all_clients`. `owner_of` has the name of each slot's primary."""

    def __init__(self, all_clients: Clients, slots: Mapping[str, Sequence[SlotRange]], timeout: float) -> None:
        self.all_clients = all_clients
        self.timeout = timeout
        self.owner_of = [""] * SLOTS
        self._assign(slots)

    def _assign(self, slots: Mapping[str, Sequence[SlotRange]]) -> None:
        for name, ranges in slots.items():
            for first, last in ranges:
                self.owner_of[first : last + 1] = [name] * (last + 1 - first)
        self.clients = self.all_clients.only(set(self.owner_of))

    async def refresh_slots(self) -> dict[int, str]:
        """Refresh the slot map from the nodes. Return slot -> the node that is importing it key by key."""
        nodes = responding_servers(await self.all_clients.poll())
        # If two nodes claim a slot, the one with the higher config epoch wins.
        by_epoch = sorted(nodes, key=lambda name: nodes[name].epoch)
        self._assign({name: nodes[name].slots for name in by_epoch})
        imports = ((name, _IMPORTING.match(slot)) for name, view in nodes.items() for slot in view.open_slots)
        return {int(match[1]): name for name, match in imports if match}

    async def try_send(
        self, commands: Mapping[str, Sequence[RawCommand]]
    ) -> tuple[Replies, Mapping[str, BootstrapError]]:
        """Send commands to several nodes concurrently. Return the undecoded replies and the errors."""

        async def send_to(name: str) -> Sequence[Reply]:
            return await self.all_clients.run_raw(name, *commands[name], within=self.timeout)

        return await run_per_node(commands, send_to)

    async def send(self, commands: Mapping[str, Sequence[RawCommand]]) -> Replies:
        """Send commands like `try_send`, but raise the first error."""
        replies, errors = await self.try_send(commands)
        for error in errors.values():
            raise error
        return replies

    async def send_to_all(self, commands: Sequence[RawCommand]) -> Replies:
        """Send the same commands to every primary."""
        return await self.send(dict.fromkeys(self.clients.names, commands))

    async def send_to_one(self, commands: Sequence[RawCommand]) -> Sequence[Reply]:
        """Send queries to one primary. Use this when every primary would give the same reply."""
        name = self.clients.names[0]
        return (await self.send({name: commands}))[name]
