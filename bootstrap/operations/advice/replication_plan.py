"""Adds the repair steps that promote a server without cluster mode, and checks `start`. This module is pure.

For a managed deployment, most plans end with a single `start`: it resumes and starts all nodes, assigns every server
its role, and waits until a failover would work. External nodes get `valkey-cli` commands.
"""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.planner import Planner, RepairBlocked
from valkey_bootstrap.doctor.repair_actions import AwaitFailover, CompleteFormation, Promote
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, SentinelAccess
from valkey_bootstrap.doctor.rules.replication.monitoring import monitor_commands, remove_commands
from valkey_bootstrap.doctor.rules.replication.sentinels import has_unknown_sentinels
from valkey_bootstrap.doctor.steps import RequestedAction
from valkey_bootstrap.operations.drivers.replication.roles import FOLLOW_NO_SERVER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.views import PollFailure, View


class ReplicationPlanner(Planner[ReplicationEvidence]):
    """Promotes the server with the keys before any step could empty it."""

    def _rescue(self) -> None:
        super()._rescue()
        awaited = self.steps.asked(AwaitFailover)
        if awaited:
            raise RepairBlocked(awaited[0].need.words)
        asked = self.steps.asked(Promote)
        if not asked:
            return
        evidence = self._evidence
        is_deposing = asked[0].need.former in evidence.answering_servers
        if not evidence.cluster:
            self._check_promotion(asked[0].need)
            self._promote_external(asked)
        elif is_deposing:
            self._promote_managed(asked)
            self.steps.add(f"start the other nodes again: {self._completing_command(())}", asked)
        if is_deposing:
            # The other repairs assume the old roles, and some would restore them.
            raise RepairBlocked("leave the rest until all nodes have their new roles, which takes some seconds")

    def _replace_nodes(self) -> None:
        """Plan `failover` after the repairs that it needs. A stopped managed primary is harmless until `start`."""
        asked = self.steps.asked(Promote)
        if asked and self._evidence.cluster:
            self._promote_managed(asked)

    def _promote_managed(self, asked: Sequence[RequestedAction[Promote]]) -> None:
        """Promote a managed server. `failover` promotes an out-of-sync replica only if no primary responds."""
        evidence = self._evidence
        need = asked[0].need
        successor = evidence.answering_servers.get(need.node)
        commands = []
        # `start --node` refuses to let Sentinels choose among replicas that were stopped.
        if successor is None or need.former in evidence.answering_servers:
            others = [name for name, view in evidence.views.items() if name != need.node and self._runs(name, view)]
            if others:
                commands.append(evidence.for_nodes("stop", others))
        # Grant the permissions only now, because Sentinels that have them could demote the successor.
        lacking = evidence.sentinel_access.get(need.node, SentinelAccess()).lacking.get(evidence.user)
        if lacking and need.former in evidence.answering_servers:
            commands.append(evidence.call("ACL SETUSER", evidence.user, *lacking, nodes=[need.node]))
        if successor is None:
            commands.append(evidence.for_nodes("start", [need.node]))
        elif successor.follows is None:
            commands.append(
                f"make it a replica of no server with {evidence.call(*FOLLOW_NO_SERVER, nodes=[need.node])}"
            )
        commands.append(evidence.command("failover", need.node))
        self.steps.add_command(", then ".join(commands), asked)

    def _runs(self, name: str, view: View) -> bool:
        server = self._evidence.servers.get(name)
        if server is not None:
            return server.state in ("running", "paused")
        return not (isinstance(view, PollFailure) and view.stopped)

    def _check_promotion(self, need: Promote) -> None:
        """Raise `RepairBlocked` if an external server would refuse its promotion, or Sentinels would undo it."""
        evidence = self._evidence
        leave = f"leave {need.former} as it is for now"
        if has_unknown_sentinels(evidence):
            raise RepairBlocked(
                f"{leave}: further Sentinels watch these servers, and would undo a promotion; stop them, or add their"
                " addresses to the next command"
            )
        if evidence.sentinel_access.get(need.node, SentinelAccess()).refuses_replicaof:
            raise RepairBlocked(
                f"{leave}: {need.node} has to take over, but refuses REPLICAOF; pass a user who may run it with --user,"
                " or promote it under the new name of that command"
            )

    def _promote_external(self, asked: Sequence[RequestedAction[Promote]]) -> None:
        """Promote an external server. The Sentinels must forget their primary first, or they would undo it.

        `SENTINEL FAILOVER` cannot target a specific replica, and rejects one that is unknown or has been disconnected
        for a long time.
        """
        evidence = self._evidence
        successor = asked[0].need.node
        sentinels = list(evidence.answering_sentinels)
        if any(view.quorum > len(evidence.sentinels) for view in evidence.answering_sentinels.values()):
            known = listing(evidence.sentinels)
            self.steps.add(
                f"if there are other Sentinels than {known}, stop here, and pass their addresses, too", asked
            )
        commands = (remove_commands(evidence, sentinels), evidence.change("REPLICAOF NO ONE", nodes=[successor]))
        self.steps.add_command(", then ".join(filter(None, commands)), asked)
        others = [name for name in evidence.answering_servers if name != successor]
        if others:
            follow = evidence.replicaof(successor, others) + evidence.in_file
            self.steps.add(f"if {successor} has taken over, make the other servers its replicas: {follow}", asked)
        if sentinels:
            monitor = monitor_commands(evidence, sentinels, successor)
            self.steps.add(f"if {successor} has taken over, let the Sentinels watch it: {monitor}", asked)
        self._configure_absent(asked)

    def _configure_absent(self, asked: Sequence[RequestedAction[Promote]]) -> None:
        """Reconfigure the unresponsive nodes, whose old config files would restore the old roles when they return."""
        evidence = self._evidence
        successor = asked[0].need.node
        where = evidence.handed_out(successor)
        absent = [name for name, view in evidence.views.items() if isinstance(view, PollFailure)]
        servers = listing([name for name in absent if name not in evidence.sentinels])
        sentinels = listing([name for name in absent if name in evidence.sentinels])
        if servers:
            change = f"configure {servers} with `replicaof {where.host} {where.port}`"
            self.steps.add(f"if {successor} has taken over, {change} before the next start", asked)
        if sentinels:
            # A Sentinel that lists its primary as a replica, too, makes that server replicate itself.
            change = (
                f"write {where.host} {where.port} into the line `sentinel monitor` of {sentinels}, and delete the lines"
                " `sentinel known-replica` there"
            )
            self.steps.add(f"if {successor} has taken over, {change}, before the next start", asked)

    def _regroup(self) -> None:
        asked = self.steps.asked(Promote)
        if asked and not self._evidence.cluster:
            words = "check the result with all addresses, since the Sentinels have forgotten replicas without a link"
            self.steps.add(f"{words}: {self._evidence.doctor_command}", asked)

    def _completing_command(self, flags: Sequence[str]) -> str:
        ended = {self.steps.findings[each.finding].node for each in self.steps.asked(CompleteFormation)}
        staying = [name for name in self._evidence.without_directory if name not in ended]
        if staying:
            raise RepairBlocked(
                f"leave the rest for now, since `start` refuses while {listing(staying)} has no directory"
            )
        return super()._completing_command(flags)
