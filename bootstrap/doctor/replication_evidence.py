"""The evidence about a primary with its replicas and Sentinels, and the command lines that their findings suggest."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import ClassVar, NamedTuple

from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, RepairAction, Restart, Wait
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary
from valkey_bootstrap.reconcile.rules.convergence import HealthReport
from valkey_bootstrap.reconcile.rules.replication_health import (
    check_replication_converged,
    current_primary,
    evaluate_replication_health,
)
from valkey_bootstrap.reconcile.rules.replication_views import (
    MonitoredInstance,
    SentinelView,
    ServerView,
    sentinel_views,
    server_views,
)

_MAX_PONG_SECONDS = 0.5
"""The longest a healthy node takes to reply to a Sentinel's ping. A dead node is flagged only much later."""


class SentinelAccess(NamedTuple):
    """What a server reports about Sentinel connections and about the commands that Sentinels need."""

    connections: Sequence[str] = ()  # the id prefix of each connected Sentinel
    missing_rules: Mapping[str, Sequence[str]] = {}  # Sentinel user -> the ACL rules that it lacks
    renamed: Sequence[str] = ()  # commands
    disabled: Sequence[str] = ()  # commands that were renamed to ""
    refuses_replicaof: bool = False  # whether REPLICAOF is renamed, or denied to the doctor's user


