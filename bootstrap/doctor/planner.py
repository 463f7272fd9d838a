"""Merges the repair actions of all findings into one plan of commands, in every mode. This module is pure.

Each step appears once, however many findings request it. A command is included only if its preconditions hold after the
preceding steps. Otherwise the plan adds its prerequisites. If those are unknown, the plan stops there and explains why.

The subclasses in `operations/advice/` add the steps that change roles, which differ between modes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Generic

from valkey_bootstrap.doctor.evidence import AnyEvidence, Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    Configure,
    ForceFullSync,
    ManualAction,
    Promote,
    ReassignReplicas,
    ReplaceDead,
    Restart,
    Resume,
    RunCommand,
    Turn,
    Wait,
    turn_of,
)
from valkey_bootstrap.doctor.steps import RepairStep, RequestedAction, StepList, grouped
from valkey_bootstrap.planning.settings import set_command
from valkey_bootstrap.reconcile.rules.views import PollFailure

THEN = "; then "


class Preflight:
    """Checks whether pending state allows a command to run. This base class allows all; see `PreflightCheck`."""

    def may_run(self, row: str) -> bool:
        """Return whether a command may run. `row` is its name in the command/state table."""
        del row
        return True

    def may_set(self, settings: Mapping[str, str]) -> bool:
        del settings
        return True


class RepairBlocked(Exception):
    """The plan cannot continue. The message gives the reason, or tells the user what to do."""


def with_advice(finding: Finding, evidence: Evidence) -> Finding:
    """Return the finding with all its actions in `needs`, and with a plan for this finding alone in `repair`.

    A failing command shows that repair as its hint. The doctor replaces it with steps from the plan for all findings.
    """
    needs = finding.needs
    if finding.repair:
        needs = (ManualAction(finding.repair, finding.turn), *needs)
    finding = replace(finding, needs=needs, turn=max(map(turn_of, needs), default=finding.turn))
    steps = Planner([finding], evidence, Preflight()).plan()
    return replace(finding, repair=THEN.join(step.text for step in steps))


class Planner(Generic[AnyEvidence]):
    """Builds a repair plan step by step, tracking the state that the steps produce."""

    def __init__(self, findings: Sequence[Finding], evidence: AnyEvidence, preflight: Preflight) -> None:
        self.steps = StepList(findings)
        self._evidence: AnyEvidence = evidence
        self._preflight = preflight
        self._completing = self.steps.asked(CompleteFormation)
        self._stopping: list[RequestedAction[Restart]] = []  # nodes to stop just before all are started
        self._settings_for_later: list[RequestedAction[Configure]] = []
        self._is_proven = False  # whether the last step ends with a readiness check

    def plan(self) -> tuple[RepairStep, ...]:
        """Return the steps that repair all findings, in execution order."""
        try:
            # 1. Rescue the keys that other repairs would delete.
            self._rescue()
            # 2. Get every node to respond, and the primaries to accept writes.
            self._add_direct(Turn.FIRST)
            self._repair_nodes()
            # 3. Replace or remove nodes that are gone or do not belong to the deployment.
            self._add_direct(Turn.STOP)
            self._replace_nodes()
            # 4. Start all nodes and assign their roles.
            self._complete()
            self._add_direct(Turn.START)
            self._regroup()
            self._wait()
            # 5. Apply the changes that require a healthy deployment.
            self._set(self._settings_for_later)
            self._change()
            self._add_direct(Turn.GROW)
        except RepairBlocked as obstacle:
            self._end_early(str(obstacle))
        return tuple(self.steps.found)

    # The subclass for each mode overrides these four methods.

    def _rescue(self) -> None:
        self._add_direct(Turn.RESCUE)

    def _replace_nodes(self) -> None:
        self._refer_to_doctor(
            [*self.steps.asked(ReplaceDead), *self.steps.asked(ForceFullSync), *self.steps.asked(Promote)]
        )

    def _completing_command(self, flags: Sequence[str]) -> str:
        """Return the `start` or `form` command line. Raise `RepairBlocked` if the command would refuse to run."""
        return self._evidence.repair_command(*flags)

    def _regroup(self) -> None:
        self._refer_to_doctor(self.steps.asked(ReassignReplicas))

    # Steps common to all modes.

    def _refer_to_doctor(self, asked: Sequence[RequestedAction[object]]) -> None:
        """Point to the doctor. Role changes depend on all findings, so the plan for a single finding omits them."""
        if asked:
            self.steps.add(f"see which commands repair it: {self._evidence.doctor_command}", asked)

    def _end_early(self, reason: str) -> None:
        findings = range(len(self.steps.findings))
        served = {position for step in self.steps.found for position in step.findings}
        left = [position for position in findings if position not in served] or [max(served)]
        again = "run the doctor again"
        if not self._evidence.has_commands:
            again += f", with all addresses: {self._evidence.doctor_command}"
        self.steps.add(f"{reason}{THEN}{again}", (RequestedAction(None, position) for position in left))

    def _add_direct(self, turn: Turn, *, only_cause: str = "") -> None:
        asked = [each for each in self.steps.asked(ManualAction) if each.need.turn is turn]
        if only_cause:
            asked = [each for each in asked if self.steps.findings[each.finding].cause == only_cause]
        for alike in grouped(asked, lambda need: need.words):
            self.steps.add(alike[0].need.words, alike)

    def _repair_nodes(self) -> None:
        """Resume and restart nodes, and correct settings."""
        resumes = self.steps.asked(Resume)
        restarts = self.steps.asked(Restart)
        for_nodes = self._evidence.for_nodes

        # Case 1: a rolling restart, so that each server can recover its unsaved keys from another one.
        if self._evidence.cluster_mode and self._preflight.may_run("start --node"):
            if resumes:
                self.steps.add_command(for_nodes("start", _nodes_of(resumes)), resumes)
            # `restart` refuses to run until the cluster has converged.
            for asked in grouped(restarts, lambda need: need.node):
                nodes = _nodes_of(asked)
                self.steps.add_command(f"{for_nodes('stop', nodes)}, then {for_nodes('start', nodes)}", asked)
            self._configure()
            return

        # Case 2: one later command starts them all. Without cluster mode, it also assigns their roles.
        self._completing += [RequestedAction(CompleteFormation(each.need.words), each.finding) for each in resumes]
        self._completing += [RequestedAction(CompleteFormation("start it again"), each.finding) for each in restarts]
        self._stopping = restarts
        self._configure()

    def _configure(self) -> None:
        """Fix settings. If `set` must wait, use `CONFIG SET` first, because `start` needs writable primaries."""
        asked = [each for each in self.steps.asked(Configure) if each not in self._settings_for_later]
        if self._evidence.cluster and asked and not self._may_set(asked):
            self.steps.add_command(f"for now {self._evidence.call('CONFIG SET', *_config_words(asked))}", asked)
            self._settings_for_later += asked
        else:
            self._set(asked)

    def _may_set(self, asked: Sequence[RequestedAction[Configure]]) -> bool:
        """Return whether `set` can run now. All servers must respond, and no step can cut their loading short."""
        if any(isinstance(view, PollFailure) and view.loading for view in self._evidence.views.values()):
            return False
        if self._completing and not self._evidence.cluster_mode:
            return False
        return self._preflight.may_set(_settings(asked))

    def _set(self, asked: Sequence[RequestedAction[Configure]]) -> None:
        """Add the commands that apply these settings and persist them across restarts."""
        evidence = self._evidence
        if not evidence.cluster:
            for alike in grouped(asked, lambda need: (need.key, need.value)):
                nodes = list(dict.fromkeys(node for each in alike for node in each.need.nodes))
                self.steps.add_command(evidence.change("CONFIG SET", *_config_words(alike), nodes=nodes), alike)
        elif asked:
            self.steps.add_command(f"`{set_command(evidence.cluster, _settings(asked))}`", asked)

    def _complete(self) -> None:
        self._finish_for_changes()
        if not self._completing:
            return
        timeout = max(each.need.timeout for each in self._completing)
        command = self._completing_command(("--timeout", str(timeout)) if timeout else ())
        if self._stopping:
            self.steps.add_command(self._evidence.for_nodes("stop", _nodes_of(self._stopping)), self._stopping)
        # The command waits until the nodes have converged and all replicas are in sync.
        self.steps.add_command(command, [*self._completing, *self.steps.asked(Wait)])
        self._is_proven = True

    def _finish_for_changes(self) -> None:
        """Request that an interrupted change be finished if it would block the commands of the last phase."""
        refused = [each.finding for each in self.steps.asked(RunCommand) if not self._preflight.may_run(each.need.row)]
        refused += [each.finding for each in self._settings_for_later if not self._preflight.may_set(_settings([each]))]
        if refused and not self._completing:
            self._completing = [RequestedAction(CompleteFormation("finish the interrupted change first"), refused[0])]

    def _wait(self) -> None:
        asked = [] if self._completing else self.steps.asked(Wait)
        changes = [*self.steps.asked(RunCommand), *self._settings_for_later]
        has_errors = any(finding.level == "error" for finding in self.steps.findings)
        if not asked and changes and has_errors and not self._is_proven:
            asked = [RequestedAction(Wait("wait until the cluster is healthy"), changes[0].finding)]
        if not self._evidence.has_commands:
            for alike in grouped(asked, lambda need: need.words):
                self.steps.add(f"{alike[0].need.words}, and run the doctor again", alike)
        elif asked:
            self.steps.add_command(self._evidence.for_cluster("wait"), asked)

    def _change(self) -> None:
        asked = self.steps.asked(RunCommand)
        scaling = [each for each in asked if each.need.verb == "scale"]
        if scaling:
            # `scale` gives every primary its replicas, so it replaces `add-node`.
            asked = [
                RequestedAction(scaling[0].need, each.finding) if each.need.verb == "add-node" else each
                for each in asked
            ]
        for alike in grouped(asked, lambda need: (need.verb, need.arguments)):
            self.steps.add_command(self._evidence.for_cluster(alike[0].need.verb, *alike[0].need.arguments), alike)


def _settings(asked: Iterable[RequestedAction[Configure]]) -> dict[str, str]:
    return {each.need.key: each.need.value for each in asked}


def _config_words(asked: Iterable[RequestedAction[Configure]]) -> list[str]:
    return [word for pair in _settings(asked).items() for word in pair]


def _nodes_of(asked: Iterable[RequestedAction[Restart | Resume]]) -> list[str]:
    return list(dict.fromkeys(each.need.node for each in asked))
