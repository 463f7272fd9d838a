"""Adds the repair steps that promote a server without cluster mode, and checks `start`. Everything here is pure.

For a managed deployment, most plans end with one `start`: it resumes and starts all nodes, gives every server its role,
and waits until a failover would work. External nodes get the commands of `valkey-cli`.
"""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.needs import AwaitFailover, Complete, Promote
from valkey_bootstrap.doctor.planner import Obstacle, Planner
from valkey_bootstrap.doctor.replicated_evidence import ReplicatedEvidence
from valkey_bootstrap.doctor.rules.replicated.monitoring import monitor_commands, remove_commands
from valkey_bootstrap.doctor.steps import Asked
from valkey_bootstrap.operations.replicated.roles import FOLLOW_NO_SERVER
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.views import Silent, View


class ReplicatedPlanner(Planner[ReplicatedEvidence]):
    """Promotes the server with the keys before any step could empty it."""

    def _rescue(self) -> None:
        super()._rescue()
        for each in self.steps.asked(AwaitFailover):
            raise Obstacle(each.need.words)
        asked = self.steps.asked(Promote)
        if not asked:
            return
        evidence = self._evidence
        is_deposing = asked[0].need.former in evidence.answering_servers
        if not evidence.cluster:
            self._promote_external(asked)
        elif is_deposing:
            self._promote_managed(asked)
            self.steps.add(f"start the other nodes again: {self._completing_command(())}", asked)
        if is_deposing:
            # The other repairs were chosen for the former roles, and some would restore these.
            raise Obstacle("wait some seconds for the new roles")

    def _replace_nodes(self) -> None:
        """A stopped managed primary does no harm before `start`. So `failover` can follow the repairs that it needs."""
        asked = self.steps.asked(Promote)
        if asked and self._evidence.cluster:
            self._promote_managed(asked)

    def _promote_managed(self, asked: Sequence[Asked[Promote]]) -> None:
        """`failover` promotes a replica that is not in sync only if no primary answers."""
        evidence = self._evidence
        need = asked[0].need
        successor = evidence.answering_servers.get(need.node)
        commands = []
        # `start --node` refuses to let Sentinels choose among replicas that were stopped.
        if successor is None or need.former in evidence.answering_servers:
            others = [name for name, view in evidence.views.items() if name != need.node and self._runs(name, view)]
            if others:
                commands.append(evidence.for_nodes("stop", others))
        if successor is None:
            commands.append(evidence.for_nodes("start", [need.node]))
        elif successor.follows is None:
            # No server is at the port 0, so it keeps its keys.
            commands.append(evidence.call(*FOLLOW_NO_SERVER, nodes=[need.node]))
        commands.append(evidence.command("failover", need.node))
        self.steps.add_command(", then ".join(commands), asked)

    def _runs(self, name: str, view: View) -> bool:
        server = self._evidence.servers.get(name)
        if server is not None:
            return server.state in ("running", "paused")
        return not (isinstance(view, Silent) and view.stopped)

    def _promote_external(self, asked: Sequence[Asked[Promote]]) -> None:
        """The Sentinels forget their primary first, or they would undo the promotion.

        `SENTINEL FAILOVER` cannot choose the successor, and refuses one that is unknown or was long without a link.
        """
        evidence = self._evidence
        successor = asked[0].need.node
        sentinels = list(evidence.answering_sentinels)
        commands = (remove_commands(evidence, sentinels), evidence.change("REPLICAOF NO ONE", nodes=[successor]))
        self.steps.add_command(", then ".join(filter(None, commands)), asked)
        others = [name for name in evidence.answering_servers if name != successor]
        if others:
            follow = evidence.replicaof(successor, others) + evidence.in_file
            self.steps.add(f"if {successor} has taken over, make the other servers its replicas: {follow}", asked)
        if sentinels:
            monitor = monitor_commands(evidence, sentinels, successor)
            self.steps.add(f"if {successor} has taken over, let the Sentinels watch it: {monitor}", asked)
        absent = [name for name in evidence.sentinels if name not in sentinels]
        if absent:
            where = evidence.handed_out(successor)
            line = f"write {where.host} {where.port} into the line `sentinel monitor` of {listing(absent, 3)}"
            self.steps.add(f"if {successor} has taken over, {line} before the next start", asked)

    def _completing_command(self, flags: Sequence[str]) -> str:
        ended = {self.steps.findings[each.finding].node for each in self.steps.asked(Complete)}
        staying = [name for name in self._evidence.without_directory if name not in ended]
        if staying:
            raise Obstacle(f"leave the rest for now, since `start` refuses while {listing(staying)} has no directory")
        return super()._completing_command(flags)
