"""Under `valkey-bootstrap run`, fails a test that disrupts a cluster which neither it nor its application uses.

The application connects to the cluster of `run`. It can reach another one only through a client or an address from that
cluster's handle. The servers cannot tell: a killed one loses its statistics, and sees no attempt to connect.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Generator
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from valkey_bootstrap.operations.lookup.enclosing_run import HandleUse, RunCluster
    from valkey_bootstrap.reconcile.deployment import Deployment


class MissedFaults:
    """A plugin that records which clusters each test disrupts, and which it connects to."""

    def __init__(self, run_cluster: RunCluster) -> None:
        self._run_cluster = run_cluster
        self._disrupted: set[str] = set()
        self._used_on_import: set[str] = set()
        self._used_by_fixture: dict[str, set[str]] = defaultdict(set)
        self._used = self._used_on_import  # by the code that is running

    def record(self, use: HandleUse, cluster: Deployment) -> None:
        if use == "connect":
            self._used.add(cluster.name)
        elif not self._run_cluster.is_same(cluster):
            self._disrupted.add(cluster.name)

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._disrupted = set()
        self._used = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[Any]) -> Generator[None, object, object]:
        """Attribute a connection to its fixture, which later tests may get from the cache."""
        used_by_caller = self._used
        self._used = self._used_by_fixture[fixturedef.argname]
        try:
            return (yield)
        finally:
            self._used = used_by_caller

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_call(self, item: pytest.Item) -> None:
        """Decide after the test has passed, since it may connect only during the fault."""
        missed = self._disrupted - self._used - self._used_on_import
        # Unlike the item, its request also knows the fixtures from `getfixturevalue`.
        for fixture in getattr(getattr(item, "_request", None), "fixturenames", ()):
            missed -= self._used_by_fixture[fixture]
        if missed:
            pytest.fail(
                f'this test disrupts the cluster "{min(missed)}", but the application never met that fault: under `run`'
                f' it uses "{self._run_cluster.name}". Inject the fault with the `valkey_run_cluster` fixture, or'
                " connect with the `client()`, `url` or `endpoints()` of the disrupted cluster",
                pytrace=False,
            )
