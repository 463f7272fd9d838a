"""The values of a diagnosis: the evidence about a cluster, which `gather.py` collects, and the findings."""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, ClassVar, Literal, NamedTuple, TypeVar

from valkey_bootstrap._compat_arguments import takes_old
from valkey_bootstrap.doctor.repair_actions import CompleteFormation, ManualAction, RepairAction, Restart, Turn
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.placement import FailureDomain
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.reconcile.nodes import Credentials
from valkey_bootstrap.reconcile.rules.cluster_health import judge
from valkey_bootstrap.reconcile.rules.convergence import HealthReport, check_converged
from valkey_bootstrap.reconcile.rules.topology import is_at
from valkey_bootstrap.reconcile.rules.users import Users
from valkey_bootstrap.reconcile.rules.views import Peer, Views, responding_nodes, responding_servers
from valkey_bootstrap.redaction import guarded
from valkey_bootstrap.runtimes.servers import OUTCOME_WORDS, ProbeOutcome, ProbeResult, Server

Port = Literal["data", "bus"]

AuthFailure = Literal["refused", "needless", "no-user"]
"""Why a replica cannot log in to its primary.

``needless``: it has a password, but its primary needs none. ``no-user``: its primary does not have its `masteruser`, or
has turned that user off.
"""


LostFiles = Literal["data", "all", "damaged"]
"""What a stopped server has lost: its data files, all its files, or the content of a data file."""


@dataclass(frozen=True, slots=True)
class PortProbe:
    """One attempt to connect to a port of a node, and its result."""

    node: str
    port: Port
    address: Address  # as the node announces it, or as other nodes know it
    vantage: str  # the place from which it was dialled, in words
    contact: ProbeResult
    source: str = ""  # the node in whose network that place is, if any
    among_servers: bool = True  # whether that place sees the network as the servers do, and not as clients do

    @property
    def outcome(self) -> ProbeOutcome:
        return self.contact.outcome

    def __str__(self) -> str:
        return f"{self.address} {OUTCOME_WORDS[self.outcome]}, tested from {self.vantage}"


@dataclass(frozen=True, slots=True)
class NodeDetails:
    """What one node reports about itself, beyond its `NodeView`."""

    info: Mapping[str, str] = field(default_factory=dict)
    settings: Mapping[str, str] = field(default_factory=dict)
    links: Mapping[str, frozenset[str]] | None = None  # node id -> bus links (``to``, ``from``); None if refused
    refused: Mapping[str, str] = field(default_factory=dict)  # command -> the error reply

    def number(self, name: str) -> int:
        """Return a figure of INFO. It is 0 if the server does not report it, or reports -1 for "none"."""
        text = self.info.get(name, "")
        return int(text) if text.isdecimal() else 0


class SyncSample(NamedTuple):
    """What a replica without a link and its primary report at one moment."""

    replica: NodeDetails
    primary: NodeDetails


class SyncObservation(NamedTuple):
    """Two looks at a replica without a link, some seconds apart."""

    primary: str
    first: SyncSample
    last: SyncSample


