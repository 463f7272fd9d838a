"""Defines `Runtime`, the interface to the place where servers run: local processes or containers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field, fields, replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Literal, Protocol, TypeAlias

from valkey_bootstrap.errors import Conflict, UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.addressing import Announcement
from valkey_bootstrap.planning.modes import ModeInfo
from valkey_bootstrap.planning.plan import Plan, PlannedNode, RetainedChoices, SymbolValues, UnfinishedChange
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.spec import Pull
from valkey_bootstrap.planning.subnets import Network
from valkey_bootstrap.runtimes.node_names import NodeNames
from valkey_bootstrap.runtimes.servers import ProbeResult, Server
from valkey_bootstrap.runtimes.stored_state import StoredState

if TYPE_CHECKING:
    import ssl

LOG_LINES = 200
"""How many of the last lines of a server's log `Runtime.inspect` returns."""

STOP_SECONDS = 300.0
"""Seconds that a server may take to stop. It first saves its data, which may be many gigabytes."""

NOTHING: Mapping[str, bytes] = MappingProxyType({})
"""The default for optional files: none."""

Action = Literal["stop", "kill", "pause", "resume"]


@dataclass(frozen=True, slots=True)
class ListedNode(PlannedNode):
    """A node in a record that `valkey_bootstrap.clusters` returns. It also says whether its server runs."""

    running: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Record:
    """The record of a cluster that this tool created.

    The record says how the cluster was planned. Failovers may have changed roles since then, so the current topology is
    read from the servers.

    Args:
        name: the cluster's name.
        runtime: the kind of runtime that keeps the record, ``docker`` or ``process``.
        spec: the fields of the specification, so that a later specification can be compared with them. When nodes are
            added or removed, the recorded numbers of nodes and replicas change as well.
        base_port: the first data port of the block of ports that the cluster was created with.
        nodes: the nodes as they were planned, without their configuration, sorted by index.
        created_at: when the cluster was created: ISO 8601, UTC. A later cluster of the same name has another time.
        server: the server's flavour and version, for example ``valkey 9.1.2``.
        server_path: the path of the server binary, or the name of the image.
        server_modules: the paths of the modules that the image loads by itself.
        folder: the folder with the cluster's files, "" for containers.
        owner: the process that the cluster belongs to (see `daemons.owner`), empty if it belongs to none.
        orphan: whether the cluster belongs to a process that has ended.
        announcement: how the containers announce themselves to clients, None for local processes.
        network: the network of the containers, None for local processes.
        underway: a change of the cluster's nodes or slots that has begun and is not finished, None if there is none.
        running: the names of the nodes whose process or container runs. The servers themselves were not asked.
        empty: the names of the nodes without data: their servers never ran, or their folders or volumes were removed.
        error: the reason why the record cannot be read. Then only the name and the runtime are known.
        state: what else lasts in the cluster, as commands have noted it down.
        programs: node name -> the program that its server runs, or ran last. See `program_of` for the other nodes.
        sources: the full names of the sources that the cluster was created from. None if they are not known, since an
            older version wrote the record.
        allow_eviction: see `ClusterSpec`. It is not in `spec`, where older versions would refuse it.
    """

    name: str
    runtime: str
    spec: Mapping[str, Any]
    base_port: int
    nodes: tuple[PlannedNode, ...]
    created_at: str
    server: str
    server_path: str = ""
    server_modules: tuple[str, ...] = ()
    folder: str = ""
    owner: Mapping[str, Any] = field(default_factory=dict)
    orphan: bool = False
    announcement: Announcement | None = None
    network: Network | None = None
    underway: UnfinishedChange | None = None
    running: frozenset[str] = frozenset()
    empty: frozenset[str] = frozenset()
    error: Conflict | None = None
    state: StoredState = field(default_factory=StoredState, repr=False)
    programs: Mapping[str, ServerInfo] = field(default_factory=dict, repr=False, compare=False)
    sources: tuple[str, ...] | None = field(default=None, repr=False)
    allow_eviction: bool = field(default=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "running", NodeNames(self.running))

    @property
    def program(self) -> ServerInfo:
        """The recorded server. If nodes run it, they also know its build."""
        recorded = ServerInfo.named(self.server, self.server_path, self.server_modules)
        build = next((each.build for each in self.programs.values() if each.is_same(recorded)), "")
        return replace(recorded, build=build)

    def program_of(self, node: str) -> ServerInfo:
        """Return the program that wrote a node's files. If that is not noted, it is the recorded one."""
        return self.programs.get(node) or self.program

    @property
    def kept(self) -> RetainedChoices:
        """What a new plan for this cluster keeps: its first port, its announcement, its network and its nodes."""
        return RetainedChoices(self.base_port, self.announcement, self.network, self.nodes)

    @property
    def discovery(self) -> ModeInfo:
        """The mode of the servers, and how clients find them."""
        spec = self.spec
        sentinel_auth = spec.get("sentinel_auth", False)
        return ModeInfo.of(spec.get("mode", "cluster"), spec.get("primary_name"), sentinel_auth=sentinel_auth)

    @property
    def upgrading(self) -> bool:
        """Whether an upgrade has begun, and is not finished."""
        return self.underway is not None and self.underway.upgrades

    @property
    def with_files(self) -> frozenset[str]:
        """The names of the nodes that are not `empty`."""
        return frozenset(node.name for node in self.nodes) - self.empty

    @property
    def blank(self) -> bool:
        """Whether no node runs or has data. Usually the creation was interrupted before the first server started."""
        return not self.running and self.empty.issuperset(node.name for node in self.nodes)


