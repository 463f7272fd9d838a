"""Adds the cluster-specific repair steps, and runs preflight checks for `start` and `form`. This module is pure."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.planner import Planner, RepairBlocked
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    Configure,
    ForceFullSync,
    ReassignReplicas,
    ReplaceDead,
    Turn,
)
from valkey_bootstrap.doctor.rules.cluster.redundancy import hosts_of
from valkey_bootstrap.doctor.steps import RequestedAction, grouped
from valkey_bootstrap.operations.advice.dead_nodes import Replacement
from valkey_bootstrap.operations.advice.goal import DeadNode, completed_layout, find_dead
from valkey_bootstrap.operations.advice.predicted_views import after_forgetting
from valkey_bootstrap.operations.advice.preflight import PreflightCheck
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.replica_reassignment import regroup
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.rules.convergence import claimed_twice
from valkey_bootstrap.reconcile.rules.topology import kept_layout
from valkey_bootstrap.reconcile.rules.views import responding_servers

_NO_FAILOVER = "cluster-replica-no-failover"


class ClusterPlanner(Planner[Evidence]):
    """Predicts the nodes' views after the steps so far, and checks each command against them."""

    def __init__(self, findings: Sequence[Finding], evidence: Evidence, rehearsal: PreflightCheck) -> None:
        super().__init__(findings, evidence, rehearsal)
        self._rehearsal = rehearsal
        self._views = evidence.views
        self._dead: list[DeadNode] = []
        if self.steps.asked(ReplaceDead):
            # Enabling failover now would start an election that races with the `failover` of a later step.
            self._settings_for_later = [each for each in self.steps.asked(Configure) if each.need.key == _NO_FAILOVER]

    def _rescue(self) -> None:
        """Stop the plan if keys exist only on servers whose directory was deleted.

        Any cluster change makes these servers exit, so all commands refuse to run.
        """
        unsaved = [each.node for each in self.steps.findings if (each.cause, each.level) == ("folder-deleted", "error")]
        if unsaved:
            self._add_direct(Turn.FIRST, only_cause="folder-deleted")
            servers = listing(unsaved)
            raise RepairBlocked(
                f"change nothing until the keys of {servers} are saved; afterwards end {servers} with SHUTDOWN NOSAVE,"
                " and load the keys when the cluster is repaired"
            )
        super()._rescue()

    def _replace_nodes(self) -> None:
        self._replace_dead()
        self._refill()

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
            raise RepairBlocked(replacement.obstacle)
        self._views = replacement.views
        self._is_proven = replacement.is_complete
        if replacement.is_complete:
            # These steps also cover the `CompleteFormation` actions of the findings about these nodes.
            done = {each.finding for each in asked}
            self._completing = [each for each in self._completing if each.finding not in done]
        else:
            words = "" if self._completing else "complete the cluster, and prove it"
            self._completing += [RequestedAction(CompleteFormation(words), each.finding) for each in asked]

    def _start_stopped(self, asked: Sequence[RequestedAction[ReplaceDead]]) -> None:
        """Start stopped servers first: they would come back remembering the dead nodes, and one may be a successor."""
        cluster = self._rehearsal.cluster
        if not isinstance(cluster, ManagedDeployment) or not any(node.slots for node in self._dead):
            return
        dead = {node.name for node in self._dead}
        stopped = [name for name in cluster.addresses if name not in cluster.record.running | dead]
        if not stopped:
            return
        if not self._rehearsal.may_run("start --node"):
            raise RepairBlocked(f"finish the interrupted change: `{cluster.finishing}`")
        self.steps.add(f"start the other servers: {self._evidence.for_nodes('start', stopped)}", asked)

    def _refill(self) -> None:
        """Reset replicas to force a full sync. Without a reset, a replica resumes from its offset."""
        for asked in grouped(self.steps.asked(ForceFullSync), lambda need: need.node):
            need = asked[0].need
            if need.successor:
                if not self._rehearsal.may_hand_over(self._views):
                    raise RepairBlocked(f"{need.successor} has to take over, which needs a healthy cluster")
                failover = self._evidence.command("failover", need.successor)
                self.steps.add(f"let {need.successor} take over, since it has the only keys: {failover}", asked)
            self.steps.add_command(self._evidence.call("CLUSTER RESET SOFT", nodes=[need.node]), asked)
            self._completing += [
                RequestedAction(CompleteFormation("fill the empty replica"), each.finding) for each in asked
            ]

    def _completing_command(self, flags: Sequence[str]) -> str:
        evidence = self._evidence
        self._check_completion()
        if evidence.cluster or evidence.finishing:
            return super()._completing_command(flags)
        shards = [",".join(map(evidence.address_to_meet, shard.nodes)) for shard in self._goal().shards]
        return evidence.form_command(*(f"--shard={servers}" for servers in shards), *flags)

    def _check_completion(self) -> None:
        views = self._views
        nodes = responding_servers(views)
        if not self._evidence.cluster and claimed_twice(nodes, responding_servers(self._evidence.before)):
            raise RepairBlocked("wait some seconds, until no two primaries claim the same slots")
        if not nodes:
            return
        if any(finding.cause == "foreign-node" for finding in self.steps.findings):
            known = {node_id for view in nodes.values() for node_id in view.peers}
            views = after_forgetting(views, known - {view.id for view in nodes.values()})
        error = self._rehearsal.refusal_to_complete(self._goal(), views)
        if error is not None:
            # A single non-member server makes `form` object to the keys on all servers.
            blamed = [name for name in error.nodes if nodes[name].alone] or error.nodes
            reasons = listing([f"{name} {error.nodes[name]}" for name in blamed], 3, separator="; ")
            raise RepairBlocked(
                f"the cluster cannot be completed while {reasons}: change that, or leave the server out"
            )

    def _goal(self) -> Layout:
        """Return the layout that the cluster will have once it is complete."""
        cluster = self._rehearsal.cluster
        nodes = responding_servers(self._views)
        if isinstance(cluster, ManagedDeployment) and nodes.keys() == cluster.addresses.keys():
            return kept_layout(cluster.record.nodes, nodes, self._evidence.holders)
        return completed_layout(self._evidence, self._views, self._dead)

    def _regroup(self) -> None:
        asked = self.steps.asked(ReassignReplicas)
        if not asked:
            return
        nodes = responding_servers(self._views)
        hosts = hosts_of(self._evidence)
        goal = self._goal()
        before = _primaries(goal)
        after = _primaries(regroup(goal, hosts, nodes.keys()))
        moved = {name: primary for name, primary in after.items() if primary != before[name]}
        for name, primary in moved.items():
            replicate = self._evidence.call("CLUSTER REPLICATE", nodes[primary].id, nodes=[name])
            self.steps.add(f"make {name} a replica of {primary}: {replicate}", asked)
        if moved:
            wait = self._evidence.for_cluster("wait")
            self.steps.add(f"wait until the replicas have their new copies: {wait}", asked)
            self._is_proven = True
        clashing = [name for name, primary in after.items() if hosts[name] == hosts[primary]]
        left = [each for each in asked if self.steps.findings[each.finding].node in clashing]
        if left:
            self.steps.add(f"add a replica on another machine: none can take the place of {listing(clashing)}", left)


def _primaries(layout: Layout) -> dict[str, str]:
    """Return the primary of each replica."""
    return {name: shard.primary for shard in layout.shards for name in shard.replicas}
