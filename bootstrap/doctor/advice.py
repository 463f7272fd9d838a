"""Puts a need into words, with the command that meets it. Other needs of the same run are not looked at."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.needs import (
    Change,
    Complete,
    Configure,
    Direct,
    Need,
    Refill,
    Regroup,
    ReplaceDead,
    Restart,
    Resume,
    Wait,
    turn_of,
)
from valkey_bootstrap.planning.settings import set_command

THEN = "; then "
"""What stands between the steps of one repair."""


def with_advice(finding: Finding, evidence: Evidence) -> Finding:
    """Return a finding of a rule with all that it needs, both in `needs` and in the words of `repair`."""
    needs = finding.needs
    if finding.repair:
        needs = (Direct(finding.repair, finding.turn), *needs)
    repair = THEN.join(advise(need, evidence) for need in needs)
    turn = max(map(turn_of, needs), default=finding.turn)
    return replace(finding, repair=repair, turn=turn, needs=needs)


def advise(need: Need, evidence: Evidence) -> str:  # noqa: PLR0911 - one for each need
    match need:
        case Direct():
            return need.words
        case Restart():
            # `restart` refuses to work while nodes do not agree.
            stop, start = (evidence.for_nodes(verb, [need.node]) for verb in ("stop", "start"))
            return f"{need.words}: {stop}, then {start}"
        case Resume():
            return f"{need.words}: {evidence.for_nodes('start', [need.node])}"
        case Configure():
            return f"{need.words}: {configuring({need.key: need.value}, need.nodes, evidence)}"
        case Complete():
            return f"{need.words}: {evidence.repair_command(*timeout_flags(need.timeout))}"
        case Change():
            return f"{need.words}: {evidence.for_cluster(need.verb, *need.arguments)}"
        case Wait():
            return f"{need.words}: {evidence.for_cluster('wait')}"
        case ReplaceDead() | Refill() | Regroup():
            return f"see which commands repair it: {evidence.for_cluster('doctor')}"


def configuring(settings: Mapping[str, str], nodes: Iterable[str], evidence: Evidence) -> str:
    """Return the command after which servers keep these settings, also when they restart or a replica takes over."""
    if evidence.cluster:
        return f"`{set_command(evidence.cluster, settings)}`"
    words = [word for pair in settings.items() for word in pair]
    return evidence.change("CONFIG SET", *words, nodes=tuple(nodes))


def timeout_flags(seconds: int) -> tuple[str, ...]:
    if not seconds:
        return ()
    return ("--timeout", str(seconds))
