"""In-memory fakes of cluster servers, for tests that should not start real ones.

    servers = FakeServers()
    runtime = FakeRuntime(servers)
    result = await create(spec, Access(servers.connector), runtime=runtime)

`FakeServers` handles the commands that this package sends, with the same replies and errors as real servers.
`FakeRuntime` starts and stops them. Contract tests check that both behave like real servers and processes. Anything
that takes seconds on real servers completes before the next command is handled, unless a test delays it.

Tests can modify servers and inject faults as follows:

- ``servers[name].hangs = True``: accept connections, but never respond
- ``servers[name].refuse(command, error)``: reply with an error to commands with this prefix
- ``servers[name].settings["requirepass"]``: require this password
- ``servers[name].functions[name] = code``: add a function library
- ``servers[name].cluster_mode = False``: disable cluster mode
- ``servers[name].version = (6, 2, 0)``: report a different version
- ``servers.hold_gossip(looks=5)``: delay gossip for this many ``CLUSTER NODES`` queries
- ``servers.simulation``: keys (`put`), `set_up`, `set_bus`, `lose`, `fail_over`
- ``runtime.taken_ports[6379] = "me"``: mark a port as used by another process, during and after `survey`
- ``runtime.taken_after_survey[6379]``: the same, but only after `survey`
- ``runtime.deaths[name] = log``: make the server log this message and die at startup
- ``runtime.leftovers.append("a volume")``: make the next removal leave this behind
"""

from __future__ import annotations

from valkey_bootstrap.operations.lifecycle.create import create
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.testing.command_handlers import FAKE_SERVER, FakeServer
from valkey_bootstrap.testing.runtime import FakeRuntime, FakeVantage
from valkey_bootstrap.testing.servers import FakeClient, FakeServers

__all__ = [
    "FAKE_SERVER", "Access", "FakeClient", "FakeRuntime", "FakeServer", "FakeServers", "FakeVantage", "create",
]  # fmt: skip
