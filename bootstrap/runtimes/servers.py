"""Defines what is known of a server from outside: the state of its process or container, and whether ports answer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from valkey_bootstrap.planning.addressing import Address

ProbeOutcome = Literal["open", "refused", "silent", "unreachable", "unresolvable"]
"""How an attempt to connect ended. ``silent``: no answer came in time, for example because a firewall drops packets."""

OUTCOME_WORDS: Mapping[ProbeOutcome, str] = {
    "open": "answers",
    "refused": "refuses connections",
    "silent": "does not answer",
    "unreachable": "cannot be reached",
    "unresolvable": "cannot be resolved",
}


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The result of one attempt to connect to a server.

    Args:
        answer: the server's answer to ``CLUSTER MYID``: its node id, or an error that begins with its code (``-NOAUTH
            ...``). "" if the server was not asked or did not answer.
    """

    outcome: ProbeOutcome
    answer: str = ""


ServerState = Literal["running", "paused", "stopped", "missing"]


@dataclass(frozen=True, slots=True)
class Server:
    """The state of one server as its runtime reports it. The server itself was not asked.

    Args:
        state: whether the server runs. A ``paused`` server has a process that is frozen.
        detail: more about the state, for example ``exited with 137``.
        container: the name of its container, also if that is missing. "" for a local process.
        addresses: the current IP addresses of the container.
        published: for each published port of the container, the addresses on the engine's machine that lead to it.
        log: the last lines of the server's log.
        memory: how many bytes of memory its container may use, 0 for no limit.
        pid: the id of a local process that runs, otherwise 0.
    """

    state: ServerState
    detail: str = ""
    container: str = ""
    addresses: tuple[str, ...] = ()
    published: Mapping[int, tuple[Address, ...]] = field(default_factory=dict)
    log: str = ""
    memory: int = 0
    pid: int = 0
