"""Reaches an ``ssh://`` engine through one SSH connection. paramiko is optional, so it is imported late."""

from __future__ import annotations

from functools import partial
from typing import Any

from docker.errors import DockerException
from docker.transport.basehttpadapter import BaseHTTPAdapter
from docker.utils import parse_host
from requests import Response

from valkey_bootstrap.runtimes.engine.pool import SinglePoolAdapter
from valkey_bootstrap.runtimes.engine.sdk_errors import API_SECONDS

MAX_SESSIONS = 4
"""Each HTTP connection is a session. sshd allows ten by default, and counts a closed one until its command exits."""

SESSION_WAIT_SECONDS = 4 * API_SECONDS
"""How long a request waits for a free session. Several other requests may be ahead of it."""


class SSHAdapter(SinglePoolAdapter):
    """Reconnects after the SSH connection is lost, and raises paramiko's errors as `DockerException`."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(partial(_connect, str(parse_host(endpoint))))

    def _is_open(self) -> bool:
        return super()._is_open() and bool(self._pool.ssh_transport.is_active())

    def send(self, *args: Any, **kwargs: Any) -> Response:
        from paramiko import SSHException

        try:
            return super().send(*args, **kwargs)
        except (SSHException, EOFError) as error:
            raise DockerException(f"its SSH connection failed: {str(error) or 'closed by the server'}") from error


def _connect(url: str) -> BaseHTTPAdapter:
    from docker.transport.sshconn import SSHHTTPAdapter

    class BoundedAdapter(SSHHTTPAdapter):
        """The SDK's adapter with a connect timeout, whose requests wait for a free session instead of opening more."""

        ssh_params: dict[str, Any]

        def _connect(self) -> None:
            client: Any = self.ssh_client
            try:
                client.connect(**self.ssh_params, timeout=API_SECONDS)
            except BaseException:
                client.close()
                raise

        def get_connection(self, url: Any, proxies: Any = None) -> Any:
            pool: Any = super().get_connection(url, proxies)
            pool.block = True
            pool.urlopen = partial(pool.urlopen, pool_timeout=SESSION_WAIT_SECONDS)
            return pool

    return BoundedAdapter(url, max_pool_size=MAX_SESSIONS)
