"""A pytest plugin with fixtures that provide real Valkey clusters, such as `valkey_cluster`.

pytest loads the plugin on every run, even in projects that use no clusters. The plugin therefore imports the rest of
the package only when a test uses one of its fixtures.
"""

from __future__ import annotations

import json
import os
import pickle
import secrets
import shutil
import sys
import tempfile
import warnings
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, Unpack, cast, overload

import pytest

if TYPE_CHECKING:
    from types import ModuleType

    from redis import Redis
    from redis.cluster import RedisCluster

    from valkey_bootstrap import BootstrapError, Certificates, ClusterSpec, Login, SpecFields
    from valkey_bootstrap.api import Source
    from valkey_bootstrap.blocking import Cluster, ReplicationGroup
    from valkey_bootstrap.planning.modes import Mode, ReplicationMode
    from valkey_bootstrap.planning.plan import Plan
    from valkey_bootstrap.planning.spec import CommonSpecFields, RuntimeKind, StateRoot
    from valkey_bootstrap.pytest_config import ProjectConfig
    from valkey_bootstrap.reconcile.deployment import Deployment

    class _FactoryArguments(CommonSpecFields, total=False):
        primaries: int
        password: str | None
        login: Login | str | None
        certificates: Certificates | None
        from_: Data


Data: TypeAlias = "Source | Sequence[Source]"

PREFIX = "pytest-"
"""The name prefix of all clusters that this plugin creates."""

LOG_LINES = 8
"""The maximum number of log lines per node in the report of a failed test."""

PROGRAMMING_ERRORS = (AttributeError, ImportError, NameError, SyntaxError, TypeError)
"""Errors that indicate a bug in the code rather than a server problem."""

_FIXTURES = {
    "valkey_cluster", "valkey_cluster_factory", "valkey_cluster_client", "valkey_clean_cluster", "valkey_run_cluster",
    "valkey_standalone", "valkey_sentinel", "valkey_standalone_client", "valkey_sentinel_client",
}  # fmt: skip
_POOL_KEY = pytest.StashKey["Pool"]()
_CONFIG_LABEL_KEY = pytest.StashKey[str]()
_RUN_KEY = pytest.StashKey["Run"]()
_PROJECT_KEY = pytest.StashKey["ProjectConfig"]()
_TEST_KEY = pytest.StashKey[pytest.Item]()


class ClusterFactory(Protocol):
    """The type of the function that `valkey_cluster_factory` provides. Equal arguments return the same cluster."""

    @overload
    def __call__(
        self,
        spec: ClusterSpec | None = None,
        /,
        *,
        mode: ReplicationMode,
        **arguments: Unpack[_FactoryArguments],
    ) -> ReplicationGroup: ...
    @overload
    def __call__(
        self,
        spec: ClusterSpec | None = None,
        /,
        *,
        mode: Mode = ...,
        **arguments: Unpack[_FactoryArguments],
    ) -> Cluster: ...


# Imports.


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


# Options.


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's flags. Each of them can be set in the ini file as well."""
    group = parser.getgroup("valkey-bootstrap", "clusters for tests (valkey-bootstrap)")
    for name, description in (
        ("runtime", "where servers run: auto, docker or process"),
        ("image", "the container image"),
        ("server", "the server binary for local processes"),
        ("mode", "the mode of `valkey_cluster`: cluster, standalone or sentinel"),
        ("config", "a config file for `valkey_cluster`, instead of [tool.valkey-bootstrap] in pyproject.toml"),
    ):
        group.addoption(f"--valkey-{name}", metavar=name.upper(), help=description)
        parser.addini(f"valkey_{name}", description)
    for name, description in (
        ("shared", "one cluster for all pytest-xdist workers: tests that use `valkey_clean_cluster` take turns"),
        ("skip", "skip tests if no server can be started, instead of failing them"),
    ):
        group.addoption(f"--valkey-{name}", action="store_true", default=None, help=description)
        parser.addini(f"valkey_{name}", description, type="bool", default=False)
    parser.addini("valkey_timeout", "seconds to wait for a cluster to be ready", default="60")


