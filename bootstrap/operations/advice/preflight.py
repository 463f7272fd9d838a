"""Checks whether the commands of a plan would run, using their own pure decision functions. No node is queried."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from valkey_bootstrap.doctor.planner import Preflight
from valkey_bootstrap.errors import BootstrapError, Conflict, UsageError
from valkey_bootstrap.operations.drivers.cluster.admission import refusal
from valkey_bootstrap.operations.drivers.cluster.failover import dead_primary
from valkey_bootstrap.operations.maintain.configure import intent_to_set
from valkey_bootstrap.operations.reshape.change import intent_of
from valkey_bootstrap.operations.reshape.decision import ChangeInputs, decide_change
from valkey_bootstrap.operations.reshape.managed import recorded_plan
from valkey_bootstrap.operations.reshape.requests import RemoveNodes
from valkey_bootstrap.operations.state.table import Intent, PendingState, decide
from valkey_bootstrap.planning.build import plan_members
from valkey_bootstrap.planning.layout import Layout
from valkey_bootstrap.planning.placement import FailureDomain
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import ASSUMED_SERVER, ServerInfo
from valkey_bootstrap.reconcile.deployment import Deployment, ManagedDeployment, as_member
from valkey_bootstrap.reconcile.rules.admission import admit
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.manual_failover import best_replica
from valkey_bootstrap.reconcile.rules.shards import with_present_slots
from valkey_bootstrap.reconcile.rules.views import NodeView, Views


@dataclass(frozen=True, slots=True)
class PreflightCheck(Preflight):
    """Checks commands against a cluster and its pending state. Each method takes the views its command would see."""

    cluster: Deployment
    lasting: Sequence[PendingState]

    def may_run(self, row: str) -> bool:
        return self._may_begin(Intent(row))

    def may_set(self, settings: Mapping[str, str]) -> bool:
        return self._may_begin(intent_to_set(settings))

    def _may_begin(self, intent: Intent) -> bool:
        """Return whether the command/state table allows a command to run."""
        try:
            decide(intent, self.lasting)
        except Conflict:
            return False
        return True

    def may_fail_over(self, dead: str, views: Views) -> bool:
        """Return whether `failover` would replace this dead primary."""
        lost = dead_primary(dead, self.cluster, views)
        return bool(lost) and best_replica(dead, views, lost) is not None

    def may_hand_over(self, views: Views) -> bool:
        """Return whether `failover` would replace a responding primary."""
        return check_converged(views, self.cluster.announced).healthy

    def may_remove(self, request: RemoveNodes, views: Views) -> bool:
        cluster = self.cluster
        situation = ChangeInputs(request, cluster, tuple(map(as_member, cluster.nodes)))
        if isinstance(cluster, ManagedDeployment):
            record = cluster.record
            replicas = cluster.spec.replicas_each
            situation = ChangeInputs(request, cluster, record.nodes, replicas=replicas, unfinished=record.underway)
        try:
            decide_change(situation, views)
        except (Conflict, UsageError):
            return False
        return self._may_begin(intent_of(request))

    def refusal_to_complete(self, goal: Layout, views: Views) -> BootstrapError | None:
        """Return the error that `start`, or `form` with the target's shards, would raise, or None if it would run."""
        if isinstance(self.cluster, ManagedDeployment):
            name = self.cluster.name
            faults = admit(recorded_plan(self.cluster), views, managed=True)
        else:
            name = ""
            views = {node: view for node, view in views.items() if goal.shard_of(node)}
            faults = admit(self._plan_of(goal, views), views, managed=False, by_shards=True)
        # Earlier steps handle unresponsive nodes, authentication failures and wrongly announced ports.
        left = [
            fault
            for fault in faults
            if isinstance(views[fault.node], NodeView) and fault.kind not in ("login", "mode", "port")
        ]
        return refusal(left, name) if left else None

    def _plan_of(self, goal: Layout, views: Views) -> Plan:
        nodes = {node.name: node for node in self.cluster.nodes}
        shard_of = {name: number for number, shard in enumerate(goal.shards) for name in shard.nodes}
        members = [(nodes[name].addresses, FailureDomain(nodes[name].host)) for name in shard_of]
        plan = plan_members(members, None, ServerInfo("valkey", ASSUMED_SERVER, ""), shard_of=list(shard_of.values()))
        return with_present_slots(plan, views)
