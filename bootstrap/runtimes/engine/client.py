"""Creates Docker SDK clients that share one connection pool per engine and process.

By default, each client keeps a pool for each of its last 25 request URLs. Ten clients then use up macOS's limit of 256
open files, and a single one exceeds the sessions that an SSH server allows.
"""

from __future__ import annotations

import os
from typing import Any
from weakref import WeakValueDictionary

from docker import APIClient
from docker.transport.basehttpadapter import BaseHTTPAdapter
from docker.utils import kwargs_from_env
from requests import Request, Response
from requests.adapters import BaseAdapter, HTTPAdapter

from valkey_bootstrap.runtimes.engine.connection import docker_environment, is_loopback_url
from valkey_bootstrap.runtimes.engine.pool import SinglePoolAdapter
from valkey_bootstrap.runtimes.engine.ssh import SSHAdapter

POOL_SIZE = 256
"""Connections are opened on demand. If more than this are open at once, urllib3 logs warnings."""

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
        # `use_ssh_client` keeps the SDK from opening an SSH connection for the adapter that `mount` replaces.
        super().__init__(timeout=timeout, max_pool_size=POOL_SIZE, use_ssh_client=True, **kwargs_from_env(environment))

    def mount(self, prefix: Any, adapter: BaseAdapter) -> None:
        """Mount the shared adapter instead of the one that the SDK's constructor passes."""
        # A forked process would read replies that are meant for its parent.
        key = (os.getpid(), self._endpoint, self._tls_settings, prefix)
        shared = _adapters.setdefault(key, self._replacement_for(adapter))
        # The engine may have restarted, which goes unnoticed on idle pipes and SSH sessions.
        shared.close()
        super().mount(prefix, shared)

    def _replacement_for(self, adapter: BaseAdapter) -> BaseAdapter:
        if not isinstance(adapter, BaseHTTPAdapter):
            return HTTPAdapter(pool_maxsize=POOL_SIZE)  # for TCP, which has one pool per host
        if self._endpoint.startswith("ssh://"):
            return SSHAdapter(self._endpoint)
        return SinglePoolAdapter(lambda: adapter)

    def request(self, method: Any, url: Any, **options: Any) -> Response:  # type: ignore[override]
        """Send a request. Bypass proxies for a local engine, as the Docker CLI does (`http.ProxyFromEnvironment`)."""
        if not is_loopback_url(self.base_url):
            return super().request(method, url, **options)
        # Looking up proxies, credentials and cookies would also take 5 % of a reset between two tests.
        self.trust_env = False
        send_options = {name: options.pop(name) for name in ("timeout", "stream", "allow_redirects") if name in options}
        options["headers"] = {**self.headers, **(options.get("headers") or {})}
        return self.send(Request(method, url, **options).prepare(), proxies={}, **send_options)