def with_listed_nodes(record: Record) -> Record:
    """Return a record whose nodes say whether they run."""

    def listed(node: PlannedNode) -> ListedNode:
        planned = {each.name: getattr(node, each.name) for each in fields(PlannedNode)}
        return ListedNode(**planned, running=node.name in record.running)

    return replace(record, nodes=tuple(map(listed, record.nodes)))


@dataclass(frozen=True, slots=True)
class Secrets:
    """The secret files of a cluster by name, such as its password, and their folder ("" if there is none)."""

    folder: str = ""
    files: Mapping[str, bytes] = field(default_factory=dict, repr=False)

    def path(self, name: str) -> str:
        """Return the path of a file, "" if there is none."""
        return f"{self.folder}/{name}" if self.folder and name in self.files else ""


ProbeTransport: TypeAlias = "ssl.SSLContext | Literal['plain'] | None"
"""How a server is asked for its node id: over TLS, in plain text, or (None) not at all."""


class ProbeOrigin(Protocol):
    """A place from which connections to servers can be tried: this machine, or the network of one node.

    Args:
        name: the place in words, for example ``inside valkey0``.
        node: the node whose network the place is in, "" for this machine.
        among_servers: True if attempts from this place test connections between nodes, False if they test those of
            clients.
        slow: whether one attempt takes about a second. Then only attempts that probably show a problem are made.
    """

    name: str
    node: str
    among_servers: bool
    slow: bool

    async def dial(self, host: str, port: int, *, timeout: float, ask: ProbeTransport = None) -> ProbeResult:
        """Try to open a TCP connection, and return how that ended. A network error is a result, not an exception.

        A name is resolved as by programs at this place. `timeout` counts for connecting, and again for an answer.
        """


