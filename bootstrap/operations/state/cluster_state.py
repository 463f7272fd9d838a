"""Reads a cluster's pending state (unfinished work, faults, a second password), and checks it against the nodes."""

from __future__ import annotations

import json
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field, replace

from valkey_bootstrap.concurrency import in_thread
from valkey_bootstrap.operations.security.protection import newest_of_two_passwords
from valkey_bootstrap.operations.state.fault_kinds import KINDS, MEMORY_SETTINGS, describe_fault
from valkey_bootstrap.operations.state.table import Condition, PendingState
from valkey_bootstrap.planning.plan import UnfinishedChange
from valkey_bootstrap.planning.settings import set_command, with_changes
from valkey_bootstrap.reconcile.clients import Clients
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment
from valkey_bootstrap.reconcile.rules.users import digest
from valkey_bootstrap.reconcile.tuning import run_ids
from valkey_bootstrap.runtimes.base import Secrets
from valkey_bootstrap.runtimes.stored_state import InjectedFault, StoredState, UnfinishedSet, load_faults

_OLD_FAULTS_FILE = "faults"
_OLD_LOADING_FILE = "filling"
"""The secret files in which e9f1d8c recorded faults and incompletely loaded seed data."""


@dataclass(frozen=True, slots=True)
class ClusterState:
    """The current pending state of a cluster. The defaults describe external servers, which have no record.

    Args:
        stored: the recorded state, minus what the nodes show to be resolved.
        pending: the same, plus any interrupted topology change or upgrade, as conditions of `POLICY_TABLE`.
        resume_command: the command that finishes interrupted work, "" if there is none.
        legacy_files: the secret files that still hold part of the state.
        has_commands: whether the incompletely loaded seed data includes command files.
    """

    stored: StoredState = field(default_factory=StoredState)
    lasting: tuple[PendingState, ...] = ()
    finishing: str = ""
    old_files: tuple[str, ...] = ()
    has_commands: bool = False

    def has(self, condition: Condition) -> bool:
        return any(each.condition is condition for each in self.lasting)

    @property
    def lost_nodes(self) -> set[str]:
        """The nodes that the others cannot reach because of a fault."""
        faults = [fault for fault in self.stored.faults if KINDS[fault.kind].loses_nodes]
        return {name for fault in faults for name in fault.nodes}

    def explained_settings(self, node: str) -> set[str]:
        """Return the settings in which a node may differ from the record without having been changed manually."""
        keys: set[str] = set()
        for unfinished in self.stored.unfinished_sets:
            keys.update(unfinished.given, unfinished.unset)
        if any(fault.kind == "fill-memory" and node in fault.nodes for fault in self.stored.faults):
            keys.update(MEMORY_SETTINGS)
        return keys


async def read_state(cluster: Deployment) -> ClusterState:
    """Return the state of a cluster whose record was just read. Nodes are queried only if the state involves them."""
    if not isinstance(cluster, ManagedDeployment):
        return ClusterState()
    secrets = await cluster.runtime.stored_secrets(cluster.name)
    stored = _with_old_files(cluster.record.state, secrets)
    if stored.faults or stored.unfinished_sets:
        async with cluster.clients() as clients:
            stored = await _checked_against_nodes(stored, cluster, clients)
    if cluster.record.spec.get("user") is not None:
        stored = replace(stored, first_password=False)
    newest_password = newest_of_two_passwords(secrets)
    # Another user of the same container engine has no secrets, and relies on the record.
    if secrets.files:
        stored = replace(stored, two_passwords=newest_password is not None)
    old_files = tuple(name for name in (_OLD_FAULTS_FILE, _OLD_LOADING_FILE) if secrets.files.get(name))
    has_commands = await in_thread(_have_commands, stored.loading) if stored.loading else False
    return replace(describe_state(cluster, stored, newest_password, has_commands=has_commands), old_files=old_files)


def _have_commands(sources: Sequence[str]) -> bool:
    from valkey_bootstrap.data.file_types import may_have_commands

    return any(map(may_have_commands, sources))


def _with_old_files(stored: StoredState, secrets: Secrets) -> StoredState:
    """Add what e9f1d8c stored. These files are emptied when the state is recorded, so one with content is newer."""
    if secrets.files.get(_OLD_FAULTS_FILE):
        faults, before_faults = load_faults(json.loads(secrets.files[_OLD_FAULTS_FILE]))
        stored = replace(stored, faults=faults, before_faults=before_faults)
    if secrets.files.get(_OLD_LOADING_FILE):
        stored = replace(stored, loading=())
    return stored


async def _checked_against_nodes(stored: StoredState, cluster: ManagedDeployment, clients: Clients) -> StoredState:
    """Return the state without its resolved entries. For a stopped or unresponsive node, the record is trusted."""
    faults: list[InjectedFault] = []
    silenced: set[str] = set()
    # Check the faults that make nodes unresponsive first, so that the other checks need not wait for those nodes.
    for fault in sorted(stored.faults, key=lambda fault: not KINDS[fault.kind].silences):
        kind = KINDS[fault.kind](cluster, clients)
        running = cluster.record.running.intersection(fault.nodes)
        if not kind.silences:
            running -= silenced
        recovered = await kind.recovered(fault, running)
        nodes = tuple(name for name in fault.nodes if name in cluster.names and name not in recovered)
        if nodes:
            faults.append(replace(fault, nodes=nodes))
        if kind.silences:
            silenced.update(nodes)
    faults.sort(key=lambda fault: fault.at)

    answering = clients.only(cluster.record.running - silenced)
    sets = [each for each in stored.unfinished_sets if await _still_unfinished(each, cluster, answering)]
    return replace(stored, faults=tuple(faults), unfinished_sets=tuple(sets))