def _get_option(config: pytest.Config, name: str) -> Any:
    value = config.getoption(f"valkey_{name}")
    return config.getini(f"valkey_{name}") if value is None else value


# The pytest run and its workers.


@dataclass(frozen=True, slots=True)
class Run:
    """A pytest run, as seen by one of its processes: the main process or a pytest-xdist worker.

    Args:
        id: a random identifier, shared by all processes of the run.
        owner: the process id of the main process. Once it has exited, the run's clusters are orphans.
        worker: the name of the worker, or "" in the main process.
    """

    id: str
    owner: int
    worker: str = ""

    @property
    def directory(self) -> Path:
        """The directory for the workers' lock files and their records of the clusters they create."""
        return Path(tempfile.gettempdir()) / f"valkey-bootstrap-pytest-{self.id}"

    @contextmanager
    def lock(self, name: str) -> Iterator[None]:
        """Hold a lock for the block, so that only one process of the run executes it at a time."""
        from filelock import FileLock

        self.directory.mkdir(mode=0o700, exist_ok=True)
        with FileLock(self.directory / f"{name}.lock"):
            yield


def _get_run(config: pytest.Config) -> Run:
    if _RUN_KEY not in config.stash:
        worker_input = getattr(config, "workerinput", {})
        worker = str(worker_input.get("workerid", ""))
        owner = int(worker_input.get("valkey_owner", os.getpid()))
        config.stash[_RUN_KEY] = Run(str(worker_input.get("valkey_run", secrets.token_hex(8))), owner, worker)
    return config.stash[_RUN_KEY]


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Tell a new pytest-xdist worker which run it belongs to."""
    run = _get_run(node.config)
    node.workerinput |= {"valkey_run": run.id, "valkey_owner": run.owner}


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Delete the remaining clusters: the one that workers shared, and those of crashed workers.

    This process's own clusters may remain too, since plugins that rerun failed tests can prevent the fixture teardown.
    """
    run = _get_run(session.config)
    pool = session.config.stash.get(_POOL_KEY, None)
    if run.worker or not (run.directory.is_dir() or (pool and pool.owned)):
        return
    from valkey_bootstrap import BootstrapError, RuntimeUnavailable, blocking

    if pool:
        try:
            pool.close()
        except BootstrapError as error:
            _warn(session.config, f"a cluster from this run was not deleted: {error.message}; {error.cli_hint}")
    for file in sorted(run.directory.glob("*.json")):
        record = json.loads(file.read_text())
        try:
            blocking.delete(record["name"], runtime=record["runtime"], state_root=record["state_root"])
        except RuntimeUnavailable:
            pass  # The cluster was probably never created. Otherwise the next run deletes it.
        except BootstrapError as error:
            _warn(session.config, f"a cluster from this run was not deleted: {error.message}; {error.cli_hint}")
    shutil.rmtree(run.directory, ignore_errors=True)


def _real_time() -> float:
    from valkey_bootstrap import clock

    return clock.time()


