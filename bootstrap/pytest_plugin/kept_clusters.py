"""The session's side of ``--valkey-reuse``: what it asks for, and what it tells the user."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from valkey_bootstrap import api, blocking
from valkey_bootstrap.errors import BootstrapError
from valkey_bootstrap.operations.reuse.acquire import release, reuse_or_create
from valkey_bootstrap.operations.reuse.prune import Pruner
from valkey_bootstrap.operations.reuse.request import ReuseRequest, make_key, project_prefix
from valkey_bootstrap.pytest_plugin.options import get_project_directory
from valkey_bootstrap.pytest_plugin.reports import format_cli_command
from valkey_bootstrap.pytest_plugin.summary import add_note, warn
from valkey_bootstrap.runtimes.file_locks import resolve_state_root

if TYPE_CHECKING:
    from collections.abc import Mapping

    import pytest

    from valkey_bootstrap.operations.lifecycle.create_checks import CreateOptions
    from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
    from valkey_bootstrap.planning.spec import ClusterSpec, StateRoot
    from valkey_bootstrap.reconcile.deployment import Deployment

_NOUNS = {"cluster": "cluster", "standalone": "standalone server", "sentinel": "Sentinel group"}


def get_kept_cluster(
    config: pytest.Config,
    spec: ClusterSpec,
    options: CreateOptions,
    *,
    inherited: Mapping[str, object],
    requester: str,
    shared: bool,
) -> CreateResult | None:
    """Reuse or create a kept cluster. Return None if the session needs a temporary one instead. See `Pool.get`."""
    if _is_in_temporary_directory(spec.state_root, config):
        return None
    project = project_prefix(config.rootpath)
    copies = 1 if shared else getattr(config, "workerinput", {}).get("workercount", 1)
    key = make_key(spec, options, options.sources.places if options.sources else (), inherited)
    request = ReuseRequest(project, key, requester, copies)
    pruner = Pruner(spec.state_root, partial(warn, config))
    # A test may have changed the current directory.
    options = replace(options, working_directory=str(get_project_directory(config).resolve()))
    result = blocking.run(lambda: reuse_or_create(spec, api.make_access(), options, request, pruner))
    if result is None:
        add_note(config, "used a temporary cluster, because the kept one is in use")
    return result


def keep_cluster(config: pytest.Config, deployment: Deployment, state_root: StateRoot, owner_pid: int) -> None:
    """Release a kept cluster, and name it in the summary unless a test has deleted it."""
    with suppress(BootstrapError):  # it also becomes idle when its owner exits
        if blocking.run(lambda: release(deployment, owner_pid)):
            command = format_cli_command(deployment.name, state_root)
            add_note(config, f"kept {_NOUNS[deployment.discovery.mode]}; look inside: {command}")


def _is_in_temporary_directory(state_root: StateRoot, config: pytest.Config) -> bool:
    """Return whether the state directory is below this session's `tmp_path`, where no later session would look."""
    # The public `getbasetemp` would create the directory.
    base = getattr(getattr(config, "_tmp_path_factory", None), "_basetemp", None)
    return base is not None and resolve_state_root(state_root).is_relative_to(base)