class Runtime(Protocol):
    """Starts, stops and records servers. All methods except `vantages` may raise `RuntimeUnavailable`."""

    kind: str

    def with_server(self, path: str, *, pull: Pull = "missing") -> Runtime:
        """Return a runtime for the same clusters that starts stopped nodes with this binary or image."""

    async def fetch(self, record: Record | None, reporter: Reporter) -> None:
        """Download the image if it is missing or the user asked for that. Only a download is reported as a phase."""

    async def survey(self, record: Record | None = None, *, names: Collection[str] = ()) -> Site:
        """Collect the facts about this machine that a plan is made for, and resolve the host names `names`.

        An existing cluster (`record`) keeps its server binary or image, unless this runtime is from `with_server`.
        """

    async def ask_format(self, server: ServerInfo) -> int:
        """Run a program for a moment, and return the format of its snapshots. Return 0 if it cannot be run."""

    async def inventory(self, name: str | None = None) -> Sequence[Record]:
        """List the clusters that this tool created, also stopped and partly created ones, or the one with this name.

        A record that cannot be read is listed with its `error`. If it was asked for by name, that `Conflict` is raised.
        """

    async def are_running(self, name: str, nodes: Collection[str]) -> Mapping[str, bool | None]:
        """Return for each of these nodes whether its server runs, and so holds its port.

        Unlike `Record.running`, this includes servers that cannot be controlled from here: a process that was started
        manually or in another PID namespace, or a renamed container. It is None for a local process without evidence,
        such as a deleted directory.
        """

    async def port_holders(self, ports: Collection[int]) -> Mapping[int, str]:
        """Return those of the ports that are known to be in use on the servers' host, each with its holder in words."""

    def claim(self, name: str) -> AbstractAsyncContextManager[None]:
        """Lock a cluster's name while a block runs. If another command holds the lock, raise `Conflict` at once."""

    async def prepare(self, plan: Plan) -> SymbolValues:
        """Record a new cluster, and create what its nodes need before they start: a folder or a network.

        For a cluster that is recorded already, only missing parts are created. So the call can be repeated.

        Raises:
            Taken: a port or a subnet of the plan was taken after the survey.
            Conflict: a folder, network, container or volume with a planned name exists and does not belong to the
                cluster.
        """

    async def amend(self, plan: Plan) -> None:
        """Replace the record of an existing cluster: from now on its nodes are those of the plan.

        No server is started or removed. The time of creation, the state and the owner stay as they were recorded. But
        an orphan belongs to no process afterwards, because its user goes on working with it. The server stays as long
        as nodes run another one than the plan's. The call can be repeated. If it is killed, either the old or the new
        record remains.

        Raises:
            PortTaken: a port of a new node is in use.
            Conflict: a container or volume with the name of a node exists and does not belong to the cluster.
            RuntimeUnavailable: there is no record of the cluster.
        """

    async def store_state(self, name: str, state: StoredState) -> None:
        """Replace the state in the record of a cluster. If the call is killed, either the old or the new one remains.

        Raises:
            RuntimeUnavailable: there is no record of the cluster.
        """

    async def start(
        self, name: str, node: PlannedNode, files: Mapping[str, bytes], *, first: Mapping[str, bytes] = NOTHING
    ) -> None:
        """Start a node of the named cluster, and create it first if it does not exist. A running node stays as it is.

        Args:
            files: the node's configuration and secrets. They replace existing files of these names. But a server that
                has run keeps its users (`ACL_FILE`), because clients may have changed them with `ACL SAVE`.
            first: further files for a node that was never started. They are left out if the node has files, a container
                or a volume from before.
        """

    async def provide(self, name: str, node: PlannedNode) -> None:
        """Create a node if it does not exist, without starting it. Then its files can be read and replaced.

        The node may have files already: its container may have been removed, and its volume kept.
        """

    async def note_program(self, name: str, node: str) -> None:
        """Note which program a node runs, once `start` has started it and it has answered. See `Record.programs`."""

    async def put(self, name: str, node: str, files: Mapping[str, bytes]) -> None:
        """Replace files in the folder of a node's configuration. A running server does not notice that by itself."""

    async def read(self, name: str, node: str, file: str) -> bytes:
        """Return a file in a node's folder, or nothing if it does not exist."""

    async def read_beginning(self, name: str, node: str, file: str, size: int) -> bytes:
        """Return the first `size` bytes of what `read` returns. The file may be too large for memory."""

    async def changed_at(self, name: str, node: str, file: str) -> float:
        """Return when a file in a node's folder was last written, in seconds since 1970. 0 if it does not exist."""

    async def store_secrets(self, name: str, files: Mapping[str, bytes]) -> None:
        """Store secret files of a cluster where only the user can read them, until the cluster is removed."""

    async def stored_secrets(self, name: str) -> Secrets:
        """Return the stored secret files. There are none if another user or machine stored them."""

    async def control(self, name: str, node: str, action: Action, *, timeout: float = STOP_SECONDS) -> None:
        """Stop, kill, pause or resume a node. A stopped server saves its data first, and is never killed.

        Raises:
            NodeFailed: the node does not run, or did not end within `timeout` seconds.
        """

    async def cut(self, record: Record, nodes: Collection[str], *, undo: bool = False) -> None:
        """Take nodes off the cluster's network, or connect them again. Raises `UsageError` if there is no network."""

    async def partition(self, record: Record, nodes: Collection[str], *, undo: bool = False) -> None:
        """Keep these nodes and all others from reaching each other, or end that. Raises `UsageError` if it cannot."""

    async def logs(self, name: str, node: str, *, tail: int | None = None) -> str:
        """Return the node's log, or only its last `tail` lines."""

    def follow(self, name: str, node: str, *, tail: int | None = 0) -> AsyncIterator[str]:
        """Yield the last `tail` lines of the node's log (None: all of it), and then new text as it is written.

        No text is left out in between. The iteration ends when the node is removed, or when the caller stops it.
        """

    async def remove(self, name: str, nodes: Collection[str] | None = None) -> Sequence[str]:
        """Remove a cluster with its data, or only some of its nodes. Return in words what could not be removed."""

    async def inspect(self, name: str) -> Mapping[str, Server]:
        """Return the state of each server of a cluster, by node name. The servers themselves are not asked."""

    def vantages(self, record: Record) -> Sequence[ProbeOrigin]:
        """Return the places from which connections can be tried: this machine, and the networks of containers."""


def no_network(name: str) -> UsageError:
    """Return the error of `Runtime.cut` and `Runtime.partition` for nodes that share the network of this machine."""
    return UsageError(f'the nodes of "{name}" have no network of their own', code="fault-impossible")
