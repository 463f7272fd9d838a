"""Cluster servers in memory, for tests that start none.

    servers = FakeServers()
    runtime = FakeRuntime(servers)
    made = await create(spec, Access(servers.connector), runtime=runtime)

`FakeServers` answers the commands that this package sends, with the replies and errors of real servers. `FakeRuntime`
starts and stops them. The contract tests check that both behave like real servers and processes. What takes seconds on
real servers has happened here when the next command is answered, unless a test holds it back.

Tests change servers and cause faults in these ways:

===========================================  ===============================================================
``servers[name].hangs = True``               it accepts connections and does not answer
``servers[name].refuse(command, error)``     it answers commands that begin like this with an error
``servers[name].settings["requirepass"]``    the password that it requires
``servers[name].functions[name] = code``     a function library on it
``servers[name].cluster_mode = False``       it is not in cluster mode
``servers[name].version = (6, 2, 0)``        another version
``servers.hold_gossip(looks=5)``             no gossip until the servers were asked this often for their state
``servers.simulation``                       keys (`put`), `set_up`, `set_bus`, `lose`, `fail_over`
``runtime.taken_ports[6379] = "me"``         another program has this port, in the survey and afterwards
``runtime.taken_after_survey[6379]``         the same, but only after the survey
``runtime.deaths[name] = log``               the server logs this text and dies at its start
``runtime.leftovers.append("a folder")``     what the next removal cannot remove
===========================================  ===============================================================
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
