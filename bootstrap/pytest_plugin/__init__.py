"""A pytest plugin with fixtures that provide real Valkey clusters, such as `valkey_cluster`.

pytest loads the plugin on every run, even in projects that use no clusters. The plugin therefore imports the rest of
the package only when a test uses one of its fixtures.

This module has the hooks around the session and its tests. pytest finds the fixtures and other hooks here too.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Generator, Sequence
from contextlib import suppress
from functools import partial
from importlib.machinery import ModuleSpec, PathFinder
from typing import TYPE_CHECKING, Any

import pytest

from valkey_bootstrap.pytest_plugin.fixtures import (
    TEST_KEY,
    ClusterFactory,
    uses_fixtures,
    valkey_clean_cluster,
    valkey_cluster,
    valkey_cluster_client,
    valkey_cluster_factory,
    valkey_cluster_login,
    valkey_cluster_spec,
    valkey_run_cluster,
    valkey_sentinel,
    valkey_sentinel_client,
    valkey_standalone,
    valkey_standalone_client,
)
from valkey_bootstrap.pytest_plugin.markers import marker_fields, warn_of_ignored_marker
from valkey_bootstrap.pytest_plugin.options import pytest_addoption
from valkey_bootstrap.pytest_plugin.pool import POOL_KEY, PREFIX, Data, Pool, Run, get_pool, get_run, real_time
from valkey_bootstrap.pytest_plugin.summary import pytest_terminal_summary, pytest_testnodedown, warn

if TYPE_CHECKING:
    from types import ModuleType

    from valkey_bootstrap.reconcile.deployment import Deployment

__all__ = [
    "LOG_LINES", "PREFIX", "PROGRAMMING_ERRORS", "ClusterFactory", "Data", "Pool", "Run", "pytest_addoption",
    "pytest_configure", "pytest_configure_node", "pytest_generate_tests", "pytest_load_initial_conftests",
    "pytest_runtest_makereport", "pytest_runtest_protocol", "pytest_runtest_setup", "pytest_sessionfinish",
    "pytest_terminal_summary", "pytest_testnodedown", "valkey_clean_cluster", "valkey_cluster", "valkey_cluster_client",
    "valkey_cluster_factory", "valkey_cluster_login", "valkey_cluster_spec", "valkey_run_cluster", "valkey_sentinel",
    "valkey_sentinel_client", "valkey_standalone", "valkey_standalone_client",
]  # fmt: skip

LOG_LINES = 8
"""The maximum number of log lines per node in the report of a failed test."""

PROGRAMMING_ERRORS = (AttributeError, ImportError, NameError, SyntaxError, TypeError)
"""Errors that indicate a bug in the code rather than a server problem."""


class _PackageFinder:
    """Finds this package's modules as Python does by default."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        return PathFinder.find_spec(fullname, path, target) if fullname.startswith("valkey_bootstrap.") else None


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Bypass pytest's import hook, which would recompile this whole package to rewrite its assertions.

    ``PYTEST_DONT_REWRITE`` is no alternative: pytest still compiles such modules, and ignores their installed bytecode.
    """
    finder = _PackageFinder()
    sys.meta_path.insert(0, finder)

    def remove_finder() -> None:
        with suppress(ValueError):  # a test may have replaced the list
            sys.meta_path.remove(finder)

    early_config.add_cleanup(remove_finder)


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and the warning for tests under `valkey-bootstrap run`."""
    config.addinivalue_line("markers", "valkey_cluster(**fields): configure `valkey_cluster` for this test")
    _warn_of_other_clusters(config)


