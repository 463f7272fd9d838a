"""Creates, shares and deletes the clusters of a pytest session."""

from __future__ import annotations

import json
import os
import pickle
import secrets
import shutil
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import pytest

from valkey_bootstrap.pytest_plugin.options import get_option, get_timeout
from valkey_bootstrap.pytest_plugin.summary import warn

if TYPE_CHECKING:
    from valkey_bootstrap import BootstrapError, Certificates, ClusterSpec, Login, Record
    from valkey_bootstrap.api import Source
    from valkey_bootstrap.blocking import Cluster
    from valkey_bootstrap.planning.plan import Plan
    from valkey_bootstrap.planning.spec import RuntimeKind, StateRoot
    from valkey_bootstrap.reconcile.deployment import Deployment

Data: TypeAlias = "Source | Sequence[Source]"

PREFIX = "pytest-"
"""The name prefix of all clusters that this plugin creates."""

_RUNTIMES: set[RuntimeKind] = {"docker", "process"}

POOL_KEY = pytest.StashKey["Pool"]()
_RUN_KEY = pytest.StashKey["Run"]()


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


def get_run(config: pytest.Config) -> Run:
    if _RUN_KEY not in config.stash:
        worker_input = getattr(config, "workerinput", {})
        worker = str(worker_input.get("workerid", ""))
        owner = int(worker_input.get("valkey_owner", os.getpid()))
        config.stash[_RUN_KEY] = Run(str(worker_input.get("valkey_run", secrets.token_hex(8))), owner, worker)
    return config.stash[_RUN_KEY]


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
    swept_runtimes: set[RuntimeKind] = field(default_factory=set)
    """The runtimes that were searched for orphans."""
    real_time: Callable[[], float] = field(init=False)
    """`clock.time`, for the hooks, which must not import it."""
    phase_start: float = field(init=False)
    """When the current setup, call or teardown began. pytest's own timestamps follow a frozen clock."""

    def __post_init__(self) -> None:
        from valkey_bootstrap import clock

        self.real_time = clock.time
        self.phase_start = clock.time()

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

        deployment = find_deployment(_cluster_name(suffix), _resolve_runtime(spec), spec.state_root)
        reporter = Reporter(deployment.name, None)
        blocking.run(lambda: reset(deployment, plan, reporter, timeout=get_timeout(self.config)))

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
        from valkey_bootstrap.pytest_plugin.handles import SharedHandle
        from valkey_bootstrap.pytest_plugin.reports import recommend_state_home

        spec = replace(spec, name=_cluster_name(suffix), runtime=_resolve_runtime(spec))
        options = CreateOptions(
            get_timeout(self.config),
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
            if isinstance(error, RuntimeUnavailable) and get_option(self.config, "skip"):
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

    def _list_unswept_clusters(self, spec: ClusterSpec) -> Sequence[Record]:
        """List the clusters in the runtimes that a specification may use. Each runtime is queried only once."""
        from valkey_bootstrap import RuntimeUnavailable, blocking

        runtimes = {kind for kind in _RUNTIMES if spec.runtime in (kind, "auto")} - self.swept_runtimes
        if not runtimes:
            return ()
        self.swept_runtimes |= runtimes
        runtime = "auto" if runtimes == _RUNTIMES else runtimes.pop()
        try:
            return blocking.clusters(runtime=runtime, state_root=spec.state_root)
        except RuntimeUnavailable:
            return ()  # `create` reports this if it needs that runtime

    def _delete_orphans(self, spec: ClusterSpec) -> None:
        """Delete the clusters of earlier runs that were killed."""
        from valkey_bootstrap import BootstrapError, Conflict, blocking
        from valkey_bootstrap.runtimes.owners import is_stale

        for record in self._list_unswept_clusters(spec):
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
                    warn(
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


def get_pool(config: pytest.Config) -> Pool:
    if POOL_KEY not in config.stash:
        config.stash[POOL_KEY] = Pool(config, get_run(config))
    return config.stash[POOL_KEY]


def delete_remaining_clusters(config: pytest.Config) -> None:
    """Delete the cluster that workers shared, and those of crashed workers.

    This process's own clusters may remain too, since plugins that rerun failed tests can prevent the fixture teardown.
    """
    run = config.stash.get(_RUN_KEY, None)
    pool = config.stash.get(POOL_KEY, None)
    if run is None or run.worker:
        return
    if not (run.directory.is_dir() or (pool and pool.owned)):
        return
    from valkey_bootstrap import BootstrapError, RuntimeUnavailable, blocking

    if pool:
        try:
            pool.close()
        except BootstrapError as error:
            warn(config, f"a cluster from this run was not deleted: {error.message}; {error.cli_hint}")
    for file in sorted(run.directory.glob("*.json")):
        record = json.loads(file.read_text())
        try:
            blocking.delete(record["name"], runtime=record["runtime"], state_root=record["state_root"])
        except RuntimeUnavailable:
            pass  # The cluster was probably never created. Otherwise the next run deletes it.
        except BootstrapError as error:
            warn(config, f"a cluster from this run was not deleted: {error.message}; {error.cli_hint}")
    shutil.rmtree(run.directory, ignore_errors=True)


def _resolve_runtime(spec: ClusterSpec) -> RuntimeKind:
    """Return ``process`` instead of ``auto`` if a specification needs local processes.

    With ``auto``, `create` would first ask the engine for a cluster of that name. The plugin's names are always new.
    """
    from valkey_bootstrap.planning.spec import process_only_field

    if spec.runtime == "auto" and process_only_field(spec) and not spec.problems():
        return "process"
    return spec.runtime


def _cluster_name(suffix: str) -> str:
    # End with a letter, because node names get a hyphen after a trailing digit.
    return f"{PREFIX}{suffix}x"


def find_deployment(name: str, runtime: RuntimeKind, state_root: StateRoot) -> Deployment:
    from valkey_bootstrap import blocking

    return blocking.attach(name, runtime=runtime, state_root=state_root)._deployment  # noqa: SLF001 - this package's handle
