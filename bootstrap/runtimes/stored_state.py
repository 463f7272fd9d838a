"""Defines the part of a cluster's record that says what lasts between two commands, such as a fault.

This is what commands have noted down. It may be outdated, since users can start and change servers by other means. So
operations use `ClusterState`, which has been checked against the nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from valkey_bootstrap.runtimes.json_types import check_types

FaultName = Literal["kill", "freeze", "cut", "partition", "fill-memory", "hold-slot"]


@dataclass(frozen=True, slots=True)
class InjectedFault:
    """A fault that a command has caused on purpose.

    Args:
        kind: the command that caused it.
        nodes: the nodes that have it.
        at: when it began, in seconds since 1970.
        undo: node -> the values that the fault has replaced in the node's settings.
    """

    kind: FaultName
    nodes: tuple[str, ...]
    at: float
    undo: Mapping[str, Mapping[str, str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class BeforeFaults:
    """What `heal` restores: the cluster as it was before the first fault.

    Args:
        shards: primary -> its replicas.
        owners: slot that `hold-slot` has begun to move -> the node that had it.
    """

    shards: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    owners: Mapping[int, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class UnfinishedSet:
    """A `set` that has not reached all nodes yet.

    Args:
        given: the new values.
        unset: the settings that get their default again.
        runs: node -> the `run_id` of its server when the command began. After a restart, a server has the new values.
    """

    given: Mapping[str, str]
    unset: tuple[str, ...]
    runs: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class StoredState:
    """What lasts in a cluster, apart from a change of its nodes or its server, which is `Record.underway`.

    Args:
        faults: the faults that were caused on purpose, the oldest first.
        before_faults: what `heal` restores.
        loading: the sources of a new cluster's data until it is loaded, then None. Empty if they are not known.
        unfinished_sets: the changes of settings that were interrupted, or are still at work.
        first_password: whether a cluster without a password is just getting one.
        two_passwords: whether the servers accept an old password beside the new one.
    """

    faults: tuple[InjectedFault, ...] = ()
    before_faults: BeforeFaults = field(default_factory=BeforeFaults)
    loading: tuple[str, ...] | None = None
    unfinished_sets: tuple[UnfinishedSet, ...] = ()
    first_password: bool = False
    two_passwords: bool = False

    @property
    def misleads_older_versions(self) -> bool:
        """Whether a version that only knows record format 1 could do harm, because it would not notice this state."""
        return bool(self.faults) or self.loading is not None or self.two_passwords


_FAULT = {"kind": str, "nodes": [str], "at": float, "undo": {str: {str: str}}}
_FAULTS = {"faults": [_FAULT], "shards": {str: [str]}, "owners": {str: str}}
_SET = {"given": {str: str}, "unset": [str], "runs": {str: str}}
_STATE = {"loading": list | None, "unfinished_sets": [_SET], "first_password": bool, "two_passwords": bool}


def state_document(state: StoredState) -> dict[str, Any]:
    """Return the JSON form."""
    faults = [{"kind": each.kind, "nodes": each.nodes, "at": each.at, "undo": each.undo} for each in state.faults]
    sets = [{"given": each.given, "unset": each.unset, "runs": each.runs} for each in state.unfinished_sets]
    return {
        "faults": faults,
        "shards": state.before_faults.shards,
        "owners": state.before_faults.owners,
        "loading": state.loading,
        "unfinished_sets": sets,
        "first_password": state.first_password,
        "two_passwords": state.two_passwords,
    }


def load_state(document: Any) -> StoredState:
    """Read the JSON form. Raises `KeyError`, `TypeError` or `ValueError` if it is damaged."""
    check_types(document, _STATE, "state")
    faults, before_faults = load_faults(document)
    loading = document["loading"]
    if loading is not None:
        check_types(loading, [str], "loading")
        loading = tuple(loading)
    sets = [UnfinishedSet(each["given"], tuple(each["unset"]), each["runs"]) for each in document["unfinished_sets"]]
    return StoredState(
        faults, before_faults, loading, tuple(sets), document["first_password"], document["two_passwords"]
    )


def load_faults(document: Any) -> tuple[tuple[InjectedFault, ...], BeforeFaults]:
    """Read the part of the JSON form that is about faults. It has the same keys as the file that e9f1d8c wrote."""
    check_types(document, _FAULTS, "faults")
    faults = []
    for each in document["faults"]:
        if each["kind"] not in get_args(FaultName):
            raise ValueError(f"{each['kind']!r} is no fault")
        faults.append(InjectedFault(each["kind"], tuple(each["nodes"]), each["at"], each["undo"]))
    shards = {primary: tuple(replicas) for primary, replicas in document["shards"].items()}
    owners = {int(slot): owner for slot, owner in document["owners"].items()}
    return tuple(faults), BeforeFaults(shards, owners)
