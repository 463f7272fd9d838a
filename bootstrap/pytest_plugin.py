"""A pytest plugin with fixtures that provide real Valkey clusters, such as `valkey_cluster`.

pytest loads the plugin in every run, also of projects without clusters. Therefore it imports the rest of the package
only when a test uses one of its fixtures.
"""

from __future__ import annotations

import json
import os
import pickle
import re
import secrets
import shutil
import tempfile
import warnings
from collections.abc import Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, Unpack

import pytest

if TYPE_CHECKING:
    from redis.cluster import RedisCluster

    from valkey_bootstrap import BootstrapError, ClusterSpec, Login, SpecFields
    from valkey_bootstrap.api import Source
    from valkey_bootstrap.blocking import Cluster
    from valkey_bootstrap.planning.plan import Plan
    from valkey_bootstrap.planning.spec import RuntimeKind
    from valkey_bootstrap.reconcile.deployment import Deployment

Data: TypeAlias = "Source | Sequence[Source]"

PREFIX = "pytest-"
"""The beginning of the names of all clusters that this plugin creates."""

LOG_LINES = 8
"""How many log lines of each node the report of a failed test shows."""

MISTAKES = (AttributeError, ImportError, NameError, SyntaxError, TypeError)
"""Errors that no server causes."""

_FIXTURES = {
    "valkey_cluster", "valkey_cluster_factory", "valkey_cluster_client", "valkey_clean_cluster", "valkey_run_cluster",
    "valkey_standalone", "valkey_sentinel",
}  # fmt: skip
_pool = pytest.StashKey["Pool"]()
_run = pytest.StashKey["Run"]()


class ClusterFactory(Protocol):
    """The type of the function that `valkey_cluster_factory` provides."""

    def __call__(
        self,
        spec: ClusterSpec | None = None,
        /,
        *,
        login: Login | str | None = None,
        from_: Data = (),
        **fields: Unpack[SpecFields],
    ) -> Cluster:
        """Return the cluster for this specification. Further calls return the same cluster."""


# Options.


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's flags. Each of them can be set in the ini file as well."""
    group = parser.getgroup("valkey-bootstrap", "clusters for tests (valkey-bootstrap)")
    for name, what in (
        ("runtime", "where servers run: auto, docker or process"),
        ("image", "the image of the containers"),
        ("server", "the server binary of local processes"),
    ):
        group.addoption(f"--valkey-{name}", metavar=name.upper(), help=what)
        parser.addini(f"valkey_{name}", what)
    for name, what in (
        ("shared", "one cluster for all workers of pytest-xdist: tests that use `valkey_clean_cluster` take turns"),
        ("skip", "skip tests if no server can be started, instead of failing them"),
    ):
        group.addoption(f"--valkey-{name}", action="store_true", default=None, help=what)
        parser.addini(f"valkey_{name}", what, type="bool", default=False)
    parser.addini("valkey_timeout", "seconds until a cluster must be ready", default="60")


def _option(config: pytest.Config, name: str) -> Any:
    given = config.getoption(f"valkey_{name}")
    return config.getini(f"valkey_{name}") if given is None else given


# One run of pytest, with its workers.


@dataclass(frozen=True, slots=True)
class Run:
    """One run of pytest, as one of its processes knows it: the main process, or a worker of pytest-xdist.

    Args:
        id: a random identifier, which all processes of the run share.
        owner: the process id of the main process. When it has ended, the clusters of the run are orphans.
        worker: the name of the worker; "" in the main process.
    """

    id: str
    owner: int
    worker: str = ""

    @property
    def folder(self) -> Path:
        """The folder where workers record the clusters that they create, and where their locks are."""
        return Path(tempfile.gettempdir()) / f"valkey-bootstrap-pytest-{self.id}"

    @contextmanager
    def lock(self, name: str) -> Iterator[None]:
        """Hold a lock for the block, so that only one process of the run executes it at a time."""
        from filelock import FileLock

        self.folder.mkdir(mode=0o700, exist_ok=True)
        with FileLock(self.folder / f"{name}.lock"):
            yield