@dataclass(frozen=True, slots=True)
class Evidence:
    """Everything that is known about a cluster. The keys of all mappings are node names.

    `ReplicationEvidence` extends it for the modes ``standalone`` and ``sentinel``.
    """

    cluster_mode: ClassVar[bool] = True

    views: Views = field(default_factory=dict)
    dials: tuple[PortProbe, ...] = ()
    before: Views = field(default_factory=dict)  # of an earlier poll, if any; a fault in both polls lasts
    nodes: Mapping[str, NodeAddresses] = field(default_factory=dict)
    refusals: Mapping[str, str] = field(default_factory=dict)  # of writes, in the servers' words
    holders: Mapping[int, str] = field(default_factory=dict)  # slot without an owner -> the primary with its keys
    barred: Mapping[str, str] = field(default_factory=dict)  # replica -> its user, if that may not replicate
    wrong_logins: Mapping[str, AuthFailure] = field(default_factory=dict)
    details: Mapping[str, NodeDetails] = field(default_factory=dict)
    servers: Mapping[str, Server] = field(default_factory=dict)  # those that the runtime knows
    places: Mapping[str, FailureDomain] = field(default_factory=dict)  # the declared ones
    untried: tuple[str, ...] = ()  # the checks that could not be made, in words
    announced: Mapping[str, Address] = field(default_factory=dict)  # where clients should be sent, if known
    expected: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    """The right values of the settings that change while a cluster forms, where they are known."""
    cluster: str = ""  # its name if this tool created it, "" for external servers
    finishing: str = ""  # the command that completes an interrupted formation or change, if known
    credentials: Credentials = field(default_factory=Credentials)  # with which the nodes were asked
    watcher: str = ""  # see `Deployment`
    saves_nothing: bool = False
    users: Mapping[str, Users] = field(default_factory=dict, repr=False)  # of the nodes that tell them
    copies: Mapping[str, SyncObservation] = field(default_factory=dict)  # by replica
    stray_keys: Mapping[str, Mapping[int, int]] = field(default_factory=dict)  # primary -> another's slot -> number
    logs: Mapping[str, str] = field(default_factory=dict, repr=False)  # of external servers that are no `servers`
    lost_files: Mapping[str, LostFiles] = field(default_factory=dict)  # as far as that is seen before a start
    file_repairs: Mapping[str, str] = field(default_factory=dict)  # server -> its `file_repair_command`
    stored_shards: Sequence[Sequence[str]] = ()  # by the files of a stopped cluster, if some of its data is damaged
    start_error: BootstrapError | None = None  # with which `start` would refuse the server binary
    recorded: Mapping[str, str] = field(default_factory=dict, repr=False)  # the settings in the cluster's record

    @property
    def user(self) -> str:
        return self.credentials.user or DEFAULT_USER

    @property
    def has_commands(self) -> bool:
        """Whether the other commands of this tool work on these nodes. They refuse external Sentinels."""
        return self.cluster_mode or bool(self.cluster)

    @property
    def notes(self) -> tuple[str, ...]:
        """What clients have to know, although it is no fault."""
        return ()

    def judge(self) -> HealthReport:
        """Judge the health as `status` does: what ends by itself is no fault."""
        return judge(self.views, self.announced, self.refusals, self.before)

    def agree(self) -> HealthReport:
        """Judge strictly, as a command does that waits for the nodes."""
        return check_converged(self.views)

    def kind_of(self, node: str) -> str:
        """Return the word for a node in a finding."""
        del node
        return "server"

    @property
    def unlinked(self) -> dict[str, str]:
        """The replicas whose replication link is down, each with its primary. Both of them answer."""
        nodes = responding_servers(self.views)
        names = {view.id: name for name, view in nodes.items()}
        followed = {name: view.primary for name, view in nodes.items() if view.link != "up"}
        return {name: names[primary] for name, primary in followed.items() if primary in names}

    @property
    def refused_replicas(self) -> list[str]:
        """The replicas that may not authenticate or replicate. Their repeated attempts look like a full sync."""
        return list({**self.barred, **self.wrong_logins})

    @property
    def logins_to_check(self) -> dict[str, str]:
        """The servers whose `masterauth` matters, each with a server that has to accept it."""
        return self.unlinked

    @property
    def not_running(self) -> set[str]:
        """The nodes that the runtime does not show as running in their network."""
        return {name for name, server in self.servers.items() if server.state != "running"} | self.off_network

    @property
    def without_directory(self) -> list[str]:
        """The local processes that answer, although their directory was deleted."""
        missing = [name for name, server in self.servers.items() if server.state == "missing" and not server.container]
        return [name for name in missing if name in responding_nodes(self.views)]

    def start_again(self, node: str) -> RepairAction:
        """Return the need to start a stopped server. Of external servers, only containers have a known command."""
        if self.cluster:
            return CompleteFormation("start it again")
        server = self.servers.get(node)
        if server is not None and server.container:
            return ManualAction(f"start it again: `docker start {server.container}`")
        return ManualAction("start it again")

    def if_managed(self, turn: Turn) -> Turn:
        """Return the turn of a repair that is a command for a cluster of this tool, and work by hand for others."""
        return turn if self.cluster else Turn.FIRST

    def setting(self, node: str, key: str) -> str:
        """Return the value of one of `ask.SETTINGS`, "" if it is not known."""
        return self.details.get(node, NodeDetails()).settings.get(key, "")

    def log(self, node: str) -> str:
        """Return the last lines of a node's log, "" if they cannot be read."""
        if node in self.servers:
            return self.servers[node].log
        return self.logs.get(node, "")

    def alike(self, node: str, key: str) -> tuple[str, ...]:
        """Return this node, and the others that have the same value of a setting. They get the same fault."""
        value = self.setting(node, key)
        others = (name for name in self.details if value and self.setting(name, key) == value)
        return tuple(dict.fromkeys((node, *others)))

    def shard_of(self, primary: str) -> tuple[str, ...]:
        """Return a primary, and those of its replicas that answer."""
        nodes = responding_servers(self.views)
        if primary not in nodes:
            return (primary,)
        return (primary, *(name for name, view in nodes.items() if view.myself.primary == nodes[primary].id))

    def repair_command(self, *flags: str) -> str:
        """Return the command line that repairs a cluster whose servers all run, in backticks.

        It takes the steps that are missing, as after an interruption.
        """
        if self.cluster or self.finishing:
            words = shlex.split(self.finishing or f"valkey-bootstrap start {self.cluster}")
            return f"`{shlex.join([*words, *flags])}`"
        return self.form_command(*map(self.address_to_meet, self.views), *flags)

    def form_command(self, *words: str) -> str:
        return f"`{shlex.join(['valkey-bootstrap', 'form', *self.credentials.flags, *words])}`"

    def address_to_meet(self, node: str) -> str:
        """Return the address at which other nodes can meet an external server. Its name is the address given for it."""
        view = responding_servers(self.views).get(node)
        # Containers cannot meet at the ports that are published on this machine.
        hosts = self.addresses_now(node)
        if view is None or not hosts:
            return node
        return str(Address(hosts[0], view.myself.address.port))

    def addresses_now(self, node: str) -> tuple[str, ...]:
        """Return the addresses at which other nodes should reach a node: the announced one, or its container's."""
        announced = self.setting(node, "cluster-announce-ip")
        if announced:
            return (announced,)
        if node in self.servers:
            return self.servers[node].addresses
        return ()

    @property
    def off_network(self) -> set[str]:
        """The containers of a cluster of this tool that run without a network."""
        running = {name: server for name, server in self.servers.items() if server.state == "running"}
        return {name for name, server in running.items() if self.cluster and server.container and not server.addresses}

    @property
    def keeps_users(self) -> bool:
        """Whether `ACL SAVE` may have stored users and passwords on the servers. A restart does not restore these."""
        return any(details.settings.get("aclfile") for details in self.details.values()) or not self.details

    def silent_at(self, peer: Peer) -> str:
        """Return the node that a line of CLUSTER NODES is about, if it does not answer, otherwise ""."""
        silent = self.nodes.keys() - responding_servers(self.views).keys()
        return next((name for name in sorted(silent) if is_at(peer, self.nodes[name])), "")

    def call(self, command: str, *arguments: str, nodes: Sequence[str] = (), last: str = "") -> str:
        """Return the command line that sends a server command to these nodes or to all that answer, in backticks.

        `command` is split into words at blanks, `arguments` are not. `last` is a further argument in the language of
        the shell. One that the user has to fill in is written as ``<NAME>``, which a shell refuses.
        """
        answering = responding_servers(self.views)
        if not nodes and len(answering) < len(self.views):
            # `call` fails if a node does not answer.
            nodes = list(answering)
        elif len(nodes) > 1 and self.views.keys() == set(nodes):
            nodes = ()
        line = self.command("call", *_node_flags(nodes), *command.split(), *arguments, at=next(iter(nodes), ""))
        if last:
            return f"{line.removesuffix('`')} {last}`"
        return line

    def change(self, command: str, *arguments: str, nodes: Sequence[str] = (), last: str = "") -> str:
        """Return what `call` returns, for a change of a setting or a user that `set` does not make.

        Servers forget such a change when they restart. Those of a cluster that this tool created get the same from it
        then. For external servers, the text says that the configuration file has to be changed, too.
        """
        return self.call(command, *arguments, nodes=nodes, last=last) + self.in_file

    @property
    def in_file(self) -> str:
        """The end of an advice that changes a setting for good; see `change`."""
        if self.cluster:
            return ""
        return ", and change the configuration file, too"

    def command(self, verb: str, *words: str, at: str = "") -> str:
        """Return a command line of this program for this cluster, in backticks.

        External clusters have no name. They are found through a node that answers: the node `at`, or else the one that
        knows the most nodes.
        """
        return f"`{shlex.join(['valkey-bootstrap', verb, *self._cluster_flags(at), *words])}`"

    def for_cluster(self, verb: str, *words: str) -> str:
        """Return what `command` returns, with the cluster as the first word where the command takes it there."""
        if verb == "add-node" or not self.cluster:
            return self.command(verb, *words)
        return f"`{shlex.join(['valkey-bootstrap', verb, self.cluster, *words])}`"

    @property
    def doctor_command(self) -> str:
        return self.for_cluster("doctor")

    def for_nodes(self, verb: str, nodes: Sequence[str]) -> str:
        return self.for_cluster(verb, *_node_flags(nodes))

    def _cluster_flags(self, at: str) -> tuple[str, ...]:
        """Return the flags with which a command finds this cluster and logs in; see `command`."""
        if self.cluster:
            return ("-c", self.cluster)
        nodes = responding_servers(self.views)
        widest = max(nodes, key=lambda name: len(nodes[name].peers), default=next(iter(self.views), ""))
        if at in nodes or not widest:
            return self.credentials.flags
        return ("-c", widest, *self.credentials.flags)

    def restart(self, node: str, effect: str) -> Restart:
        """Return the need to restart a server of a cluster that this tool created, with its `effect`."""
        if self.saves_nothing:
            effect += ", but deletes the keys that no running replica has"
        return Restart(f"restart it, which {effect}", node)

    def restart_if_managed(self, finding: Finding, effect: str) -> Finding:
        """Return the finding with `restart` in place of its repair, if this tool created the cluster."""
        if not self.cluster:
            return finding
        return replace(finding, repair="", needs=(self.restart(finding.node, effect),))


