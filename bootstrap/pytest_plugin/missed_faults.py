"""Under `valkey-bootstrap run`, fails a test that disrupts a cluster which neither it nor its application uses.

The application connects to the cluster of `run`. It can reach another one only through a client or an address from that
cluster's handle. The servers cannot tell: a killed one loses its statistics, and sees no attempt to connect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Generator
from functools import partial
from typing import TYPE_CHECKING, Any

import pytest

from valkey_bootstrap.operations.lookup.enclosing_run import HandleUse, RunCluster, handle_callbacks
from valkey_bootstrap.pytest_plugin import fixtures

if TYPE_CHECKING:
    from valkey_bootstrap.planning.addressing import Address
    from valkey_bootstrap.reconcile.deployment import Deployment


class MissedFaults:
    """A plugin that records which clusters each test disrupts, and the names of the nodes that it may connect to."""

    def __init__(self, run_cluster: RunCluster) -> None:
        self._run_cluster = run_cluster
        self._patch = pytest.MonkeyPatch()
        self._watched: set[str] = set()  # lacks those that conftest.py opens on import, whose use is unknown
        self._disrupted: dict[str, Deployment] = {}
        self._used_on_import: set[str] = set()
        self._used_by_fixture: dict[str, set[str]] = defaultdict(set)
        self._used = self._used_on_import  # by the code that is running

    def pytest_configure(self, config: pytest.Config) -> None:
        handle_callbacks.append(self._record)
        config.add_cleanup(partial(handle_callbacks.remove, self._record))
        config.add_cleanup(self._patch.undo)

    def _record(self, use: HandleUse, cluster: Deployment) -> None:
        if use == "open":
            self._watch(cluster)
        elif use == "connect":
            self._used.update(cluster.names)
        elif cluster.name in self._watched:
            self._disrupted[cluster.name] = cluster

    def _watch(self, cluster: Deployment) -> None:
        from valkey_bootstrap.planning.plan import Node

        def read_address(node: Node) -> Address:
            self._used.add(node.name)
            return node.addresses.host

        # Servers that the test has attached by their address may be those of `run`.
        if cluster.runtime is None or self._run_cluster.is_same(cluster):
            return
        if not self._watched:
            # A handle cannot tell whether a test takes one of its `nodes` for the address, or as a fault's target.
            self._patch.setattr(Node, "address", property(read_address))
        self._watched.add(cluster.name)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._disrupted = {}
        self._used = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        """Attribute a connection to its fixture, which later tests may get from the cache."""
        used_by_caller = self._used
        self._used = self._used_by_fixture[fixturedef.argname]
        try:
            value = yield
        finally:
            self._used = used_by_caller
        if fixturedef.func.__module__ == fixtures.__name__ and fixturedef.argname.endswith("_client"):
            # A test may request a client, and then use only its application.
            nodes = self._used_by_fixture.pop(fixturedef.argname)
            _call_on_first_use(value, lambda: self._used.update(nodes))
        return value

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Decide after the test has passed, since it may connect only during the fault."""
        used = self._used | self._used_on_import
        # Unlike the item, its request also knows the fixtures from `getfixturevalue`.
        for fixture in getattr(getattr(item, "_request", None), "fixturenames", ()):
            used |= self._used_by_fixture[fixture]
        for name, cluster in self._disrupted.items():
            if used.isdisjoint(cluster.names):
                pytest.fail(
                    f'this test disrupts the cluster "{name}", but the application never met that fault: under `run`,'
                    f' it uses "{self._run_cluster.name}". Inject the fault with the `valkey_run_cluster` fixture, or'
                    " connect with the `client()`, `url` or `endpoints()` of the disrupted cluster",
                    pytrace=False,
                )


def _call_on_first_use(client: object, callback: Callable[[], None]) -> None:
    """Give the client a subclass until any of its attributes is read."""
    original = type(client)

    def get_attribute(_client: object, name: str) -> object:
        object.__setattr__(client, "__class__", original)
        callback()
        return getattr(client, name)

    client.__class__ = type(original.__name__, (original,), {"__getattribute__": get_attribute})
