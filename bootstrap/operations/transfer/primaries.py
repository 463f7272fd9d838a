"""Sends commands to the primaries of a cluster, and knows which primary has which slot."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.planning.slots import SLOTS, SlotRange
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.nodes import RawCommand, Reply


class Primaries:
    """The connections to the primaries of a cluster. `owner_of` has the name of each slot's primary."""

    def __init__(self, clients: Clients, slots: Mapping[str, Sequence[SlotRange]], timeout: float) -> None:
        self.clients = clients
        self.timeout = timeout
        self.owner_of = [""] * SLOTS
        for name, ranges in slots.items():
            for first, last in ranges:
                self.owner_of[first : last + 1] = [name] * (last + 1 - first)

    async def send(self, commands: Mapping[str, Sequence[RawCommand]]) -> dict[str, Sequence[Reply]]:
        """Send commands to several primaries side by side, and return their replies, with bytes for text."""
        if len(commands) == 1:  # a task would take longer than the command
            return {name: await self.clients.run_raw(name, *own, within=self.timeout) for name, own in commands.items()}
        replies, errors = await run_per_node(
            commands, lambda name: self.clients.run_raw(name, *commands[name], within=self.timeout)
        )
        for error in errors.values():
            raise error
        return replies

    async def send_to_all(self, commands: Sequence[RawCommand]) -> dict[str, Sequence[Reply]]:
        """Send the same commands to every primary."""
        return await self.send(dict.fromkeys(self.clients.names, commands))