@dataclass(slots=True)
class Pool:
    """The clusters of this process: one for each specification, and the one that it shares with other workers."""

    config: pytest.Config
    run: Run
    owned: dict[tuple[str, Login, Certificates | None], Cluster] = field(default_factory=dict)
    shared: Cluster | None = None
    run_cluster: Cluster | None = None
    """The cluster created by `valkey-bootstrap run`, once a test has requested it."""
    fixture_values: Mapping[str, object] = field(default_factory=dict)
    """The values of `valkey_cluster` and the fixtures that configure it, recorded when that cluster was created."""
    deployments: dict[str, Deployment] = field(default_factory=dict)  # of the `clusters`, by name
    orphans_deleted: bool = False
    phase_start: float = field(default_factory=_real_time)
    """When the current setup, call or teardown began. pytest's own timestamps follow a frozen clock."""

    @property
    def clusters(self) -> tuple[Cluster, ...]:
        """All clusters that this process uses, including those shared with other processes."""
        return (*self.owned.values(), *filter(None, (self.shared, self.run_cluster)))

    def get(
        self,
        spec: ClusterSpec,
        login: Login,
        data: Data = (),
        certificates: Certificates | None = None,
        **inherited: Any,
    ) -> Cluster:
        """Return this process's cluster for a specification. The first call creates it.

        The `inherited` fields are a separate part of the key, so that different requests never share their data.
        """
        key = (repr((spec, data, inherited)), login, certificates)
        if key not in self.owned:
            self.owned[key] = self._create(replace(spec, **inherited), login, data, secrets.token_hex(4), certificates)
        return self.owned[key]

    def get_shared(self, spec: ClusterSpec, login: Login, data: Data = ()) -> Cluster:
        """Return the cluster that all workers share. The first worker to request it creates it.

        The other workers verify and repair it, which must not happen during a test that stops or moves nodes.
        """
        from valkey_bootstrap import BootstrapError

        # A session has several specifications if `valkey_cluster_spec` is parametrized.
        key = repr((self.run.id, spec, data, login.password, login.acl, login.generate))
        suffix = sha256(key.encode()).hexdigest()[:8]
        with self.run.lock("turn"):
            plan_file = self.run.directory / f"{suffix}.plan"
            try:
                self.shared = self._create(spec, login, data, suffix, shared=True)
            except BootstrapError:
                if not plan_file.exists():
                    raise
                # A worker crashed during a test that changed the nodes.
                self._reset(spec, suffix, pickle.loads(plan_file.read_bytes()))  # noqa: S301 - only this user writes there
                self.shared = self._create(spec, login, data, suffix, shared=True)
            plan_file.write_bytes(pickle.dumps(self.shared.plan))
        return self.shared

    def _reset(self, spec: ClusterSpec, suffix: str, plan: Plan) -> None:
        """Reset a cluster that another worker created from this plan."""
        from valkey_bootstrap import blocking
        from valkey_bootstrap.events import Reporter
        from valkey_bootstrap.operations.lifecycle.reset import reset

        deployment = _find_deployment(_cluster_name(suffix), spec.runtime, spec.state_root)
        reporter = Reporter(deployment.name, None)
        blocking.run(lambda: reset(deployment, plan, reporter, timeout=_get_timeout(self.config)))

    def _create(
        self,
        spec: ClusterSpec,
        login: Login,
        data: Data,
        suffix: str,
        certificates: Certificates | None = None,
        *,
        shared: bool = False,
    ) -> Cluster:
        from valkey_bootstrap import BootstrapError, RuntimeUnavailable, api, blocking
        from valkey_bootstrap.operations.lifecycle.create import create
        from valkey_bootstrap.operations.lifecycle.create_checks import CreateOptions
        from valkey_bootstrap.pytest_handles import SharedHandle
        from valkey_bootstrap.pytest_reports import recommend_state_home

        spec = replace(spec, name=_cluster_name(suffix))
        options = CreateOptions(
            _get_timeout(self.config),
            owner=self.run.owner,
            login=login,
            certificates=certificates,
            sources=api.make_sources(data),
        )
        try:
            self._delete_orphans(spec)
            self._record(spec)
            result = blocking.run(lambda: create(spec, api.make_access(), options=options))
        except BootstrapError as error:
            if isinstance(error, RuntimeUnavailable) and _get_option(self.config, "skip"):
                pytest.skip(error.message)
            if spec.state_root is None:
                recommend_state_home(error)
            raise
        self.deployments[spec.name] = result.deployment
        make_handle = SharedHandle if shared else api.make_handle
        return blocking.wrap_handle(make_handle(result.deployment, result))

    def _record(self, spec: ClusterSpec) -> None:
        """Record the cluster of a worker, so that the main process can delete it if the worker does not."""
        if self.run.worker:
            self.run.directory.mkdir(mode=0o700, exist_ok=True)
            record = {"name": spec.name, "runtime": spec.runtime, "state_root": spec.state_root}
            self._record_file(spec.name).write_text(json.dumps(record, default=os.fspath))

    def _record_file(self, name: str) -> Path:
        return self.run.directory / f"{name}.json"

    def _delete_orphans(self, spec: ClusterSpec) -> None:
        """Delete the clusters of earlier runs that were killed."""
        if self.orphans_deleted:
            return
        from valkey_bootstrap import BootstrapError, Conflict, blocking
        from valkey_bootstrap.runtimes.daemons import is_stale

        self.orphans_deleted = True
        for record in blocking.clusters(state_root=spec.state_root):
            # Another machine may share this state directory, but its local processes can only be stopped there.
            in_containers = record.runtime == "docker"
            is_orphan = record.orphan or (in_containers and is_stale(record.owner, record.created_at))
            if record.name.startswith(PREFIX) and is_orphan:
                kind: RuntimeKind = "docker" if in_containers else "process"
                try:
                    blocking.delete(record.name, runtime=kind, state_root=spec.state_root)
                except Conflict:
                    pass  # Another run is deleting the same cluster.
                except BootstrapError as error:
                    _warn(
                        self.config, f"a cluster from an earlier run was not deleted: {error.message}; {error.cli_hint}"
                    )

    @contextmanager
    def lock_if_shared(self, cluster: Cluster) -> Iterator[None]:
        """Give this worker exclusive use of a shared cluster during the block. Other clusters need no lock."""
        if self.run.worker and cluster in (self.shared, self.run_cluster):
            with self.run.lock("turn"):
                yield
        else:
            yield

    def close(self) -> None:
        """Delete the clusters of this process, but not the shared one. The first error is raised at the end."""
        from valkey_bootstrap import BootstrapError, blocking
        from valkey_bootstrap.operations.lifecycle.delete import delete_temporary

        errors: list[BootstrapError] = []
        for key, cluster in list(self.owned.items()):
            try:
                # Unlike `cluster.delete`, this waits for an operation that a failed test left running.
                blocking.run(partial(delete_temporary, self.deployments[cluster.name]))
                # If a test is rerun, its fixtures may be set up again and need a new cluster.
                del self.owned[key]
                self._record_file(cluster.name).unlink(missing_ok=True)
            except BootstrapError as error:
                errors.append(error)
        if errors:
            raise errors[0]


