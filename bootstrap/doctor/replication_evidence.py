"""The evidence about a primary with its replicas and Sentinels, and the command lines that their findings suggest."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, RepairAction, Restart, Wait
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.replication_health import agree_replicated, judge_replicated, present_primary
from valkey_bootstrap.reconcile.rules.replication_views import (
    MonitoredInstance,
    SentinelView,
    ServerView,
    sentinels_of,
    servers_of,
)

_PONG_SECONDS = 0.5
"""The longest a healthy node takes to reply to a Sentinel's ping. A dead node is flagged only much later."""


class SentinelAccess(NamedTuple):
    """What a server reports about Sentinel connections and about the commands that Sentinels need."""

    connections: Sequence[str] = ()  # the id prefix of each connected Sentinel
    lacking: Mapping[str, Sequence[str]] = {}  # Sentinel user -> the ACL rules that it lacks
    renamed: Sequence[str] = ()  # commands
    disabled: Sequence[str] = ()  # commands that were renamed to ""
    refuses_replicaof: bool = False  # whether REPLICAOF is renamed, or denied to the doctor's user


@dataclass(frozen=True, slots=True)
class ReplicationEvidence(Evidence):
    """Everything that is known about a deployment without cluster mode. `details` and `users` cover servers only."""

    cluster_mode: ClassVar[bool] = False

    sentinels: tuple[str, ...] = ()  # including unresponsive ones
    primary_name: str = ""  # the name under which the Sentinels monitor the primary
    logins: Mapping[str, Credentials] = field(default_factory=dict, repr=False)  # used to query each node
    locked: Mapping[str, bool] = field(default_factory=dict)  # by node, where known
    shard: ShardState | None = None  # the input from which `start` would choose, if the managed primary is unclear
    sentinel_access: Mapping[str, SentinelAccess] = field(default_factory=dict)  # by server
    sentinel_ids: Mapping[str, str] = field(default_factory=dict)  # the `myid` of each Sentinel that reports it
    waited_for_sentinels: bool = False  # whether they have had time to discover all nodes

    def judge(self) -> HealthReport:
        return judge_replicated(self.views, self.refusals)

    def agree(self) -> HealthReport:
        return agree_replicated(self.views)

    def kind_of(self, node: str) -> str:
        return "Sentinel" if node in self.sentinels else "server"

    @property
    def logins_to_check(self) -> dict[str, str]:
        """Covers all servers, because the primary becomes a replica after a failover."""
        primary = self.primary
        replicas = [name for name in self.answering_servers if name != primary]
        if primary is None or primary not in self.answering_servers or not replicas:
            return {}
        return {**dict.fromkeys(replicas, primary), primary: replicas[0]}

    @property
    def answering_servers(self) -> dict[str, ServerView]:
        return servers_of(self.views)

    @property
    def answering_sentinels(self) -> dict[str, SentinelView]:
        return sentinels_of(self.views)

    @property
    def chosen(self) -> str:
        """The server that `start` would make the primary, or "" if that was not determined."""
        return choose_primary(self.shard) if self.shard else ""

    @property
    def primary(self) -> str | None:
        """The current primary. It may be reachable only by the Sentinels."""
        chosen = self.answering_servers.get(self.chosen)
        if chosen is not None and chosen.follows is None:
            return chosen.id
        newest = max(self.answering_sentinels.values(), key=lambda view: view.epoch, default=None)
        named = newest.named if newest else None
        if named and named not in self.answering_servers and self.works_for_sentinels(named):
            return named
        return present_primary(self.views)

    def reports_on(self, node: str) -> dict[str, MonitoredInstance]:
        """Return what each Sentinel that knows a node reports about it."""
        known = {name: watched_by(view) for name, view in self.answering_sentinels.items()}
        return {name: watched[node] for name, watched in known.items() if node in watched}

    def works_for_sentinels(self, node: str) -> bool:
        """Return whether a Sentinel reports a working connection to a node, with no sign that the report is stale."""
        if node in self.servers and self.servers[node].state != "running":
            return False
        reports = self.reports_on(node).values()
        return any(not each.faults and not each.refused and each.ping_age < _PONG_SECONDS for each in reports)

    def handed_out(self, node: str) -> Address:
        """Return the address by which Sentinels and replicas know a node."""
        reported = (each.address for each in self.reports_on(node).values())
        return next(reported, self.nodes[node].handed_out)

    def shard_of(self, primary: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys((primary, *self.answering_servers)))

    def call(self, command: str, *arguments: str, nodes: Sequence[str] = (), last: str = "") -> str:
        """See `Evidence.call_command`. External nodes get `valkey-cli`, because `call` does not support them."""
        # Use a fixed order, so that the planner can merge identical repairs.
        nodes = [name for name in self.nodes if name in nodes]
        if self.cluster:
            return Evidence.call(self, command, *arguments, nodes=nodes, last=last)
        words = f"{shlex.join([*command.split(), *arguments])} {last}".rstrip()
        return ", ".join(f"`{self._cli(node)} {words}`" for node in nodes or self.answering_servers)

    def _cli(self, node: str) -> str:
        login = self.logins.get(node, Credentials())
        where = self.nodes[node].control
        return f"{login.cli_variable}valkey-cli {login.cli_flags()}-h {shlex.quote(where.host)} -p {where.port}"

    def for_cluster(self, verb: str, *words: str) -> str:
        assert self.cluster, "only the doctor works on external Sentinels"
        return Evidence.for_cluster(self, verb, *words)

    @property
    def doctor_command(self) -> str:
        """Lists all nodes for external Sentinels, because Sentinels discover only connected replicas."""
        if self.cluster:
            return self.for_cluster("doctor")
        nodes = dict.fromkeys([*self.sentinels, *self.nodes])
        words = ["valkey-bootstrap", "doctor", *nodes, "--primary-name", self.primary_name, *self.credentials.flags]
        return f"`{shlex.join(words)}`"

    def replicaof(self, primary: str, nodes: Sequence[str]) -> str:
        """Return the commands that make `nodes` replicas of `primary`."""
        where = self.handed_out(primary)
        return self.call("REPLICAOF", where.host, str(where.port), nodes=nodes)

    def start_or(self, words: str, by_hand: str) -> RepairAction:
        """Return a `start` action described by `advice`, or a manual action for external nodes."""
        return CompleteFormation(words) if self.cluster else ManualAction(by_hand)

    def rewrite_or(self, sentinel: str, by_hand: str | Wait) -> RepairAction:
        """Return the action that restarts a Sentinel with a new config file, or `fallback` for an external one."""
        if self.cluster:
            return Restart("restart it, which writes its configuration anew", sentinel)
        return by_hand if isinstance(by_hand, Wait) else ManualAction(by_hand)

    @property
    def notes(self) -> tuple[str, ...]:
        """Notes whether the servers, the Sentinels or both require a password. Empty if none do, or if it varies."""
        servers, sentinels = self.need_password(sentinels=False), self.need_password(sentinels=True)
        if servers is None or sentinels is None or not (servers or sentinels):
            return ()
        which = "both the servers and the Sentinels"
        if not sentinels:
            which = "the servers, and none for the Sentinels"
        if not servers:
            which = "the Sentinels, and none for the servers"
        return (f'Clients need a password for {which}. A mistake with that of the Sentinels reads "No master found"',)

    def need_password(self, *, sentinels: bool) -> bool | None:
        """Return whether the Sentinels (or the servers) require a password, or None if that is unknown or mixed."""
        answers = {locked for name, locked in self.locked.items() if (name in self.sentinels) == sentinels}
        return answers.pop() if len(answers) == 1 else None


def watched_by(sentinel: SentinelView) -> dict[str, MonitoredInstance]:
    """Return all servers and peers that a Sentinel knows, keyed by name."""
    leader = {sentinel.leader.name: sentinel.leader} if sentinel.leader else {}
    return {**sentinel.replicas, **sentinel.others, **leader}
