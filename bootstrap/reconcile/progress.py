"""Reports the rounds of the loop as a few phases, such as "Syncing 3 replicas"."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from typing import NamedTuple

from valkey_bootstrap.events import PhaseReporter, Reporter
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.reconcile.loop import RoundCallback
from valkey_bootstrap.reconcile.rules.commands import Failover, Meet, Replicate, SetEpoch, Step
from valkey_bootstrap.reconcile.rules.convergence import HealthIssueKind, HealthReport, summarize
from valkey_bootstrap.reconcile.rules.next_steps import Goal, NextSteps
from valkey_bootstrap.text import plural


class PhaseLabels(NamedTuple):
    """The name of a phase in events, and what is shown while it runs and afterwards."""

    name: str
    title: str
    done: str


CONVERGENCE_PHASE = PhaseLabels("agree", "Waiting for every node to agree", "Every node agrees")


class PhaseSequence(ExitStack):
    """Reports one phase after the other. A phase is finished by the next one, by `close`, or at the end of the block.

    An exception leaves the running phase unfinished.
    """

    def __init__(self, reporter: Reporter) -> None:
        super().__init__()
        self._reporter = reporter
        self.running: PhaseReporter | None = None

    def show(self, phase: PhaseLabels, *, total: int = 0) -> PhaseReporter:
        """Begin a phase, unless it is the running one."""
        if self.running is None or self.running.name != phase.name:
            self.close()
            self.running = self.enter_context(self._reporter.phase(*phase, total=total))
        self.running.done_title = phase.done
        return self.running

    def close(self) -> None:
        super().close()
        self.running = None


@contextmanager
def formation_phases(plan: Plan, reporter: Reporter) -> Iterator[RoundCallback]:
    """Yield `ReconcileLoop.on_round` for cluster formation. Each phase lasts until its kinds of issues are gone."""
    total = len(plan.nodes)
    planned = {node.name for node in plan.replicas}
    nodes = plural(total, "node")
    replicas = plural(len(planned), "replica")
    blocking_issues: dict[PhaseLabels, tuple[HealthIssueKind, ...]] = {
        PhaseLabels("slots", "Assigning 16384 slots", "Assigned 16384 slots"): ("coverage",),
        PhaseLabels("meet", f"Connecting {nodes}", f"Connected {nodes}"): ("unknown", "link"),
        PhaseLabels("replicas", f"Syncing {replicas}", f"Synced {replicas}"): ("belief", "replication"),
        PhaseLabels("agree", "Waiting for every node to report ok", "Every node reports ok"): (
            ("state", "flag", "stranger", "open", "address", "hidden")
        ),
    }
    remaining = [phase for phase in blocking_issues if planned or phase.name != "replicas"]

    def on_round(report: HealthReport, _todo: NextSteps, _steps: Sequence[Step]) -> None:
        # All nodes may agree that the planned replicas are still primaries without slots. The report then has no
        # issues, although the replicas are not attached yet.
        shards = report.layout.shards if report.layout else ()
        unattached = any(not shard.slots and shard.primary in planned for shard in shards)
        while remaining:
            phase = remaining[0]
            # An unresponsive node blocks every phase, because its state is unknown.
            issues = report.issues_of("silent", "mode", *blocking_issues[phase])
            if issues or (unattached and phase.name == "replicas"):
                ready = max(0, total - len({issue.node for issue in issues}))
                reason = summarize(replace(report, doubts=issues), total) or summarize(report, total)
                phases.show(phase, total=total).progress(ready, reason)
                return
            remaining.pop(0)
            phases.close()

    with PhaseSequence(reporter) as phases:
        yield on_round


def change_phases(goal: Goal, phases: PhaseSequence) -> RoundCallback:
    """Return `ReconcileLoop.on_round` for a topology change. Each phase is started by certain kinds of steps."""
    phase_steps: list[Step] = []  # in the running phase

    def on_round(report: HealthReport, todo: NextSteps, steps: Sequence[Step]) -> None:
        running = phases.running.name if phases.running else ""
        name = _phase_started_by(steps, todo) or running or "agree"
        if name != running:
            phase_steps.clear()
        phase_steps.extend(steps)
        reason = summarize(report, len(goal.members)) or todo.waiting_for
        phases.show(_change_phase(name, phase_steps, goal)).progress(0, reason)

    return on_round


def _phase_started_by(steps: Sequence[Step], todo: NextSteps) -> str:
    """Return the name of the phase that these steps begin, "" if they begin none."""
    if any(isinstance(step, SetEpoch | Meet) for step in steps):
        return "join"
    if any(isinstance(step, Failover) for step in steps):
        return "take-over"
    if any(isinstance(step, Replicate) for step in steps):
        return "replicas"
    if todo.forgets:
        return "forget"
    return ""


def _change_phase(name: str, steps: Sequence[Step], goal: Goal) -> PhaseLabels:
    def make_labels(title: str, done: str, noun: str, number: int) -> PhaseLabels:
        objects = plural(number, noun) if number else f"{noun}s"
        return PhaseLabels(name, f"{title} {objects}", f"{done} {objects}")

    def count_nodes(kind: type[Step]) -> int:
        return len({step.node for step in steps if isinstance(step, kind)})

    match name:
        case "join":
            return make_labels("Connecting", "Connected", "node", count_nodes(SetEpoch))
        case "take-over":
            return make_labels("Promoting", "Promoted", "replica", count_nodes(Failover))
        case "replicas":
            return make_labels("Syncing", "Synced", "replica", count_nodes(Replicate))
        case "forget":
            return make_labels("Removing", "Removed", "node", len(goal.leaving))
        case _:
            return CONVERGENCE_PHASE._replace(name=name)