# Fixtures.


@pytest.fixture(scope="session")
def valkey_cluster_spec(request: pytest.FixtureRequest) -> ClusterSpec | SpecFields | None:
    """The specification of `valkey_cluster`. Override this fixture to return a `ClusterSpec` or a dict of its fields.

    By default, it comes from ``--valkey-config``, or from ``[tool.valkey-bootstrap]`` in ``pyproject.toml``.

    In a dict, ``from_`` sets the seed data that `valkey_clean_cluster` restores before each test; see `Cluster.load`.

    All tests share the cluster, so put the override in the top-level ``conftest.py``.
    """
    from valkey_bootstrap import UsageError
    from valkey_bootstrap.pytest_reports import recommend_state_home

    _warn_of_ignored_parameter(request)
    project = _get_project(request.config)
    try:
        return cast("SpecFields | None", project.read())
    except UsageError as error:
        recommend_state_home(error)
        if _is_spec_overridden(request.session):
            raise  # the override builds on these fields
        return cast("SpecFields", project.defer(error))


@pytest.fixture(scope="session")
def valkey_cluster_login() -> Login | str | None:
    """The credentials of `valkey_cluster`. Override it in the top-level ``conftest.py`` with a password or `Login`."""
    return None


@pytest.fixture(scope="session")
def valkey_cluster_factory(request: pytest.FixtureRequest) -> Iterator[ClusterFactory]:
    """A factory that returns one cluster per specification. The clusters live until the end of the session.

    Pass a `ClusterSpec`, some of its fields, or both. The plugin chooses the cluster's name and free ports. Data from
    earlier tests remains in a cluster until you call `cluster.reset()`.

    Without a `ClusterSpec`, the configured `runtime`, `image` and `server` are the defaults.
    """
    pool = _get_pool(request.config)

    def factory(
        spec: ClusterSpec | None = None,
        /,
        *,
        password: str | None = None,
        login: Login | str | None = None,
        certificates: Certificates | None = None,
        from_: Data = (),
        **fields: Unpack[SpecFields],
    ) -> Cluster:
        inherited = {}
        if spec is None and not _is_spec_overridden(request.session):
            inherited = _get_project(request.config).inherited_fields(fields)
        requested = _build_spec(request.config, spec, fields)
        return pool.get(requested, _to_login(login, password), from_, certificates, **inherited)

    yield cast("ClusterFactory", factory)
    pool.close()