def _warn_of_other_clusters(config: pytest.Config) -> None:
    """Under `valkey-bootstrap run`, warn if a test disrupts a different cluster: the application would not notice."""
    if "VALKEY_BOOTSTRAP_RUN" not in os.environ:
        return
    from valkey_bootstrap.operations.lookup.enclosing_run import current_run_cluster, disruption_callbacks

    run_ref = current_run_cluster()
    warned: set[tuple[str, str]] = set()

    def warn_if_other_cluster(target: Deployment) -> None:
        test, _, _phase = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")
        if run_ref is None or run_ref.is_same(target) or (test, target.name) in warned:
            return
        warned.add((test, target.name))
        message = (
            f'this test disrupts the cluster "{target.name}", but VALKEY_URL points to "{run_ref.name}", started by'
            " `run`; to target that one, use the `valkey_run_cluster` fixture"
        )
        warn(config, message, test)

    disruption_callbacks.append(warn_if_other_cluster)
    config.add_cleanup(partial(disruption_callbacks.remove, warn_if_other_cluster))


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Tell a new pytest-xdist worker which run it belongs to."""
    run = get_run(node.config)
    node.workerinput |= {"valkey_run": run.id, "valkey_owner": run.owner}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Pass the fields of the marker `valkey_cluster` to the fixture, as an indirect parameter."""
    fields = marker_fields(metafunc.definition)
    if fields and "valkey_cluster" in metafunc.fixturenames:
        metafunc.parametrize("valkey_cluster", [fields], indirect=True)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Record the current test, which a session-scoped fixture cannot get from its request."""
    item.config.stash[TEST_KEY] = item
    return (yield)


@pytest.hookimpl(trylast=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test whose overrides for `valkey_cluster` would be ignored because the cluster already exists."""
    if POOL_KEY not in item.config.stash:
        return
    warn_of_ignored_marker(item, item.config.stash[POOL_KEY])
    recorded = item.config.stash[POOL_KEY].fixture_values
    funcargs = getattr(item, "funcargs", {})
    if funcargs.get("valkey_cluster") is not recorded.get("valkey_cluster"):
        return  # overridden, or not used
    for name, value in recorded.items():
        if funcargs.get(name, value) != value:
            pytest.fail(
                f"`valkey_cluster` was created with a different `{name}`, and all tests share it; override `{name}` in "
                "the root conftest.py, or override `valkey_cluster` for tests that need a different cluster",
                pytrace=False,
            )


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Shorten the traceback of a `BootstrapError`, and attach the servers' warnings to the report of a failed test."""
    report = yield
    is_package_used = "valkey_bootstrap.errors" in sys.modules
    if report.failed and call.excinfo is not None and is_package_used:
        try:
            _shorten_error(report, item, call.excinfo.value)
            if uses_fixtures(item) and not isinstance(call.excinfo.value, PROGRAMMING_ERRORS):
                _attach_warnings(report, get_pool(item.config))
        # The test's mocks are still active, and may raise anything. An exception here would end the session.
        except (Exception, pytest.fail.Exception, pytest.skip.Exception) as error:  # noqa: BLE001
            report.sections.append(("valkey-bootstrap", f"the server logs could not be read: {error!r}"))
    if POOL_KEY in item.config.stash:
        item.config.stash[POOL_KEY].phase_start = real_time()
    return report


def _shorten_error(report: pytest.TestReport, item: pytest.Item, error: BaseException) -> None:
    from valkey_bootstrap import BootstrapError
    from valkey_bootstrap.pytest_plugin.reports import format_error, hide_internal_frames

    if item.config.getoption("fulltrace", False):
        return
    if report.when == "setup" and uses_fixtures(item) and isinstance(error, BootstrapError):
        report.longrepr = format_error(error)
    elif hide_internal_frames(error) and error.__traceback__ is not None:
        excinfo = pytest.ExceptionInfo.from_exc_info((type(error), error, error.__traceback__))
        report.longrepr = item.repr_failure(excinfo)


def _attach_warnings(report: pytest.TestReport, pool: Pool) -> None:
    from valkey_bootstrap.pytest_plugin.reports import read_warnings

    for cluster in pool.clusters:
        runtime = pool.deployments[cluster.name].runtime
        in_containers = runtime is not None and runtime.kind == "docker"
        lines = read_warnings(cluster, since=pool.phase_start, in_containers=in_containers, limit=LOG_LINES)
        if lines:
            report.sections.append((f"server warnings of {cluster.name}", lines))


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Delete the remaining clusters: the one that workers shared, and those of crashed workers.

    This process's own clusters may remain too, since plugins that rerun failed tests can prevent the fixture teardown.
    """
    run = get_run(session.config)
    pool = session.config.stash.get(POOL_KEY, None)
    if run.worker or not (run.directory.is_dir() or (pool and pool.owned)):
        return
    from valkey_bootstrap import BootstrapError, RuntimeUnavailable, blocking

    if pool:
        try:
            pool.close()
        except BootstrapError as error:
            warn(session.config, f"a cluster from this run was not deleted: {error.message}; {error.cli_hint}")
    for file in sorted(run.directory.glob("*.json")):
        record = json.loads(file.read_text())
        try:
            blocking.delete(record["name"], runtime=record["runtime"], state_root=record["state_root"])
        except RuntimeUnavailable:
            pass  # The cluster was probably never created. Otherwise the next run deletes it.
        except BootstrapError as error:
            warn(session.config, f"a cluster from this run was not deleted: {error.message}; {error.cli_hint}")
    shutil.rmtree(run.directory, ignore_errors=True)
