"""The frame of every command that changes a cluster.

1. Claim the cluster, so that no other command changes it meanwhile.
2. Read its state, and check it against the nodes.
3. Ask the table whether the command may begin. If it may not, nothing has been changed.
4. Run the command's own steps. After its own checks, it ends what the table says it has to end first.
5. Prove that the keys are still there, and say how many were evicted.

The command records what it leaves *before* it does it, and takes that back when it is done. So the state is right
wherever the command is killed.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from typing import Generic, TypeVar

import anyio

from valkey_bootstrap.errors import BootstrapError, Conflict
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.state.cluster_state import ClusterState, describe_state, read_state
from valkey_bootstrap.operations.state.fault_kinds import KINDS
from valkey_bootstrap.operations.state.key_proof import KeyProof
from valkey_bootstrap.operations.state.table import (
    WITHOUT_KEY_PROOF,
    Admission,
    Condition,
    Intent,
    decide,
    refuse_in_mode,
)
from valkey_bootstrap.reconcile.deployment import Deployment, Managed
from valkey_bootstrap.runtimes.base import Runtime
from valkey_bootstrap.runtimes.stored_state import InjectedFault, StoredState

D = TypeVar("D", bound=Deployment)


@dataclass(slots=True)
class Change(Generic[D]):
    """A command at work on a cluster, with the cluster's present state."""

    cluster: D
    reporter: Reporter
    state: ClusterState = field(default_factory=ClusterState)
    admission: Admission = field(default_factory=Admission)
    key_proof: KeyProof | None = None

    @property
    def stored(self) -> StoredState:
        return self.state.stored

    async def record(self, stored: StoredState) -> None:
        """Replace the recorded state of a managed cluster."""
        cluster = self.cluster
        assert isinstance(cluster, Managed), "external servers have no record"
        await cluster.runtime.store_state(cluster.name, stored)
        if self.state.old_files:
            await cluster.runtime.store_secrets(cluster.name, dict.fromkeys(self.state.old_files, b""))
        self.state = describe_state(cluster, stored)

    async def note_data_loaded(self) -> None:
        """Record that the cluster has its first data, if the command has repeated that interrupted work."""
        if Condition.LOADING in self.admission.repeats:
            await self.record(replace(self.stored, loading=None))

    async def finish_other_work(self) -> list[InjectedFault]:
        """End the faults that the table says this command has to end first, and return them."""
        conditions = self.admission.finish_first
        return await self._end([fault for fault in self.stored.faults if KINDS[fault.kind].condition in conditions])

    async def end_faults_of(self, nodes: Collection[str]) -> None:
        """End the faults that only these nodes have, before their servers are started or restarted."""
        await self._end([fault for fault in self.stored.faults if set(fault.nodes) <= set(nodes)])

    async def _end(self, faults: list[InjectedFault]) -> list[InjectedFault]:
        cluster = self.cluster
        if not faults or not isinstance(cluster, Managed):
            return []
        async with cluster.clients() as clients:
            # Newer faults end first. So nodes answer again before they get their oldest settings back.
            for fault in sorted(faults, key=lambda fault: (KINDS[fault.kind].ends_first, fault.at), reverse=True):
                await KINDS[fault.kind](cluster, clients).undo(fault)
        await self.record(replace(self.stored, faults=tuple(each for each in self.stored.faults if each not in faults)))
        return faults

    async def check_keys(self) -> None:
        """Raise `NodeFailed` if a shard has lost its keys so far. A command calls this before it stops a server."""
        if self.key_proof is not None:
            await self.key_proof.check(self.cluster)

    async def prove_keys(self) -> None:
        """Do step 5 of the frame."""
        if self.key_proof is not None:
            try:
                await self.key_proof.check(self.cluster)
            finally:
                self.key_proof.warn_of_evictions(self.reporter)

    async def warn_of_keys(self, failure: BootstrapError) -> None:
        """Do step 5 after a command has failed. Its next run could not tell any more what was lost."""
        try:
            await self.prove_keys()
        except BootstrapError as error:
            # If the nodes cannot be asked, the command's own error says why.
            if error.code == "keys-lost" and failure.code != error.code:
                self.reporter.warn(error.message)

    async def final_state(self) -> ClusterState:
        """Return the state at the end of the command. A step such as a restart may have ended what lasted."""
        if self.state.lasting or self.stored.faults:
            cluster = await self.cluster.refreshed()
            self.state = await read_state(cluster)
            await _record_checked_state(self, cluster)
        return self.state


@asynccontextmanager
async def changing(
    deployment: D, intent: Intent, reporter: Reporter, *, wait_until: float = 0.0, dry_run: bool = False
) -> AsyncIterator[Change[D]]:
    """Provide a cluster to a command that changes it. Raises `Conflict` if the command may not begin.

    Args:
        wait_until: see `claim_in_turn`.
        dry_run: the command will change nothing. It gets the same decision, but takes no claim.
    """
    async with AsyncExitStack() as stack:
        if deployment.runtime is not None and not dry_run:
            await stack.enter_async_context(claim_in_turn(deployment.runtime, deployment.name, until=wait_until))
        change = await admit(await deployment.refreshed(), intent, reporter, dry_run=dry_run)
        try:
            yield change
        except BootstrapError as error:
            await change.warn_of_keys(error)
            raise
        await change.prove_keys()


async def admit(cluster: D, intent: Intent, reporter: Reporter, *, dry_run: bool = False) -> Change[D]:
    """Do steps 2 and 3 of the frame, for a command that has claimed a name before it knew whether a cluster has it.

    The command ends with `Change.prove_keys`.
    """
    refuse_in_mode(intent.row, cluster.name, cluster.discovery.mode)
    state = await read_state(cluster)
    change = Change(cluster, reporter, state, decide(intent, state.lasting))
    for warning in change.admission.warnings:
        reporter.warn(warning)
    if dry_run:
        return change
    await _record_checked_state(change, cluster)
    if intent.row not in WITHOUT_KEY_PROOF:
        change.key_proof = await KeyProof.begin(cluster, state.lost_nodes)
    return change


async def _record_checked_state(change: Change[D], cluster: Deployment) -> None:
    """Record what the check has found. Otherwise a fault that is over would be back when its node stops again."""
    if not isinstance(cluster, Managed):
        return
    outdated = change.stored != cluster.record.state or change.state.old_files
    # Containers may have been pruned with their parts of the record. These are planned again, and must not be lost.
    if outdated and len(cluster.nodes) >= cluster.spec.nodes + cluster.spec.sentinel_count:
        checked = replace(change.state, old_files=())
        await change.record(checked.stored)
        change.state = checked


@asynccontextmanager
async def claim_in_turn(runtime: Runtime, name: str, *, until: float) -> AsyncIterator[None]:
    """Claim a cluster's name for the block. Wait for another operation until the event loop's time is `until`."""
    async with AsyncExitStack() as stack:
        while True:
            try:
                await stack.enter_async_context(runtime.claim(name))
                break
            except Conflict:
                if anyio.current_time() > until:
                    raise
                await anyio.sleep(0.1)
        yield