@pytest.fixture(scope="session")
def valkey_cluster(
    request: pytest.FixtureRequest,
    valkey_cluster_factory: ClusterFactory,
    valkey_cluster_spec: ClusterSpec | SpecFields | None,
    valkey_cluster_login: Login | str | None,
) -> Cluster:
    """A cluster shared by all tests: 6 nodes with 1 replica per primary, unless `valkey_cluster_spec` is overridden.

    Its methods are blocking, so any kind of test can call them. Asynchronous tests can get a client from
    `async_client`. Data from earlier tests remains in the cluster; use `valkey_clean_cluster` to start without it.

    An indirect parameter is a mode, or a dict of fields that replaces the specification. That applies only to its own
    mode.
    """
    spec: ClusterSpec | None = None
    fields: Mapping[str, Any] = {}
    if isinstance(valkey_cluster_spec, Mapping):
        fields = valkey_cluster_spec
    else:
        spec = valkey_cluster_spec
    pool = _get_pool(request.config)
    configured_mode = spec.mode if spec else fields.get("mode", "cluster")
    requested = _requested_fields(request, configured_mode)
    cluster: Cluster
    if requested != {"mode": configured_mode}:
        cluster = valkey_cluster_factory(**{"login": valkey_cluster_login, **requested})
    elif pool.run.worker and _get_option(request.config, "shared"):
        fields = dict(fields)
        data = fields.pop("from_", ())
        login = _to_login(valkey_cluster_login, fields.pop("password", None))
        cluster = pool.get_shared(_build_spec(request.config, spec, fields), login, data)
    else:
        cluster = valkey_cluster_factory(spec, login=valkey_cluster_login, **fields)
    pool.fixture_values = {
        "valkey_cluster": cluster,
        "valkey_cluster_spec": valkey_cluster_spec,
        "valkey_cluster_login": valkey_cluster_login,
    }
    return cluster