def _run_of(config: pytest.Config) -> Run:
    if _run not in config.stash:
        given = getattr(config, "workerinput", {})
        worker = str(given.get("workerid", ""))
        owner = int(given.get("valkey_owner", os.getpid()))
        config.stash[_run] = Run(str(given.get("valkey_run", secrets.token_hex(8))), owner, worker)
    return config.stash[_run]


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    """Tell a new worker of pytest-xdist to which run it belongs."""
    run = _run_of(node.config)
    node.workerinput |= {"valkey_run": run.id, "valkey_owner": run.owner}


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Delete the clusters that are left: the one that workers shared, and those of workers that crashed.

    Plugins that run failed tests again may keep the fixture from deleting the clusters of this process.
    """
    run = _run_of(session.config)
    pool = session.config.stash.get(_pool, None)
    if run.worker or not (run.folder.is_dir() or (pool and pool.own)):
        return
    from valkey_bootstrap import BootstrapError, RuntimeUnavailable, blocking

    if pool:
        try:
            pool.close()
        except BootstrapError as error:
            _warn(session.config, f"a cluster of this run was not deleted: {error.message}; {error.hint}")
    for file in sorted(run.folder.glob("*.json")):
        record = json.loads(file.read_text())
        try:
            blocking.delete(record["name"], runtime=record["runtime"], state_root=record["state_root"])
        except RuntimeUnavailable:
            pass  # The cluster was probably never created. Otherwise the next run deletes it.
        except BootstrapError as error:
            _warn(session.config, f"a cluster of this run was not deleted: {error.message}; {error.hint}")
    shutil.rmtree(run.folder, ignore_errors=True)


@dataclass(slots=True)
class Pool:
    """The clusters of this process: one for each specification, and the one that it shares with other workers."""

    config: pytest.Config
    run: Run
    own: dict[tuple[str, Login], Cluster] = field(default_factory=dict)
    shared: Cluster | None = None
    of_run: Cluster | None = None
    """The cluster of `valkey-bootstrap run`, once a test has asked for it."""
    seen: Mapping[str, object] = field(default_factory=dict)
    """The values of `valkey_cluster` and of the fixtures that describe it, since that cluster was created."""
    swept: bool = False

    @property
    def clusters(self) -> tuple[Cluster, ...]:
        """All clusters of this process, with those that other processes use, too."""
        return (*self.own.values(), *filter(None, (self.shared, self.of_run)))

    def get(self, spec: ClusterSpec, login: Login, data: Data = ()) -> Cluster:
        """Return this process's cluster for a specification. The first call creates it."""
        key = (repr((spec, data)), login)
        if key not in self.own:
            self.own[key] = self._make(spec, login, data, secrets.token_hex(4))
        return self.own[key]

    def get_shared(self, spec: ClusterSpec, login: Login, data: Data = ()) -> Cluster:
        """Return the cluster that all workers share. The first worker that asks for it creates it.

        The other workers check and repair it, which must not happen during a test that stops or moves nodes.
        """
        from valkey_bootstrap import BootstrapError

        # A session has several specifications if `valkey_cluster_spec` is parametrized.
        key = repr((self.run.id, spec, data, login.password, login.acl, login.generate))
        suffix = sha256(key.encode()).hexdigest()[:8]
        with self.run.lock("turn"):
            plan = self.run.folder / f"{suffix}.plan"
            try:
                self.shared = self._make(spec, login, data, suffix)
            except BootstrapError:
                if not plan.exists():
                    raise
                # A worker crashed during a test that changed the nodes.
                self._reset(spec, suffix, pickle.loads(plan.read_bytes()))  # noqa: S301 - only this user writes there
                self.shared = self._make(spec, login, data, suffix)
            self.shared._running._shared = True  # noqa: SLF001 - it refuses faults
            plan.write_bytes(pickle.dumps(self.shared.plan))
        return self.shared

    def _reset(self, spec: ClusterSpec, suffix: str, plan: Plan) -> None:
        """Reset a cluster that another worker created by this plan."""
        from valkey_bootstrap import blocking
        from valkey_bootstrap.events import Reporter
        from valkey_bootstrap.operations.lifecycle.reset import reset

        found = blocking.attach(_name(suffix), runtime=spec.runtime, state_root=spec.state_root)
        deployment = found._deployment  # noqa: SLF001 - the handle has no plan
        reporter = Reporter(found.name, None)
        blocking.run(lambda: reset(deployment, plan, reporter, timeout=_timeout(self.config)))

    def _make(self, spec: ClusterSpec, login: Login, data: Data, suffix: str) -> Cluster:
        from valkey_bootstrap import RuntimeUnavailable, api, blocking
        from valkey_bootstrap.operations.lifecycle.create import CreateOptions, create

        spec = replace(spec, name=_name(suffix))
        options = CreateOptions(_timeout(self.config), owner=self.run.owner, login=login, sources=api.sources_of(data))
        try:
            self._sweep(spec)
            self._record(spec)
            made = blocking.run(lambda: create(spec, api.access_with(), options=options))
        except RuntimeUnavailable as error:
            if _option(self.config, "skip"):
                pytest.skip(error.message)
            raise
        return blocking.Cluster(api.Cluster(made.deployment, made))

    def _record(self, spec: ClusterSpec) -> None:
        """Record the cluster of a worker, so that the main process can delete it if the worker does not."""
        if self.run.worker:
            self.run.folder.mkdir(mode=0o700, exist_ok=True)
            record = {"name": spec.name, "runtime": spec.runtime, "state_root": spec.state_root}
            self._record_file(spec.name).write_text(json.dumps(record))

    def _record_file(self, name: str) -> Path:
        return self.run.folder / f"{name}.json"

    def _sweep(self, spec: ClusterSpec) -> None:
        """Delete the clusters of earlier runs that were killed."""
        if self.swept:
            return
        from valkey_bootstrap import BootstrapError, Conflict, blocking
        from valkey_bootstrap.runtimes.daemons import outdated

        self.swept = True
        for record in blocking.clusters(state_root=spec.state_root):
            # Local processes of another machine can only be ended there. It may share this machine's state folder.
            in_containers = record.runtime == "docker"
            left = record.orphan or (in_containers and outdated(record.owner, record.created_at))
            if record.name.startswith(PREFIX) and left:
                kind: RuntimeKind = "docker" if in_containers else "process"
                try:
                    blocking.delete(record.name, runtime=kind, state_root=spec.state_root)
                except Conflict:
                    pass  # Another run is deleting the same cluster.
                except BootstrapError as error:
                    _warn(self.config, f"a cluster of an earlier run was not deleted: {error.message}; {error.hint}")

    @contextmanager
    def turn(self, cluster: Cluster) -> Iterator[None]:
        """Let only one worker at a time use a cluster of all workers for the block. Other clusters need no lock."""
        if self.run.worker and cluster in (self.shared, self.of_run):
            with self.run.lock("turn"):
                yield
        else:
            yield

    def close(self) -> None:
        """Delete the clusters of this process, but not the shared one. The first error is raised at the end."""
        from valkey_bootstrap import BootstrapError, blocking
        from valkey_bootstrap.operations.lifecycle.delete import delete_temporary

        errors: list[BootstrapError] = []
        for key, cluster in list(self.own.items()):
            try:
                # This waits for an operation that a failed test left running, which `cluster.delete` does not.
                blocking.run(partial(delete_temporary, cluster._deployment))  # noqa: SLF001
                # If a test is run again, its fixtures may be set up again, and need a new cluster.
                del self.own[key]
                self._record_file(cluster.name).unlink(missing_ok=True)
            except BootstrapError as error:
                errors.append(error)
        if errors:
            raise errors[0]


