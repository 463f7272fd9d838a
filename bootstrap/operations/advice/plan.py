"""Makes one plan of what all findings of a run need. Everything here is pure.

Each step is there once, however many findings need it. A command is printed only if its own decision lets it begin, on
what the nodes will report after the steps before it (`rehearsal.py`). Otherwise the plan has what must come first. If
that is not known, the plan ends there, and says why.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from valkey_bootstrap.doctor.advice import advise, configuring, timeout_flags
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.needs import (
    Change,
    Complete,
    Configure,
    Direct,
    Refill,
    Regroup,
    ReplaceDead,
    Restart,
    Resume,
    Turn,
    Wait,
)
from valkey_bootstrap.doctor.rules.shape import hosts_of
from valkey_bootstrap.operations.advice.dead_nodes import Replacement
from valkey_bootstrap.operations.advice.forecast import after_forgetting
from valkey_bootstrap.operations.advice.goal import DeadNode, completed_layout, find_dead
from valkey_bootstrap.operations.advice.rehearsal import Rehearsal
from valkey_bootstrap.operations.advice.steps import Asked, RepairStep, Steps, grouped
from valkey_bootstrap.operations.maintain.configure import intent_to_set
from valkey_bootstrap.operations.state.table import Intent
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.regrouping import regroup
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import Managed
from valkey_bootstrap.reconcile.rules.agreement import claimed_twice
from valkey_bootstrap.reconcile.rules.topology import kept_layout
from valkey_bootstrap.reconcile.rules.views import Silent, answering_nodes

_START_NODE = Intent("start --node")
_NO_FAILOVER = "cluster-replica-no-failover"


def plan_repairs(findings: Sequence[Finding], evidence: Evidence, rehearsal: Rehearsal) -> tuple[RepairStep, ...]:
    """Return the steps that repair all findings, in their order."""
    planner = _Planner(Steps(findings), evidence, rehearsal)
    try:
        planner.plan()
    except _Obstacle as obstacle:
        planner.end_early(str(obstacle))
    return tuple(planner.steps.found)


class _Obstacle(Exception):
    """The next command would be refused, and no command removes the reason."""


class _Planner:
    """Adds the steps of a plan, and keeps what they lead to."""

    def __init__(self, steps: Steps, evidence: Evidence, rehearsal: Rehearsal) -> None:
        self.steps = steps
        self._evidence = evidence
        self._rehearsal = rehearsal
        self._views = evidence.views
        self._dead: list[DeadNode] = []
        self._completing = steps.asked(Complete)
        self._settings_for_later: list[Asked[Configure]] = []
        self._is_proven = False  # whether the last step ends with a proven cluster

    def plan(self) -> None:
        # 1. Every server answers, and takes writes.
        self._add_direct(Turn.RESCUE)
        self._add_direct(Turn.FIRST)
        self._stop_for_unsaved_keys()
        self._resume()
        self._restart()
        self._configure()
        # 2. The cluster loses the nodes that are gone, or that do not belong to it.
        self._add_direct(Turn.STOP)
        self._replace_dead()
        # 3. The other nodes become the cluster of the goal.
        self._refill()
        self._complete()
        self._add_direct(Turn.START)
        self._regroup()
        self._wait()
        # 4. The healthy cluster is changed.
        self._set(self._settings_for_later)
        self._change()
        self._add_direct(Turn.GROW)

    def end_early(self, reason: str) -> None:
        findings = range(len(self.steps.findings))
        served = {position for step in self.steps.found for position in step.findings}
        left = [position for position in findings if position not in served] or [max(served)]
        self.steps.add(f"{reason}; then run the doctor again", (Asked(None, position) for position in left))

    def _add_direct(self, turn: Turn) -> None:
        asked = [each for each in self.steps.asked(Direct) if each.need.turn is turn]
        if self._unsaved():
            asked = [each for each in asked if self.steps.findings[each.finding].cause == "folder-deleted"]
        for alike in grouped(asked, lambda need: need.words):
            self.steps.add(alike[0].need.words, alike)

    def _unsaved(self) -> list[str]:
        return [each.node for each in self.steps.findings if (each.cause, each.level) == ("folder-deleted", "error")]

    def _stop_for_unsaved_keys(self) -> None:
        """Any change in the cluster ends the servers whose folder was deleted, so all commands refuse to begin."""
        if self._unsaved():
            servers = listing(self._unsaved())
            raise _Obstacle(
                f"change nothing until the keys of {servers} are saved; afterwards end {servers} with SHUTDOWN NOSAVE,"
                " and load the keys when the cluster is repaired"
            )

    def _resume(self) -> None:
        asked = self.steps.asked(Resume)
        if not asked:
            return
        if self._rehearsal.may_begin(_START_NODE):
            self.steps.add_command(self._evidence.for_nodes("start", [each.need.node for each in asked]), asked)
        else:
            self._completing += [Asked(Complete(each.need.words), each.finding) for each in asked]

    def _restart(self) -> None:
        """Servers restart one after the other, so that each can get the keys that it has not saved from another."""
        for asked in grouped(self.steps.asked(Restart), lambda need: need.node):
            nodes = [asked[0].need.node]
            command = self._evidence.for_nodes("stop", nodes)
            if self._rehearsal.may_begin(_START_NODE):
                command += f", then {self._evidence.for_nodes('start', nodes)}"
            else:
                self._completing += [Asked(Complete("start it again"), each.finding) for each in asked]
            self.steps.add_command(command, asked)

    def _configure(self) -> None:
        asked = self.steps.asked(Configure)
        if self.steps.asked(ReplaceDead):
            # The election that this allows would begin at the same time as the `failover` of a later step.
            self._settings_for_later = [each for each in asked if each.need.key == _NO_FAILOVER]
            asked = [each for each in asked if each.need.key != _NO_FAILOVER]
        if self._evidence.cluster and asked and not self._may_set(asked):
            words = [word for pair in _settings(asked).items() for word in pair]
            self.steps.add_command(f"for now {self._evidence.call('CONFIG SET', *words)}", asked)
            self._settings_for_later += asked
        else:
            self._set(asked)

    def _may_set(self, asked: Sequence[Asked[Configure]]) -> bool:
        """Return whether `set` can begin now. It needs an answer from all servers, and no step ends their loading."""
        if any(isinstance(view, Silent) and view.loading for view in self._views.values()):
            return False
        return self._rehearsal.may_begin(intent_to_set(_settings(asked)))

    def _set(self, asked: Sequence[Asked[Configure]]) -> None:
        if not self._evidence.cluster:
            for alike in grouped(asked, lambda need: (need.key, need.value)):
                nodes = dict.fromkeys(node for each in alike for node in each.need.nodes)
                self.steps.add_command(configuring(_settings(alike), nodes, self._evidence), alike)
        elif asked:
            self.steps.add_command(configuring(_settings(asked), (), self._evidence), asked)

    def _replace_dead(self) -> None:
        asked = self.steps.asked(ReplaceDead)
        self._dead = find_dead(self._evidence) if asked else []
        if not self._dead:
            return
        self._start_stopped(asked)
        replacement = Replacement(self._evidence, self._rehearsal, self._views)
        replacement.plan(self._dead)
        for text in replacement.texts:
            self.steps.add(text, asked)
        if replacement.obstacle:
            raise _Obstacle(replacement.obstacle)
        self._views = replacement.views
        self._is_proven = replacement.is_complete
        if replacement.is_complete:
            # What the findings about these nodes need besides is done with that.
            done = {each.finding for each in asked}
            self._completing = [each for each in self._completing if each.finding not in done]
        else:
            words = "" if self._completing else "complete the cluster, and prove it"
            self._completing += [Asked(Complete(words), each.finding) for each in asked]

    def _start_stopped(self, asked: Sequence[Asked[ReplaceDead]]) -> None:
        """A stopped server would come back with its memory of the dead ones, and may be the one that takes over."""
        cluster = self._rehearsal.cluster
        if not isinstance(cluster, Managed) or not any(node.slots for node in self._dead):
            return
        dead = {node.name for node in self._dead}
        stopped = [name for name in cluster.addresses if name not in cluster.record.running | dead]
        if not stopped:
            return
        if not self._rehearsal.may_begin(_START_NODE):
            raise _Obstacle(f"finish the interrupted change: `{cluster.finishing}`")
        self.steps.add(f"start the other servers: {self._evidence.for_nodes('start', stopped)}", asked)

    def _refill(self) -> None:
        """Only a replica that was reset asks for a full copy. Any other goes on from its offset."""
        for asked in grouped(self.steps.asked(Refill), lambda need: need.node):
            need = asked[0].need
            if need.successor:
                if not self._rehearsal.may_hand_over(self._views):
                    raise _Obstacle(f"{need.successor} has to take over, which needs a healthy cluster")
                failover = self._evidence.command("failover", need.successor)
                self.steps.add(f"let {need.successor} take over, since it has the only keys: {failover}", asked)
            self.steps.add_command(self._evidence.call("CLUSTER RESET SOFT", nodes=[need.node]), asked)
            self._completing += [Asked(Complete("fill the empty replica"), each.finding) for each in asked]

    def _complete(self) -> None:
        self._finish_for_changes()
        if not self._completing:
            return
        evidence = self._evidence
        timeout = timeout_flags(max(each.need.timeout for each in self._completing))
        self._check_completion()
        if evidence.cluster or evidence.finishing:
            command = evidence.repair_command(*timeout)
        else:
            shards = [",".join(map(evidence.address_to_meet, shard.nodes)) for shard in self._goal().shards]
            command = evidence.form_command(*(f"--shard={servers}" for servers in shards), *timeout)
        # The command waits until all nodes agree, and all replicas are in sync.
        waiting = [Asked(Complete(each.need.words), each.finding) for each in self.steps.asked(Wait)]
        self.steps.add_command(command, [*self._completing, *waiting])
        self._is_proven = True

    def _finish_for_changes(self) -> None:
        """Have an interrupted change finished, if the commands of the last turn would refuse because of it."""
        later = [(Intent(each.need.row), each.finding) for each in self.steps.asked(Change)]
        later += [(intent_to_set(_settings([each])), each.finding) for each in self._settings_for_later]
        for intent, finding in later:
            if not self._completing and not self._rehearsal.may_begin(intent):
                self._completing = [Asked(Complete("finish the interrupted change first"), finding)]

    def _check_completion(self) -> None:
        views = self._views
        nodes = answering_nodes(views)
        if not self._evidence.cluster and claimed_twice(nodes, answering_nodes(self._evidence.before)):
            raise _Obstacle("wait some seconds, until no two primaries claim the same slots")
        if not nodes:
            return
        if any(finding.cause == "foreign-node" for finding in self.steps.findings):
            known = {node_id for view in nodes.values() for node_id in view.peers}
            views = after_forgetting(views, known - {view.id for view in nodes.values()})
        error = self._rehearsal.refusal_to_complete(self._goal(), views)
        if error is not None:
            # Because of one server that is no member, `form` objects to the keys of all.
            blamed = [name for name in error.nodes if nodes[name].alone] or error.nodes
            reasons = listing([f"{name} {error.nodes[name]}" for name in blamed], 3, separator="; ")
            raise _Obstacle(f"the cluster cannot be completed while {reasons}: change that, or leave the server out")

    def _goal(self) -> Layout:
        """Return the shards that the cluster has once it is complete."""
        cluster = self._rehearsal.cluster
        nodes = answering_nodes(self._views)
        if isinstance(cluster, Managed) and nodes.keys() == cluster.addresses.keys():
            return kept_layout(cluster.record.nodes, nodes, self._evidence.holders)
        return completed_layout(self._evidence, self._views, self._dead)

    def _regroup(self) -> None:
        asked = self.steps.asked(Regroup)
        if not asked:
            return
        nodes = answering_nodes(self._views)
        hosts = hosts_of(self._evidence)
        goal = self._goal()
        before = _primaries(goal)
        after = _primaries(regroup(goal, hosts, nodes.keys()))
        moved = {name: primary for name, primary in after.items() if primary != before[name]}
        for name, primary in moved.items():
            replicate = self._evidence.call("CLUSTER REPLICATE", nodes[primary].id, nodes=[name])
            self.steps.add(f"make {name} a replica of {primary}: {replicate}", asked)
        if moved:
            self.steps.add(advise(Wait("wait until the replicas have their new copies"), self._evidence), asked)
            self._is_proven = True
        clashing = [name for name, primary in after.items() if hosts[name] == hosts[primary]]
        left = [each for each in asked if self.steps.findings[each.finding].node in clashing]
        if left:
            self.steps.add(f"add a replica on another machine: none can take the place of {listing(clashing)}", left)

    def _wait(self) -> None:
        asked = [] if self._completing else self.steps.asked(Wait)
        changes = [*self.steps.asked(Change), *self._settings_for_later]
        has_errors = any(finding.level == "error" for finding in self.steps.findings)
        if not asked and changes and has_errors and not self._is_proven:
            asked = [Asked(Wait("wait until the cluster is healthy"), changes[0].finding)]
        if asked:
            self.steps.add_command(self._evidence.for_cluster("wait"), asked)

    def _change(self) -> None:
        asked = self.steps.asked(Change)
        scaling = [each for each in asked if each.need.verb == "scale"]
        if scaling:
            # It gives every primary its replicas.
            asked = [Asked(scaling[0].need, each.finding) if each.need.verb == "add-node" else each for each in asked]
        for alike in grouped(asked, lambda need: (need.verb, need.arguments)):
            self.steps.add_command(self._evidence.for_cluster(alike[0].need.verb, *alike[0].need.arguments), alike)


def _settings(asked: Iterable[Asked[Configure]]) -> dict[str, str]:
    return {each.need.key: each.need.value for each in asked}


def _primaries(layout: Layout) -> dict[str, str]:
    """Return the primary of each replica."""
    return {name: shard.primary for shard in layout.shards for name in shard.replicas}
