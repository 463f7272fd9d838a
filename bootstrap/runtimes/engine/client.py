"""Creates Docker SDK clients that share one connection pool per engine and process.

By default, each client keeps a pool for each of its last 25 request URLs. Ten clients then use up macOS's limit of 256
open files, and a single one exceeds the sessions that an SSH server allows.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from functools import partial, partialmethod
from http import HTTPStatus
from typing import Any
from urllib.parse import urlencode
from weakref import WeakValueDictionary

from docker import APIClient
from docker.utils import convert_filters, kwargs_from_env, parse_host
from requests.adapters import BaseAdapter, HTTPAdapter
from requests.models import PreparedRequest, Request, Response
from requests.structures import CaseInsensitiveDict

from valkey_bootstrap.runtimes.engine.connection import docker_environment, is_loopback_url
from valkey_bootstrap.runtimes.engine.facts import is_snap
from valkey_bootstrap.runtimes.engine.listings import LIST_PATHS, ListKind
from valkey_bootstrap.runtimes.engine.ssh import SSHAdapter
from valkey_bootstrap.runtimes.engine.transport import DirectAdapter, NamedPipeAdapter, UnixSocketAdapter

POOL_SIZE = 256
"""TCP connections are opened on demand. If more than this are open at once, urllib3 logs warnings."""

_DIRECT_PREFIX = "http+docker://"
"""How the SDK's URLs begin for a Unix socket, a named pipe and SSH."""

_adapters: WeakValueDictionary[tuple[object, ...], BaseAdapter] = WeakValueDictionary()
"""The adapters in use. Once its last client is gone, an adapter closes its connections."""


class EngineClient(APIClient):
    """Connects to the engine that the Docker CLI would use, and queries its version.

    `close` closes only the idle connections, so this client and all others remain usable.
    """

    def __init__(self, *, timeout: int) -> None:
        environment = docker_environment()
        self._endpoint = environment["DOCKER_HOST"]
        self._tls_settings = (environment.get("DOCKER_CERT_PATH"), environment.get("DOCKER_TLS_VERIFY"))
        self._direct_adapter: DirectAdapter | None = None
        self._last_info: dict[str, Any] | None = None
        # `use_ssh_client` keeps the SDK from opening an SSH connection for the adapter that `mount` replaces.
        super().__init__(timeout=timeout, use_ssh_client=True, **kwargs_from_env(environment))

    def info(self) -> dict[str, Any]:
        info: dict[str, Any] = super().info()
        self._last_info = info
        return info

    def security_options(self) -> list[str]:
        """Return the `security_opt` of a new container."""
        if is_snap(self._last_info or self.info()):
            # The snap changes the AppArmor profile when it executes the entry point, which the option would forbid.
            return []
        return ["no-new-privileges"]

    def list_resources(self, filters: Mapping[ListKind, Mapping[str, str]]) -> list[Any]:
        """Return the engine's list for each kind of resource that has a filter. Stopped containers are included.

        Every command needs such lists, and so does every test. On a Unix socket, they are requested concurrently, and
        without the SDK, which takes longer to prepare a request than the engine to respond.
        """
        if isinstance(self._direct_adapter, UnixSocketAdapter):
            requests = [self._list_request(kind, filters[kind]) for kind in filters]
            responses = self._direct_adapter.send_concurrently(requests, timeout=self.timeout)
            # After a refusal, the SDK repeats the requests, and raises its usual exception.
            if all(response.status_code == HTTPStatus.OK for response in responses):
                return [response.json() for response in responses]
        calls: Mapping[ListKind, Callable[..., Any]] = {
            "networks": self.networks,
            "containers": partial(self.containers, all=True),
            "volumes": self.volumes,
        }
        return [calls[kind](filters=dict(filters[kind])) for kind in filters]

    def _list_request(self, kind: ListKind, filters: Mapping[str, str]) -> PreparedRequest:
        query = urlencode({"filters": convert_filters(filters)})
        request = PreparedRequest()
        request.method = "GET"
        request.url = f"{self.base_url}/v{self.api_version}{LIST_PATHS[kind]}{query}"
        request.headers = CaseInsensitiveDict(self.headers)
        return request

    def mount(self, prefix: Any, adapter: BaseAdapter) -> None:
        """Mount the shared adapter instead of the one that the SDK's constructor passes."""
        del adapter
        # A forked process would read replies that are meant for its parent.
        key = (os.getpid(), self._endpoint, self._tls_settings, prefix)
        shared = _adapters.setdefault(key, self._new_adapter(prefix))
        # The engine may have restarted, which goes unnoticed on idle pipes.
        shared.close()
        self.adapters[prefix] = shared
        if isinstance(shared, DirectAdapter):
            self._direct_adapter = shared

    def _new_adapter(self, prefix: str) -> BaseAdapter:
        if not prefix.startswith(_DIRECT_PREFIX):
            return HTTPAdapter(pool_maxsize=POOL_SIZE)  # for TCP, which has one pool per host
        scheme, _, address = str(parse_host(self._endpoint)).partition("://")
        if scheme == "ssh":
            return SSHAdapter(self._endpoint)
        if scheme == "npipe":
            return NamedPipeAdapter(address)
        return UnixSocketAdapter("/" + address.removeprefix("/"))

    # The methods below do not call those of `requests.Session`, which mocks patch, unless the engine is on TCP.

    def request(self, method: Any, url: Any, **options: Any) -> Response:  # type: ignore[override]
        """Send a request. Bypass proxies for a local engine, as the Docker CLI does (`http.ProxyFromEnvironment`)."""
        if self._direct_adapter is None and not is_loopback_url(self.base_url):
            return super().request(method, url, **options)
        # Looking up proxies, credentials and cookies would also take 5 % of a reset between two tests.
        self.trust_env = False
        send_options = {name: options.pop(name) for name in ("timeout", "stream", "allow_redirects") if name in options}
        options["headers"] = {**self.headers, **(options.get("headers") or {})}
        return self.send(Request(method, url, **options).prepare(), proxies={}, **send_options)

    def send(self, request: PreparedRequest, **options: Any) -> Response:
        if self._direct_adapter is None:
            return super().send(request, **options)
        response = self._direct_adapter.send(request, **options)
        if response.is_redirect:  # the engine normalizes a path, such as that of the image `a//b`
            response.close()
            request.url = response.headers["Location"]
            response = self._direct_adapter.send(request, **options)
        return response

    get: Any = partialmethod(request, "GET")
    head: Any = partialmethod(request, "HEAD")
    post: Any = partialmethod(request, "POST")
    put: Any = partialmethod(request, "PUT")
    delete: Any = partialmethod(request, "DELETE")
