"""The time that a pull takes does not count against the timeout of a creation."""

import asyncio

import anyio

from valkey_bootstrap.operations.lifecycle.create import create
from valkey_bootstrap.operations.lifecycle.create_checks import CreateOptions
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.deployment import Access
from valkey_bootstrap.testing import FakeRuntime, FakeServers

TIMEOUT = 600


class SlowPull(FakeRuntime):
    """Its pull puts the clock of the event loop forward by more than the timeout."""

    async def fetch(self, record, reporter):
        loop = asyncio.get_running_loop()
        clock = loop.time
        loop.time = lambda: clock() + 2 * TIMEOUT


def test_the_deadline_begins_after_the_pull():
    servers = FakeServers()

    async def create_slowly():
        options = CreateOptions(timeout=TIMEOUT)
        began = anyio.current_time()
        created = await create(ClusterSpec(), Access(servers.connector), runtime=SlowPull(servers), options=options)
        assert created.made
        assert anyio.current_time() > began + TIMEOUT, "nothing was pulled"

    anyio.run(create_slowly)