# Fixtures.


@pytest.fixture(scope="session")
def valkey_cluster_spec() -> ClusterSpec | SpecFields | None:
    """The specification of `valkey_cluster`: override this with a `ClusterSpec` or a dict of its fields.

    In a dict, ``from_`` names the data with which each test of `valkey_clean_cluster` begins; see `Cluster.load`.

    All tests share that cluster, so the override belongs in the top ``conftest.py``.
    """
    return None


@pytest.fixture(scope="session")
def valkey_cluster_login() -> Login | str | None:
    """The login of `valkey_cluster`: override this in the top ``conftest.py`` with a password or a `Login`."""
    return None


@pytest.fixture(scope="session")
def valkey_cluster_factory(request: pytest.FixtureRequest) -> Iterator[ClusterFactory]:
    """A function that returns one cluster for each specification, which exists until the end of the session.

    The specification is a `ClusterSpec`, some of its fields, or both. The plugin chooses the cluster's name and free
    ports. Data of earlier tests stays in a cluster until `cluster.reset()` deletes it.
    """
    pool = _pool_of(request.config)

    def make(
        spec: ClusterSpec | None = None,
        /,
        *,
        login: Login | str | None = None,
        from_: Data = (),
        **fields: Unpack[SpecFields],
    ) -> Cluster:
        return pool.get(_spec(request.config, spec, fields), _login(login), from_)

    yield make
    pool.close()


