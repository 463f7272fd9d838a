"""In-memory servers for the model test, with two versions, elections, and commands that can be killed at any point."""

import copy
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from tests.support.commands.in_memory import InMemoryCli, KillableClient, KillableRuntime, Killed
from valkey_bootstrap.runtimes.base import WHOLE_FILE
from valkey_bootstrap.testing import FAKE_SERVER, FakeServers

OLD = replace(FAKE_SERVER, version=(9, 0, 0), path="/old/valkey-server")
NEW = replace(FAKE_SERVER, path="/new/valkey-server")
SERVERS = {server.path: server for server in (OLD, NEW)}

ELECTION_SECONDS = 5.0
"""How long a primary must be down before a replica is promoted: the default node timeout."""

REWRITE_SECONDS = 2.0
"""How long a slow disk takes for the AOF rewrite after a full sync."""


@dataclass
class ModelWorld(InMemoryCli):
    """A CLI that can be killed at every side effect, including those on files and processes."""

    waited: float = 0.0
    should_kill: Callable | None = None
    """Called with the world. Returns whether to kill the command before its next side effect."""
    frozen_data: dict = field(default_factory=dict)
    """The keys that each frozen replica had when it froze. Simulated replicas would keep replicating."""
    unsynced: set = field(default_factory=set)
    """The replicas that have not synced since they started. They do not stand for election."""

    rewrites: dict = field(default_factory=dict)
    """The seconds until the AOF of each of these nodes has its keys. If one is killed before, it starts without any."""

    @classmethod
    def new(cls):
        return cls(FakeServers(OLD))

    def __post_init__(self):
        self.runtime = VersionedRuntime(self)

    def copy(self):
        """Return an independent world in the same state."""
        # Iterators cannot be copied. These only repeat a number.
        shared = {id(job.remaining): job.remaining for job in self.servers.simulation.jobs}
        self.servers.journal.clear()
        return copy.deepcopy(self, shared)

    def connector(self, credentials):
        async def connect(address):
            return ModelClient(self, address, credentials)

        return connect

    def check_kill_condition(self):
        if self.should_kill is not None and self.should_kill(self):
            self.left = 0

    def spend_effect(self):
        """Count a side effect on files or processes. Raise `Killed` if the command is killed before it."""
        self.check_kill_condition()
        self.check_alive()
        if self.left is not None:
            self.left -= 1

    def attempt(self, action, killed=None):
        """Call a function, and return its result, or None if it was killed.

        `killed` is the number of side effects before the kill, or a predicate for `should_kill`.
        """
        if callable(killed):
            self.should_kill = killed
        else:
            self.left = killed
        try:
            return action()
        except Killed:
            return None
        except BaseExceptionGroup as group:
            if group.split(Killed)[1] is not None:
                raise
            return None
        finally:
            self.left = self.should_kill = None

    def pass_time(self, seconds):
        self.servers.simulation.note_change()  # Nodes ping each other.
        for name in list(self.rewrites):
            self.rewrites[name] -= seconds
            if self.rewrites[name] <= 0:
                self.end_rewrite(name, is_killed=False)
        self.waited += seconds
        if self.waited >= ELECTION_SECONDS:
            self.waited = 0.0
            self.elect()

    def begin_rewrite(self, name):
        self.rewrites[name] = REWRITE_SECONDS
        self.servers.simulation.nodes[name].rewrites_aof = True

    def end_rewrite(self, name, *, is_killed):
        node = self.servers.simulation.nodes.get(name)
        if self.rewrites.pop(name, None) is not None and node is not None:
            node.rewrites_aof = False
            if is_killed:
                node.data = {"db0": {}}

    def note_synced_replicas(self):
        nodes = self.servers.simulation.nodes.values()
        down = {node.id for node in nodes if not node.up}
        self.unsynced &= {node.name for node in nodes if node.primary in down}

    def elect(self):
        simulation = self.servers.simulation
        simulation.views()
        dead = {node.id for node in simulation.nodes.values() if node.slots and not node.up}
        self.note_synced_replicas()
        for node in simulation.nodes.values():
            if node.name in self.unsynced or node.name in self.frozen_data:
                continue
            if node.up and node.primary in dead and node.peers[node.primary].slots:
                dead.remove(node.primary)
                simulation.take_over(node.name, forced=True)


class ModelClient(KillableClient):
    async def send(self, *commands):
        self._memory.check_kill_condition()
        return await super().send(*commands)


class VersionedRuntime(KillableRuntime):
    """Starts the recorded server, or the one of `with_server`, as the runtime of local processes does."""

    def __init__(self, world):
        super().__init__(world)
        self._world = world
        self._chosen = None
        self._surveyed = OLD
        self.downgrades = []
        """The nodes that were started with an older server than the one that wrote their files."""

    def with_server(self, path, *, pull="missing"):
        del pull
        other = copy.copy(self)
        other._chosen = path
        return other

    async def survey(self, record=None, *, names=(), ports=True):
        self._surveyed = SERVERS[self._chosen or (record.server_path if record else OLD.path)]
        return replace(await super().survey(record, names=names, ports=ports), server=self._surveyed)

    async def start(self, name, node, files, *, first=None):
        if self.servers.running(node.name):
            return
        self._world.spend_effect()
        known = node.name in self.servers.simulation.nodes
        # With an explicit server, `upgrade` is rolling back its first node, which then resyncs.
        if known and self.servers[node.name].version > self._surveyed.version and self._chosen is None:
            self.downgrades.append(node.name)
        await super().start(name, node, files, first=first or {})
        self.servers[node.name].version = self._surveyed.version
        self._server_infos[node.name] = self._surveyed
        self._world.frozen_data.pop(node.name, None)
        self._world.unsynced.add(node.name)
        self._world.note_synced_replicas()

    async def control(self, name, node, action, **kwargs):
        world = self._world
        world.spend_effect()
        await super().control(name, node, action, **kwargs)
        if action in ("stop", "kill"):
            world.end_rewrite(node, is_killed=action == "kill")
        simulated = self.servers.simulation.nodes[node]
        if action == "pause" and simulated.primary:
            world.frozen_data[node] = copy.deepcopy(simulated.data)
        elif node in world.frozen_data:
            simulated.data = world.frozen_data.pop(node)
            self.servers.simulation.note_change()
            world.elect()  # The node timeout may have passed while it was frozen.

    async def read(self, name, node, file, part=WHOLE_FILE):
        """Give the AOF of a node with keys some content."""
        simulated = self.servers.simulation.nodes.get(node)
        if part != WHOLE_FILE and simulated and simulated.keys and self.servers[node].settings["appendonly"] == "yes":
            return b"*"
        return await super().read(name, node, file, part)

    async def amend(self, plan):
        self._world.spend_effect()
        await super(KillableRuntime, self).amend(plan)

    async def store_state(self, name, state):
        self._world.spend_effect()
        await super(KillableRuntime, self).store_state(name, state)

    async def store_secrets(self, name, files):
        if files:
            self._world.spend_effect()
        await super(KillableRuntime, self).store_secrets(name, files)
