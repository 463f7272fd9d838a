"""Makes one plan of what the findings about a primary, its replicas and its Sentinels need. This is pure.

For a deployment of this tool, most plans end with one `start`: it thaws and starts all nodes, gives every server its
role, and waits until a failover would work. External nodes only get work by hand.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from valkey_bootstrap.doctor.advice import configuring
from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.needs import Change, Complete, Configure, Direct, Restart, Resume, Turn, Wait
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence
from valkey_bootstrap.operations.advice.steps import Asked, RepairStep, Steps, Worded, grouped


def plan_replicated_repairs(findings: Sequence[Finding], evidence: ReplicatedEvidence) -> tuple[RepairStep, ...]:
    """Return the steps that repair all findings, in their order."""
    steps = Steps([_with_repair_as_need(finding) for finding in findings])
    restarts = steps.asked(Restart)
    starting: list[Asked[Worded]] = [*steps.asked(Resume), *steps.asked(Complete)]
    starting += [Asked(Complete("start it again"), each.finding) for each in restarts]

    # 1. Keys are saved, and single nodes are repaired.
    _add_direct(steps, Turn.RESCUE)
    _add_direct(steps, Turn.FIRST)
    _configure(steps, evidence, for_now=bool(starting))

    # 2. The nodes that have to start anew end.
    _add_direct(steps, Turn.STOP)
    if restarts:
        steps.add_command(
            evidence.for_nodes("stop", list(dict.fromkeys(each.need.node for each in restarts))), restarts
        )

    # 3. All nodes run, and become ready.
    waiting = steps.asked(Wait)
    if starting:
        steps.add_command(evidence.repair_command(), [*starting, *waiting])
    _add_direct(steps, Turn.START)
    if not evidence.cluster:
        for alike in grouped(waiting, lambda need: need.words):
            steps.add(f"{alike[0].need.words}, and run the doctor again", alike)
    elif waiting and not starting:
        steps.add_command(evidence.for_cluster("wait"), waiting)

    # 4. The healthy deployment is changed.
    if starting:
        _configure(steps, evidence, for_now=False)
    for changes in grouped(steps.asked(Change), lambda need: need):
        steps.add_command(evidence.for_cluster(changes[0].need.verb, *changes[0].need.arguments), changes)
    _add_direct(steps, Turn.GROW)
    return tuple(steps.found)


def _with_repair_as_need(finding: Finding) -> Finding:
    if not finding.repair:
        return finding
    return replace(finding, needs=(Direct(finding.repair, finding.turn), *finding.needs))


def _add_direct(steps: Steps, turn: Turn) -> None:
    asked = [each for each in steps.asked(Direct) if each.need.turn is turn]
    for alike in grouped(asked, lambda need: need.words):
        steps.add(alike[0].need.words, alike)


def _configure(steps: Steps, evidence: ReplicatedEvidence, *, for_now: bool) -> None:
    """Change settings. `set` needs a healthy deployment, and `start` a primary that takes writes: hence `for_now`."""
    for alike in grouped(steps.asked(Configure), lambda need: (need.key, need.value)):
        need = alike[0].need
        nodes = list(dict.fromkeys(node for each in alike for node in each.need.nodes))
        if for_now:
            steps.add_command(f"for now {evidence.call('CONFIG SET', need.key, need.value, nodes=nodes)}", alike)
        else:
            steps.add_command(configuring({need.key: need.value}, nodes, evidence), alike)
