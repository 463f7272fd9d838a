"""Loads the Docker SDK only if the engine is needed. Importing it takes longer than the rest of `status`.

Every command queries the engine for clusters, even if it ends up working on local processes. Usually there is no
engine, or it has no cluster with that name, which a few raw HTTP requests to its socket can establish.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import ExitStack
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from valkey_bootstrap import platforms
from valkey_bootstrap.concurrency import in_daemon_thread
from valkey_bootstrap.runtimes.engine.connection import (
    engine_permission_error,
    engine_timeout_error,
    first_reply_timeout,
    no_engine_error,
    socket_path,
)
from valkey_bootstrap.runtimes.engine.labels import CLUSTER

if TYPE_CHECKING:
    from valkey_bootstrap.planning.spec import ClusterSpec
    from valkey_bootstrap.runtimes.base import Record
    from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime


class DeferredEngine:
    """A lazy proxy for `EngineRuntime`, which is created once anything but an empty cluster list is needed."""

    kind = "docker"

    def __init__(self, spec: ClusterSpec, owner: int | None, *, probe: bool = True, optional: bool = False) -> None:
        self._spec = spec
        self._owner = owner
        self._probe = probe
        self._optional = optional

    @cached_property
    def _loaded(self) -> EngineRuntime:
        from valkey_bootstrap.runtimes.engine.runtime import EngineRuntime

        spec = self._spec
        return EngineRuntime(
            spec.state_root,
            image=spec.image,
            pull=spec.pull,
            owner=self._owner,
            probe=self._probe,
            optional=self._optional,
        )

    async def inventory(self, name: str | None = None) -> Sequence[Record]:
        is_absent = partial(_is_cluster_absent, name, first_reply_timeout(optional=self._optional))
        if "_loaded" not in vars(self) and await in_daemon_thread(is_absent):
            return ()
        return await self._loaded.inventory(name)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loaded, name)


def _is_cluster_absent(name: str | None, timeout: int) -> bool:
    """Return whether the engine confirms that no resource has the cluster's label.

    Any unclear result returns False, so that the query is repeated with the SDK.

    Raises:
        RuntimeUnavailable: there is no engine, or it denies access or does not respond.
    """
    path = socket_path()
    if not path:
        return False
    label = CLUSTER if name is None else f"{CLUSTER}={name}"
    query = quote(json.dumps({"label": [label]}))
    targets = (f"/networks?filters={query}", f"/containers/json?all=1&filters={query}", f"/volumes?filters={query}")
    responded = False
    try:
        responded = bool(_http_get(path, "/_ping", timeout=timeout))
        networks, containers, volumes = map(json.loads, _http_get(path, *targets, timeout=timeout))
        return networks == containers == [] and not volumes["Volumes"]
    except (FileNotFoundError, ConnectionRefusedError) as error:
        raise no_engine_error() from error
    except PermissionError as error:
        raise engine_permission_error() from error
    except TimeoutError as error:
        if not responded:
            raise engine_timeout_error(timeout) from error
    except (OSError, ValueError, LookupError, TypeError):
        pass
    return False


def _http_get(path: str, *targets: str, timeout: int) -> list[bytes]:
    """Send GET requests concurrently, and return the bodies. In HTTP/1.0, a body ends when its connection closes."""
    with ExitStack() as stack:
        connections = [stack.enter_context(platforms.open_unix_socket()) for _ in targets]
        for connection, target in zip(connections, targets, strict=True):
            connection.settimeout(timeout)
            connection.connect(path)
            connection.sendall(f"GET {target} HTTP/1.0\r\nHost: localhost\r\n\r\n".encode())
        responses = [stack.enter_context(connection.makefile("rb")).read() for connection in connections]
    if any(response.split(maxsplit=2)[1:2] != [b"200"] for response in responses):
        raise ValueError("a request was refused")
    return [response.partition(b"\r\n\r\n")[2] for response in responses]