async def _still_unfinished(unfinished: UnfinishedSet, cluster: ManagedDeployment, answering: Clients) -> bool:
    """Return whether the record lacks these settings, or a server that was started without them is still running."""
    if not is_recorded(unfinished, cluster):
        return True
    runs = await run_ids(answering)
    earlier = {name: run for name, run in unfinished.runs.items() if name in cluster.record.running}
    return any(runs.get(name, run) == run for name, run in earlier.items())


def is_recorded(unfinished: UnfinishedSet, cluster: ManagedDeployment) -> bool:
    """Return whether the record has the new settings. They are recorded after a trial on one node."""
    recorded = cluster.spec.settings
    return with_changes(recorded, unfinished.given, unfinished.unset) == recorded


def describe_state(
    cluster: ManagedDeployment, stored: StoredState, newest_password: str | None = None, *, has_commands: bool = False
) -> ClusterState:
    """Return the state that follows from a checked record. This function is pure."""
    name = cluster.name
    work = list(_interrupted_work(cluster, stored))
    lasting = [each for each, _ in work]
    if stored.loading is not None:
        lasting.append(_loading(name, stored.loading, has_commands=has_commands))
    if stored.two_passwords:
        lasting.append(_two_passwords(name, newest_password))
    lasting += _faults(cluster, stored.faults)
    finishing = next((command for _, command in work), "")
    return ClusterState(stored, tuple(lasting), finishing, has_commands=has_commands)


def _interrupted_work(cluster: ManagedDeployment, stored: StoredState) -> Iterator[tuple[PendingState, str]]:
    """Yield each change that has begun and is not finished, with the command that finishes it."""
    name = cluster.name
    if cluster.record.underway is not None:
        yield _underway(name, cluster.record.underway, cluster.finishing), cluster.finishing
    for unfinished in stored.unfinished_sets:
        command = set_command(name, unfinished.given, unfinished.unset)
        text = f'new settings have not reached all nodes of "{name}"'
        yield PendingState(Condition.SETTING, text, f"finish it: `{command}`"), command
    if stored.first_password:
        # This command reuses the stored password.
        command = f"valkey-bootstrap set {name} --generate-password"
        text = f'the password has not reached all nodes of "{name}"'
        yield PendingState(Condition.PROTECTING, text, f"finish it: `{command}`"), command


def _underway(name: str, underway: UnfinishedChange, finishing: str) -> PendingState:
    text = f'a change of "{name}" is unfinished: {underway.command}'
    advice = f"finish it: `{finishing}`"
    if underway.upgrades:
        return PendingState(Condition.UPGRADING, text, advice, subject=underway.command)
    advice += f"; or choose another size: `valkey-bootstrap scale {name} --nodes N`"
    return PendingState(Condition.RESHAPING, text, advice, subject=underway.command)


def _loading(name: str, sources: Sequence[str], *, has_commands: bool) -> PendingState:
    text = f'the data of "{name}" is not loaded completely'
    if not sources:
        # e9f1d8c did not record them.
        advice = "repeat `create` with its --from"
    elif has_commands:
        # `create` refuses to repeat commands that may have run.
        advice = f"delete its keys, and load the data again: `{loading_command('reset', name, sources)}`"
    else:
        advice = f"finish it: `{loading_command('create', name, sources)}`"
    return PendingState(Condition.LOADING, text, advice, subject=loading_subject(sources))


def loading_subject(sources: Sequence[str]) -> str | None:
    """Return the `Intent.subject` of loading these sources. Only the same ones complete an interrupted creation."""
    return shlex.join(sources) or None


def loading_command(verb: str, name: str, sources: Collection[str]) -> str:
    return shlex.join(["valkey-bootstrap", verb, name, *(f"--from={source}" for source in sources)])


def _two_passwords(name: str, newest: str | None) -> PendingState:
    return PendingState(
        Condition.TWO_PASSWORDS,
        f'"{name}" accepts two passwords already',
        f"retire the old one first: `valkey-bootstrap set {name} --retire-old`",
        code="two-passwords",
        subject=digest(newest) if newest else "",
    )


def _faults(cluster: ManagedDeployment, faults: Sequence[InjectedFault]) -> Iterator[PendingState]:
    for fault in faults:
        condition = KINDS[fault.kind].condition
        if condition is Condition.MEMORY_FULL and cluster.record.running.isdisjoint(fault.nodes):
            # These servers will start with their recorded settings.
            continue
        yield PendingState(
            condition, describe_fault(fault), f"undo it first: {cluster.command('heal')}", code="fault-lasts"
        )
