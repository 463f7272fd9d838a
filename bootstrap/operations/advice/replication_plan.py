"""Adds the repair steps that promote a server without cluster mode, and checks `start`. This module is pure.

For a managed deployment, most plans end with a single `start`: it resumes and starts all nodes, assigns every server
its role, and waits until a failover would work. External nodes get `valkey-cli` commands.
"""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.planner import Planner, RepairBlocked
from valkey_bootstrap.doctor.repair_actions import AwaitFailover, CompleteFormation, Promote
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, SentinelAccess
from valkey_bootstrap.doctor.rules.replication.monitor_commands import (
    sentinel_monitor_commands,
    sentinel_remove_commands,
)
from valkey_bootstrap.doctor.rules.replication.sentinels import has_unknown_sentinels
from valkey_bootstrap.doctor.steps import RequestedAction
from valkey_bootstrap.operations.drivers.replication.roles import REPLICAOF_NOWHERE
from valkey_bootstrap.reconcile.rules.views import PollFailure, View, failed_polls
from valkey_bootstrap.text import listing


class ReplicationPlanner(Planner[ReplicationEvidence]):
    """Promotes the server with the keys before any step could empty it."""

    def _rescue_data(self) -> None:
        super()._rescue_data()
        awaited = self.steps.requests_for(AwaitFailover)
        if awaited:
            raise RepairBlocked(awaited[0].action.advice)
        requests = self.steps.requests_for(Promote)
        if not requests:
            return
        evidence = self._evidence
        demotes_primary = requests[0].action.old_primary in evidence.responding_servers
        if not evidence.cluster:
            self._check_promotion(requests[0].action)
            self._promote_external(requests)
        elif demotes_primary:
            self._promote_managed(requests)
            self.steps.add(f"start the other nodes again: {self._completion_command(())}", requests)
        if demotes_primary:
            # The other repairs assume the old roles, and some would restore them.
            raise RepairBlocked(
                "postpone the other repairs until all nodes have their new roles, which takes a few seconds"
            )

    def _replace_nodes(self) -> None:
        """Plan `failover` after the repairs that it needs. A stopped managed primary is harmless until `start`."""
        requests = self.steps.requests_for(Promote)
        if requests and self._evidence.cluster:
            self._promote_managed(requests)

    def _promote_managed(self, requests: Sequence[RequestedAction[Promote]]) -> None:
        """Promote a managed server. `failover` promotes an out-of-sync replica only if no primary responds."""
        evidence = self._evidence
        action = requests[0].action
        successor = evidence.responding_servers.get(action.node)
        commands = []
        # `start --node` refuses to let Sentinels choose among replicas that were stopped.
        if successor is None or action.old_primary in evidence.responding_servers:
            others = [
                name for name, view in evidence.views.items() if name != action.node and self._is_running(name, view)
            ]
            if others:
                commands.append(evidence.node_command("stop", others))
        # Grant the permissions only now, because Sentinels that have them could demote the successor.
        missing_rules = evidence.sentinel_access.get(action.node, SentinelAccess()).missing_rules.get(evidence.user)
        if missing_rules and action.old_primary in evidence.responding_servers:
            commands.append(evidence.call_command("ACL SETUSER", evidence.user, *missing_rules, nodes=[action.node]))
        if successor is None:
            commands.append(evidence.node_command("start", [action.node]))
        elif successor.follows is None:
            commands.append(
                f"make it a detached replica with {evidence.call_command(*REPLICAOF_NOWHERE, nodes=[action.node])}"
            )
        commands.append(evidence.cli_command("failover", action.node))
        self.steps.add_command(", then ".join(commands), requests)

    def _is_running(self, name: str, view: View) -> bool:
        server = self._evidence.servers.get(name)
        if server is not None:
            return server.state in ("running", "paused")
        return not (isinstance(view, PollFailure) and view.state == "stopped")

    def _check_promotion(self, action: Promote) -> None:
        """Raise `RepairBlocked` if an external server would refuse its promotion, or Sentinels would undo it."""
        evidence = self._evidence
        hold = f"leave {action.old_primary} as it is for now"
        if has_unknown_sentinels(evidence):
            raise RepairBlocked(
                f"{hold}: other Sentinels monitor these servers and would undo a promotion; stop them, or add their"
                " addresses to the next command"
            )
        if evidence.sentinel_access.get(action.node, SentinelAccess()).refuses_replicaof:
            raise RepairBlocked(
                f"{hold}: {action.node} has to take over, but rejects REPLICAOF; pass a user who can run it"
                " with --user, or promote it with the renamed command"
            )

    def _promote_external(self, requests: Sequence[RequestedAction[Promote]]) -> None:
        """Promote an external server. The Sentinels must forget their primary first, or they would undo it.

        `SENTINEL FAILOVER` cannot target a specific replica, and rejects one that is unknown or has been disconnected
        for a long time.
        """
        evidence = self._evidence
        successor = requests[0].action.node
        sentinels = list(evidence.responding_sentinels)
        if any(view.quorum > len(evidence.sentinels) for view in evidence.responding_sentinels.values()):
            known = listing(evidence.sentinels)
            self.steps.add(
                f"if there are Sentinels other than {known}, stop here and also pass their addresses", requests
            )
        commands = (
            sentinel_remove_commands(evidence, sentinels),
            evidence.config_command("REPLICAOF NO ONE", nodes=[successor]),
        )
        self.steps.add_command(", then ".join(filter(None, commands)), requests)
        others = [name for name in evidence.responding_servers if name != successor]
        if others:
            replicaof = evidence.replicaof_commands(successor, others) + evidence.config_file_hint
            self.steps.add(f"if {successor} has taken over, make the other servers its replicas: {replicaof}", requests)
        if sentinels:
            monitor = sentinel_monitor_commands(evidence, sentinels, successor)
            self.steps.add(f"if {successor} has taken over, make the Sentinels monitor it: {monitor}", requests)
        self._reconfigure_unresponsive(requests)

    def _reconfigure_unresponsive(self, requests: Sequence[RequestedAction[Promote]]) -> None:
        """Reconfigure the unresponsive nodes, whose old config files would restore the old roles when they return."""
        evidence = self._evidence
        successor = requests[0].action.node
        addr = evidence.advertised_address(successor)
        absent = list(failed_polls(evidence.views))
        servers = listing([name for name in absent if name not in evidence.sentinels])
        sentinels = listing([name for name in absent if name in evidence.sentinels])
        if servers:
            change = f"configure {servers} with `replicaof {addr.host} {addr.port}`"
            self.steps.add(f"if {successor} has taken over, {change} before the next start", requests)
        if sentinels:
            # A Sentinel that lists its primary as a replica, too, makes that server replicate itself.
            change = (
                f"set {addr.host} {addr.port} in the `sentinel monitor` line of {sentinels} and delete the"
                " `sentinel known-replica` lines"
            )
            self.steps.add(f"if {successor} has taken over, {change} before the next start", requests)

    def _reassign_replicas(self) -> None:
        requests = self.steps.requests_for(Promote)
        if requests and not self._evidence.cluster:
            advice = "check the result with all addresses, since the Sentinels have forgotten disconnected replicas"
            self.steps.add(f"{advice}: {self._evidence.doctor_command}", requests)

    def _completion_command(self, flags: Sequence[str]) -> str:
        restarting = {
            self.steps.findings[request.finding].node for request in self.steps.requests_for(CompleteFormation)
        }
        remaining = [name for name in self._evidence.without_directory if name not in restarting]
        if remaining:
            raise RepairBlocked(
                f"postpone the other repairs, since `start` will not run while {listing(remaining)} has no directory"
            )
        return super()._completion_command(flags)