@pytest.fixture(scope="session")
def valkey_cluster(
    request: pytest.FixtureRequest,
    valkey_cluster_factory: ClusterFactory,
    valkey_cluster_spec: ClusterSpec | SpecFields | None,
    valkey_cluster_login: Login | str | None,
) -> Cluster:
    """One cluster for all tests: 6 nodes with 1 replica for each primary, unless `valkey_cluster_spec` is overridden.

    Its methods block, so that every kind of test can use them. `async_client` returns a client for tests with an event
    loop. Data of earlier tests stays in the cluster. Use `valkey_clean_cluster` to start without it.
    """
    spec: ClusterSpec | None = None
    fields: dict[str, Any] = {}
    if isinstance(valkey_cluster_spec, Mapping):
        fields = {**valkey_cluster_spec}
    else:
        spec = valkey_cluster_spec
    pool = _pool_of(request.config)
    if pool.run.worker and _option(request.config, "shared"):
        data = fields.pop("from_", ())
        made = pool.get_shared(_spec(request.config, spec, fields), _login(valkey_cluster_login), data)
    else:
        made = valkey_cluster_factory(spec, login=valkey_cluster_login, **fields)
    pool.seen = {
        "valkey_cluster": made, "valkey_cluster_spec": valkey_cluster_spec, "valkey_cluster_login": valkey_cluster_login
    }  # fmt: skip
    return made