AnyEvidence = TypeVar("AnyEvidence", bound=Evidence)


def _node_flags(nodes: Sequence[str]) -> list[str]:
    return [word for node in nodes for word in ("--node", node)]


Level = Literal["error", "warning"]


@takes_old("mend", convert=lambda old, _others: {"repair": old["mend"]})
@dataclass(frozen=True, slots=True)
class Finding:
    """One thing that is wrong with a cluster.

    Args:
        node: the node that causes it, "" for the cluster as a whole.
        cause: a stable name of the cause, for programs.
        text: what is wrong, in words, without the node's name.
        repair: what to do about it: a command, a flag, a setting.
        setting: the setting that causes it, "" if there is none.
        evidence: the observations that show it, one line each.
        level: a ``warning`` does not keep the cluster from working.
        turn: when the repair can be made. Findings of one level are sorted by it.
        needs: the repair as values, of which the doctor makes one plan. The findings of a `Diagnosis` have none.
    """

    node: str
    cause: str
    text: str
    repair: str = ""
    setting: str = ""
    evidence: tuple[str, ...] = ()
    level: Level = "error"
    turn: Turn = field(default=Turn.FIRST, compare=False, repr=False)
    needs: tuple[RepairAction, ...] = field(default=(), compare=False, repr=False)

    def __post_init__(self) -> None:
        # These may quote a log.
        object.__setattr__(self, "text", guarded(self.text))
        object.__setattr__(self, "evidence", tuple(map(guarded, self.evidence)))

    @property
    def mend(self) -> str:
        """The name of `repair` in 6cdf782."""
        return self.repair

    def as_dict(self) -> dict[str, Any]:
        """The JSON form."""
        return {
            "node": self.node or None,
            "cause": self.cause,
            "level": self.level,
            "text": self.text,
            "setting": self.setting or None,
            "evidence": list(self.evidence),
            "repair": self.repair or None,
            "mend": self.mend or None,
        }