@pytest.hookimpl(trylast=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test whose overrides for `valkey_cluster` would be ignored because the cluster already exists."""
    if _POOL_KEY not in item.config.stash:
        return
    _warn_of_ignored_marker(item, item.config.stash[_POOL_KEY])
    recorded = item.config.stash[_POOL_KEY].fixture_values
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


@pytest.fixture
def valkey_clean_cluster(request: pytest.FixtureRequest, valkey_cluster: Cluster) -> Iterator[Cluster]:
    """`valkey_cluster` after a reset: all servers are running in their planned roles, with only the `from_` data.

    If workers share the cluster, tests that use this fixture run one at a time.
    """
    _warn_of_ignored_parameter(request)
    pool = _get_pool(request.config)
    timeout = _get_timeout(request.config)
    with pool.lock_if_shared(valkey_cluster):
        valkey_cluster.reset(timeout=timeout)
        yield valkey_cluster
        if valkey_cluster is pool.shared:
            # A worker that requests the cluster for the first time adopts its current nodes and slots.
            valkey_cluster.reset(timeout=timeout)


@pytest.fixture
def valkey_cluster_client(request: pytest.FixtureRequest, valkey_clean_cluster: Cluster) -> Iterator[RedisCluster]:
    """A redis-py client for `valkey_clean_cluster`."""
    _warn_of_ignored_parameter(request)
    client = valkey_clean_cluster.client()
    yield client
    client.close()


@pytest.fixture
def valkey_standalone(request: pytest.FixtureRequest, valkey_cluster_factory: ClusterFactory) -> ReplicationGroup:
    """An empty standalone server. It is shared between tests, and reset before each one.

    For replicas, a password or custom settings, call `valkey_cluster_factory` with ``mode="standalone"``.
    """
    group = valkey_cluster_factory(mode="standalone")
    group.reset(timeout=_get_timeout(request.config))
    return group


@pytest.fixture
def valkey_sentinel(request: pytest.FixtureRequest, valkey_cluster_factory: ClusterFactory) -> ReplicationGroup:
    """An empty primary with two replicas and three Sentinels. It is reset before each test.

    For other node counts, a password or custom settings, call `valkey_cluster_factory` with ``mode="sentinel"``.
    """
    group = valkey_cluster_factory(mode="sentinel")
    group.reset(timeout=_get_timeout(request.config))
    return group


@pytest.fixture
def valkey_standalone_client(valkey_standalone: ReplicationGroup) -> Iterator[Redis]:
    """A redis-py client for `valkey_standalone`."""
    with valkey_standalone.client() as client:
        yield client


@pytest.fixture
def valkey_sentinel_client(valkey_sentinel: ReplicationGroup) -> Iterator[Redis]:
    """A redis-py client for `valkey_sentinel`."""
    with valkey_sentinel.client() as client:
        yield client


# The cluster of `valkey-bootstrap run`.


@pytest.fixture(scope="session")
def valkey_run_cluster(request: pytest.FixtureRequest) -> Cluster:
    """The cluster created by ``valkey-bootstrap run -- pytest``, which the application reaches through VALKEY_URL.

    It is never reset automatically. Call its `reset` method to restore the seed data.
    """
    from valkey_bootstrap import UsageError, blocking
    from valkey_bootstrap.operations.lookup.enclosing_run import current_run_cluster
    from valkey_bootstrap.pytest_handles import RunHandle

    run_ref = current_run_cluster()
    if run_ref is None:
        hint = "start the tests with `valkey-bootstrap run -- pytest`; otherwise use the `valkey_cluster` fixture"
        raise UsageError("`valkey_run_cluster` needs a cluster started by `run`", code="no-such-cluster", hint=hint)
    pool = _get_pool(request.config)
    pool.deployments[run_ref.name] = _find_deployment(run_ref.name, run_ref.runtime, run_ref.state_root)
    pool.run_cluster = blocking.wrap_handle(RunHandle(pool.deployments[run_ref.name]))
    return pool.run_cluster


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker, and the warning for tests under `valkey-bootstrap run`."""
    config.addinivalue_line("markers", "valkey_cluster(**fields): configure `valkey_cluster` for this test")
    _warn_of_other_clusters(config)


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Pass the fields of the marker `valkey_cluster` to the fixture, as an indirect parameter."""
    fields = _marker_fields(metafunc.definition)
    if fields and "valkey_cluster" in metafunc.fixturenames:
        metafunc.parametrize("valkey_cluster", [fields], indirect=True)


def _marker_fields(item: pytest.Item) -> dict[str, Any]:
    """Merge the fields of a test's `valkey_cluster` markers. The closest marker wins."""
    fields: dict[str, Any] = {}
    for marker in item.iter_markers("valkey_cluster"):
        fields = {**marker.kwargs, **fields}
        for argument in marker.args:
            fields = _parameter_fields(argument) | fields
    return fields


def _warn_of_ignored_marker(item: pytest.Item, pool: Pool) -> None:
    fields = _marker_fields(item)
    parameter = item.callspec.params.get("valkey_cluster") if hasattr(item, "callspec") else None
    uses_fixture = getattr(item, "funcargs", {}).get("valkey_cluster") is pool.fixture_values.get("valkey_cluster")
    if fields and not (uses_fixture and parameter == fields):
        advice = "put it on a function, class or module that uses the plugin's `valkey_cluster` fixture"
        _warn(item.config, f"the `valkey_cluster` marker has no effect here; {advice}", item.nodeid)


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
        _warn(config, message, test)

    disruption_callbacks.append(warn_if_other_cluster)
    config.add_cleanup(partial(disruption_callbacks.remove, warn_if_other_cluster))


# Fixture helpers.


def _cluster_name(suffix: str) -> str:
    # End with a letter, because node names get a hyphen after a trailing digit.
    return f"{PREFIX}{suffix}x"


def _find_deployment(name: str, runtime: RuntimeKind, state_root: StateRoot) -> Deployment:
    from valkey_bootstrap import api, blocking
    from valkey_bootstrap.operations.lookup.cluster_query import ClusterQuery
    from valkey_bootstrap.operations.lookup.find import find_cluster_or_seeds, open_cluster_or_seeds

    located = blocking.run(lambda: find_cluster_or_seeds(ClusterQuery((name,)), runtime, state_root=state_root))
    return blocking.run(lambda: open_cluster_or_seeds(located, api.make_access()))


def _get_pool(config: pytest.Config) -> Pool:
    if _POOL_KEY not in config.stash:
        config.stash[_POOL_KEY] = Pool(config, _get_run(config))
    return config.stash[_POOL_KEY]


def _to_login(login: Login | str | None, password: str | None) -> Login:
    from valkey_bootstrap.api import make_login

    return make_login(login, password)


def _get_timeout(config: pytest.Config) -> float:
    return float(config.getini("valkey_timeout"))


def _get_project(config: pytest.Config) -> ProjectConfig:
    from valkey_bootstrap.pytest_config import ProjectConfig

    def record_label(label: str) -> None:
        config.stash[_CONFIG_LABEL_KEY] = label
        getattr(config, "workeroutput", {})["valkey_config"] = label

    if _PROJECT_KEY not in config.stash:
        config.stash[_PROJECT_KEY] = ProjectConfig(config, _spec_options(config), partial(_warn, config), record_label)
    return config.stash[_PROJECT_KEY]


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Record the current test, which a session-scoped fixture cannot get from its request."""
    item.config.stash[_TEST_KEY] = item
    return (yield)


def _is_spec_overridden(session: pytest.Session) -> bool:
    """Return whether the current test sees another `valkey_cluster_spec`.

    pytest has no public API for this. Evaluating the fixture would fail if it is parametrized, or the file is invalid.
    """
    test = session.config.stash.get(_TEST_KEY, session)
    location: Any = test if pytest.version_tuple >= (8, 1) else test.nodeid
    with suppress(AttributeError, TypeError):
        definitions = session._fixturemanager.getfixturedefs("valkey_cluster_spec", location)  # noqa: SLF001
        return any(definition.func.__module__ != __name__ for definition in definitions or ())
    return False


def _spec_options(config: pytest.Config) -> dict[str, str]:
    """Return the fields that the plugin's options override."""
    from valkey_bootstrap.pytest_config import SERVER_FIELDS

    options = {name: _get_option(config, name) for name in SERVER_FIELDS}
    return {name: value for name, value in options.items() if value}


def _build_spec(config: pytest.Config, spec: ClusterSpec | None, fields: Mapping[str, Any]) -> ClusterSpec:
    from valkey_bootstrap import ClusterSpec
    from valkey_bootstrap.planning.spec_parsing import override_spec

    merged = override_spec(spec or ClusterSpec(), {**fields, **_spec_options(config)})
    # A port in the specification is kept. Otherwise the cluster gets free ones.
    return replace(merged, name=ClusterSpec().name, base_port=merged.base_port or "auto")


# Reports.


@pytest.hookimpl(optionalhook=True)
def pytest_testnodedown(node: Any) -> None:
    """Record which configuration file a pytest-xdist worker has used."""
    label = getattr(node, "workeroutput", {}).get("valkey_config")
    if label:
        node.config.stash[_CONFIG_LABEL_KEY] = label


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    """Name the configuration file, if a test has used one."""
    if _CONFIG_LABEL_KEY in config.stash:
        terminalreporter.write_line(f"valkey_cluster: using {config.stash[_CONFIG_LABEL_KEY]}")


def _requested_fields(request: pytest.FixtureRequest, configured_mode: str) -> dict[str, Any]:
    """Return the mode of `valkey_cluster`, and the fields of its indirect parameter."""
    fields = _parameter_fields(getattr(request, "param", None))
    if not fields:
        _warn_of_ignored_parameter(request)
    return {"mode": _get_option(request.config, "mode") or configured_mode, **fields}


def _parameter_fields(parameter: object) -> dict[str, Any]:
    """Return the fields for a mode or a dict. Any other value has none."""
    if isinstance(parameter, Mapping):
        return dict(parameter)
    return {"mode": parameter} if parameter in ("cluster", "standalone", "sentinel") else {}


def _warn_of_ignored_parameter(request: pytest.FixtureRequest) -> None:
    if hasattr(request, "param"):
        advice = "parametrize `valkey_cluster` with modes, or call `valkey_cluster_factory`"
        _warn(request.config, f"`{request.fixturename}` ignores this indirect parameter; {advice}")


def _warn(config: pytest.Config, message: str, test: str = "") -> None:
    """Show a warning in pytest's summary. `warnings.warn` would fail the fixture if warnings are treated as errors."""
    warning = warnings.WarningMessage(pytest.PytestWarning(message), pytest.PytestWarning, __file__, 0)
    details = {"warning_message": warning, "when": "runtest", "nodeid": test, "location": None}
    config.hook.pytest_warning_recorded.call_historic(kwargs=details)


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
            if _uses_fixtures(item) and not isinstance(call.excinfo.value, PROGRAMMING_ERRORS):
                _attach_warnings(report, _get_pool(item.config))
        # The test's mocks are still active, and may raise anything. An exception here would end the session.
        except (Exception, pytest.fail.Exception, pytest.skip.Exception) as error:  # noqa: BLE001
            report.sections.append(("valkey-bootstrap", f"the server logs could not be read: {error!r}"))
    if _POOL_KEY in item.config.stash:
        item.config.stash[_POOL_KEY].phase_start = _real_time()
    return report


def _uses_fixtures(item: pytest.Item) -> bool:
    return not _FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))


def _shorten_error(report: pytest.TestReport, item: pytest.Item, error: BaseException) -> None:
    from valkey_bootstrap import BootstrapError
    from valkey_bootstrap.pytest_reports import format_error, hide_internal_frames

    if item.config.getoption("fulltrace", False):
        return
    if report.when == "setup" and _uses_fixtures(item) and isinstance(error, BootstrapError):
        report.longrepr = format_error(error)
    elif hide_internal_frames(error) and error.__traceback__ is not None:
        excinfo = pytest.ExceptionInfo.from_exc_info((type(error), error, error.__traceback__))
        report.longrepr = item.repr_failure(excinfo)


def _attach_warnings(report: pytest.TestReport, pool: Pool) -> None:
    from valkey_bootstrap.pytest_reports import read_warnings

    for cluster in pool.clusters:
        runtime = pool.deployments[cluster.name].runtime
        in_containers = runtime is not None and runtime.kind == "docker"
        lines = read_warnings(cluster, since=pool.phase_start, in_containers=in_containers, limit=LOG_LINES)
        if lines:
            report.sections.append((f"server warnings of {cluster.name}", lines))