@pytest.hookimpl(trylast=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fail a test that describes another `valkey_cluster` than the one that exists, and would get that one."""
    if _pool not in item.config.stash:
        return
    seen = item.config.stash[_pool].seen
    given = getattr(item, "funcargs", {})
    if given.get("valkey_cluster") is not seen.get("valkey_cluster"):
        return  # overridden, or not used
    for name, value in seen.items():
        if given.get(name, value) != value:
            pytest.fail(
                f"`valkey_cluster` was created with another `{name}`, and all tests share it; override `{name}` in the "
                "top conftest.py, or override `valkey_cluster` for the tests that need another cluster",
                pytrace=False,
            )


@pytest.fixture
def valkey_clean_cluster(request: pytest.FixtureRequest, valkey_cluster: Cluster) -> Iterator[Cluster]:
    """`valkey_cluster` after a reset: all servers run, roles are as planned, and it has only the data of `from_`.

    If workers share the cluster, tests with this fixture run one after the other.
    """
    pool = _pool_of(request.config)
    timeout = _timeout(request.config)
    with pool.turn(valkey_cluster):
        valkey_cluster.reset(timeout=timeout)
        yield valkey_cluster
        if valkey_cluster is pool.shared:
            # A worker that asks for the cluster for the first time takes its nodes and slots as they are.
            valkey_cluster.reset(timeout=timeout)


@pytest.fixture
def valkey_cluster_client(valkey_clean_cluster: Cluster) -> Iterator[RedisCluster]:
    """A redis-py client for `valkey_clean_cluster`."""
    client = valkey_clean_cluster.client()
    yield client
    client.close()


@pytest.fixture
def valkey_standalone(request: pytest.FixtureRequest, valkey_cluster_factory: ClusterFactory) -> Cluster:
    """One plain server without keys. Tests share it, and it is reset before each of them.

    For replicas, a password or settings, call `valkey_cluster_factory` with ``mode="standalone"``.
    """
    return _after_reset(valkey_cluster_factory(mode="standalone"), request.config)


@pytest.fixture
def valkey_sentinel(request: pytest.FixtureRequest, valkey_cluster_factory: ClusterFactory) -> Cluster:
    """A primary without keys, with two replicas and three Sentinels. It is reset before each test.

    For other numbers, a password or settings, call `valkey_cluster_factory` with ``mode="sentinel"``.
    """
    return _after_reset(valkey_cluster_factory(mode="sentinel"), request.config)


def _after_reset(cluster: Cluster, config: pytest.Config) -> Cluster:
    cluster.reset(timeout=_timeout(config))
    return cluster


# The cluster of `valkey-bootstrap run`.


@pytest.fixture(scope="session")
def valkey_run_cluster(request: pytest.FixtureRequest) -> Cluster:
    """The cluster of ``valkey-bootstrap run -- pytest``, to which VALKEY_URL leads the application.

    Nothing empties it unasked. Its `reset` brings back the data that it was created from.
    """
    from valkey_bootstrap import UsageError, blocking
    from valkey_bootstrap.operations.lookup.run_cluster import run_cluster

    of_run = run_cluster()
    if of_run is None:
        hint = "start the tests with `valkey-bootstrap run -- pytest`; without it, use the fixture `valkey_cluster`"
        raise UsageError("`valkey_run_cluster` needs the cluster of `run`", code="no-such-cluster", hint=hint)
    cluster = blocking.attach(of_run.name, runtime=of_run.runtime, state_root=of_run.state_root)
    cluster._running._resets_to_record = True  # noqa: SLF001
    _pool_of(request.config).of_run = cluster
    return cluster


def pytest_configure(config: pytest.Config) -> None:
    """Under `run`, warn of tests that break another cluster: the application would not notice."""
    if "VALKEY_BOOTSTRAP_RUN" not in os.environ:
        return
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.operations.lookup.run_cluster import run_cluster

    of_run = run_cluster()
    warned: set[tuple[str, str]] = set()

    def warn_of_other_cluster(broken: Deployment) -> None:
        test, _, _phase = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")
        if of_run is None or of_run.is_same(broken) or (test, broken.name) in warned:
            return
        warned.add((test, broken.name))
        text = (
            f'this test breaks the cluster "{broken.name}", but VALKEY_URL leads to "{of_run.name}", the cluster of'
            " `run`; to break that one, use the fixture `valkey_run_cluster`"
        )
        _warn(config, text, test)

    listeners = Cluster._on_disruption  # noqa: SLF001
    listeners.append(warn_of_other_cluster)
    config.add_cleanup(partial(listeners.remove, warn_of_other_cluster))


# Helpers of the fixtures.


def _name(suffix: str) -> str:
    # The name ends with a letter, since node names get a hyphen after a digit.
    return f"{PREFIX}{suffix}x"


def _pool_of(config: pytest.Config) -> Pool:
    if _pool not in config.stash:
        config.stash[_pool] = Pool(config, _run_of(config))
    return config.stash[_pool]


def _login(given: Login | str | None) -> Login:
    from valkey_bootstrap import Login

    return given if isinstance(given, Login) else Login(given)


def _timeout(config: pytest.Config) -> float:
    return float(config.getini("valkey_timeout"))


def _spec(config: pytest.Config, spec: ClusterSpec | None, fields: Mapping[str, Any]) -> ClusterSpec:
    from valkey_bootstrap import ClusterSpec

    options = {name: _option(config, name) for name in ("runtime", "image", "server")}
    flags = {name: value for name, value in options.items() if value}
    found = replace(spec or ClusterSpec(), **{**fields, **flags})
    # A port in the specification is kept. Otherwise the cluster gets free ones.
    return replace(found, name=ClusterSpec().name, base_port=found.base_port or "auto")


# Reports.


def _warn(config: pytest.Config, text: str, test: str = "") -> None:
    """Show a warning in pytest's summary. `warnings.warn` would fail the fixture where warnings are errors."""
    warning = warnings.WarningMessage(pytest.PytestWarning(text), pytest.PytestWarning, __file__, 0)
    details = {"warning_message": warning, "when": "runtest", "nodeid": test, "location": None}
    config.hook.pytest_warning_recorded.call_historic(kwargs=details)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add what the servers logged during a failed test to its report, unless the test itself has a mistake.

    If a fixture failed with a `BootstrapError`, the report shows its message and hint instead of a traceback.
    """
    report = yield
    used = _FIXTURES & set(getattr(item, "fixturenames", ()))
    if not (report.failed and used) or call.excinfo is None:
        return report
    error = call.excinfo.value
    if report.when == "setup":
        from valkey_bootstrap import BootstrapError

        if isinstance(error, BootstrapError):
            report.longrepr = _error_text(error)
    if isinstance(error, MISTAKES):
        return report
    for cluster in _pool_of(item.config).clusters:
        lines = _last_lines(cluster, call.start)
        if lines:
            report.sections.append((f"last log lines of {cluster.name}", lines))
    return report


def _error_text(error: BootstrapError) -> str:
    nodes = "".join(f"\n\n{node}:\n{text}" for node, text in error.nodes.items())
    # Hints name the flags of the command line, but `--timeout` of pytest belongs to pytest-timeout.
    hint = re.sub(r"--(runtime|image|server)\b", r"--valkey-\1", error.hint)
    hint = hint.replace("with --timeout", "with valkey_timeout in the ini file")
    text = f"{error.message} ({error.code}){nodes}"
    if hint:
        text += f"\n\nhint: {hint}"
    return text


def _last_lines(cluster: Cluster, since: float) -> str:
    """Return the last lines that each server has logged since a point in time."""
    from valkey_bootstrap import BootstrapError

    lines = []
    # Containers log in UTC, and local processes in local time.
    runtime = cluster._deployment.runtime  # noqa: SLF001 - the handle does not tell
    zone = UTC if runtime is not None and runtime.kind == "docker" else None
    begin = datetime.fromtimestamp(since, zone).replace(tzinfo=None)
    for node in cluster.nodes:
        try:
            text = cluster.logs(node.name, tail=LOG_LINES)
        except BootstrapError as error:
            text = error.message
        lines += [f"{node.name} | {line}" for line in text.splitlines() if _is_new(line, begin)]
    return "\n".join(lines)


def _is_new(line: str, begin: datetime) -> bool:
    """Return whether a line like ``7:M 01 Jan 2026 12:00:00.000 * text`` is not older. Lines without a time are new."""
    try:
        return datetime.strptime(" ".join(line.split()[1:5]), "%d %b %Y %H:%M:%S.%f") >= begin  # noqa: DTZ007
    except ValueError:
        return True