@dataclass(frozen=True, slots=True)
class ReplicationEvidence(Evidence):
    """Everything that is known about a deployment without cluster mode. `details` and `users` cover servers only."""

    cluster_mode: ClassVar[bool] = False

    sentinels: tuple[str, ...] = ()  # including unresponsive ones
    primary_name: str = ""  # the name under which the Sentinels monitor the primary
    node_credentials: Mapping[str, Credentials] = field(default_factory=dict, repr=False)  # used to query each node
    requires_auth: Mapping[str, bool] = field(default_factory=dict)  # by node, where known
    has_valkey_cli: bool = True  # whether it is installed
    shard: ShardState | None = None  # the input from which `start` would choose, if the managed primary is unclear
    sentinel_access: Mapping[str, SentinelAccess] = field(default_factory=dict)  # by server
    sentinel_ids: Mapping[str, str] = field(default_factory=dict)  # the `myid` of each Sentinel that reports it
    waited_for_sentinels: bool = False  # whether they have had time to discover all nodes

    def check_health(self) -> HealthReport:
        return evaluate_replication_health(self.views, self.refusals)

    def check_converged(self) -> HealthReport:
        return check_replication_converged(self.views)

    def node_kind(self, node: str) -> str:
        return "Sentinel" if node in self.sentinels else "server"

    @property
    def auth_pairs(self) -> dict[str, str]:
        """Covers all servers, because the primary becomes a replica after a failover."""
        primary = self.primary
        replicas = [name for name in self.responding_servers if name != primary]
        if primary is None or primary not in self.responding_servers or not replicas:
            return {}
        return {**dict.fromkeys(replicas, primary), primary: replicas[0]}

    @property
    def responding_servers(self) -> dict[str, ServerView]:
        return server_views(self.views)

    @property
    def responding_sentinels(self) -> dict[str, SentinelView]:
        return sentinel_views(self.views)

    @property
    def chosen_primary(self) -> str:
        """The server that `start` would make the primary, or "" if that was not determined."""
        return choose_primary(self.shard) if self.shard else ""

    @property
    def primary(self) -> str | None:
        """The current primary. It may be reachable only by the Sentinels."""
        chosen = self.responding_servers.get(self.chosen_primary)
        if chosen is not None and chosen.follows is None:
            return chosen.id
        newest = max(self.responding_sentinels.values(), key=lambda view: view.epoch, default=None)
        reported = newest.named if newest else None
        if reported and reported not in self.responding_servers and self.is_reachable_by_sentinels(reported):
            return reported
        return current_primary(self.views)

    def sentinel_reports(self, node: str) -> dict[str, MonitoredInstance]:
        """Return what each Sentinel that knows a node reports about it."""
        by_sentinel = {name: monitored_instances(view) for name, view in self.responding_sentinels.items()}
        return {name: instances[node] for name, instances in by_sentinel.items() if node in instances}

    def is_reachable_by_sentinels(self, node: str) -> bool:
        """Return whether a Sentinel reports a working connection to a node, with no sign that the report is stale."""
        if node in self.servers and self.servers[node].state != "running":
            return False
        reports = self.sentinel_reports(node).values()
        return any(
            not report.faults and not report.refused and report.ping_age < _MAX_PONG_SECONDS for report in reports
        )

    def advertised_address(self, node: str) -> Address:
        """Return the address by which Sentinels and replicas know a node."""
        reported = (report.address for report in self.sentinel_reports(node).values())
        return next(reported, self.nodes[node].handed_out)

    def shard_of(self, primary: str) -> tuple[str, ...]:
        return tuple(dict.fromkeys((primary, *self.responding_servers)))

    def call_command(self, command: str, *arguments: str, nodes: Sequence[str] = (), raw_arg: str = "") -> str:
        """See `Evidence.call_command`. External nodes get `valkey-cli` or `cli`: `call` does not support them."""
        # Use a fixed order, so that the planner can merge identical repairs.
        nodes = [name for name in self.nodes if name in nodes]
        if self.cluster:
            return Evidence.call_command(self, command, *arguments, nodes=nodes, raw_arg=raw_arg)
        args = f"{shlex.join([*command.split(), *arguments])} {raw_arg}".rstrip()
        return ", ".join(f"`{self._client_command(node)} {args}`" for node in nodes or self.responding_servers)

    def _client_command(self, node: str) -> str:
        creds = self.node_credentials.get(node, Credentials())
        address = self.nodes[node].control
        if not self.has_valkey_cli:
            return shlex.join(["valkey-bootstrap", "cli", "--node", str(address), *creds.flags])
        return f"{creds.cli_variable}valkey-cli {creds.cli_flags()}-h {shlex.quote(address.host)} -p {address.port}"

    @property
    def doctor_command(self) -> str:
        """Lists all nodes for external Sentinels, because Sentinels discover only connected replicas."""
        if self.cluster:
            return self.cluster_command("doctor")
        nodes = dict.fromkeys([*self.sentinels, *self.nodes])
        argv = ["valkey-bootstrap", "doctor", *nodes, "--primary-name", self.primary_name, *self.credentials.flags]
        return f"`{shlex.join(argv)}`"

    def replicaof_commands(self, primary: str, nodes: Sequence[str]) -> str:
        """Return the commands that make `nodes` replicas of `primary`."""
        address = self.advertised_address(primary)
        return self.call_command("REPLICAOF", address.host, str(address.port), nodes=nodes)

    def start_or_manual(self, advice: str, manual_advice: str) -> RepairAction:
        """Return a `start` action described by `advice`, or a manual action for external nodes."""
        return CompleteFormation(advice) if self.cluster else ManualAction(manual_advice)

    def rewrite_config_or(self, sentinel: str, fallback: str | Wait) -> RepairAction:
        """Return the action that restarts a Sentinel with a new config file, or `fallback` for an external one."""
        if self.cluster:
            return Restart("restart it to regenerate its configuration", sentinel)
        return fallback if isinstance(fallback, Wait) else ManualAction(fallback)

    @property
    def notes(self) -> tuple[str, ...]:
        """Notes whether the servers, the Sentinels or both require a password. Empty if none do, or if it varies."""
        servers, sentinels = self.requires_password(sentinels=False), self.requires_password(sentinels=True)
        if servers is None or sentinels is None or not (servers or sentinels):
            return ()
        scope = "both the servers and the Sentinels"
        if not sentinels:
            scope = "the servers, but not for the Sentinels"
        if not servers:
            scope = "the Sentinels, but not for the servers"
        return (f'Clients need a password for {scope}. A Sentinel password mismatch shows up as "No master found"',)

    def requires_password(self, *, sentinels: bool) -> bool | None:
        """Return whether the Sentinels (or the servers) require a password, or None if that is unknown or mixed."""
        values = {required for name, required in self.requires_auth.items() if (name in self.sentinels) == sentinels}
        return values.pop() if len(values) == 1 else None


def monitored_instances(sentinel: SentinelView) -> dict[str, MonitoredInstance]:
    """Return all servers and peers that a Sentinel knows, keyed by name."""
    primary = {sentinel.leader.name: sentinel.leader} if sentinel.leader else {}
    return {**sentinel.replicas, **sentinel.others, **primary}
