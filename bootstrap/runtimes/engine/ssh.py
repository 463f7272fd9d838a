"""Reaches an ``ssh://`` engine through one SSH connection. paramiko is optional, so it is imported late."""

from __future__ import annotations

import threading
import weakref
from typing import Any

from docker.errors import DockerException
from docker.utils import parse_host
from requests import Response

from valkey_bootstrap.runtimes.engine.sdk_errors import API_SECONDS
from valkey_bootstrap.runtimes.engine.transport import Connection, DirectAdapter

MAX_SESSIONS = 4
"""Each HTTP connection is a session. sshd allows ten by default, and counts a closed one until its command exits."""

SESSION_WAIT_SECONDS = 4 * API_SECONDS
"""How long a request waits for a free session. Several other requests may be ahead of it."""


class SSHAdapter(DirectAdapter):
    """Limits the sessions, reconnects if necessary, and raises paramiko's errors as `DockerException`."""

    def __init__(self, endpoint: str) -> None:
        super().__init__(str(parse_host(endpoint)))
        self._free_sessions = threading.Semaphore(MAX_SESSIONS)
        self._lock = threading.Lock()
        self._transport: Any = None

    def send(self, *args: Any, **kwargs: Any) -> Response:
        from paramiko import SSHException

        try:
            return super().send(*args, **kwargs)
        except (SSHException, EOFError) as error:
            raise DockerException(f"its SSH connection failed: {str(error) or 'closed by the server'}") from error

    def _acquire(self, timeout: float | None) -> Connection:
        if not self._free_sessions.acquire(timeout=SESSION_WAIT_SECONDS):
            raise DockerException(f"its {MAX_SESSIONS} SSH sessions stayed busy for {SESSION_WAIT_SECONDS} s")
        try:
            return super()._acquire(timeout)
        except BaseException:
            self._free_sessions.release()
            raise

    def _release(self, connection: Connection, *, reusable: bool) -> None:
        try:
            super()._release(connection, reusable=reusable)
        finally:
            self._free_sessions.release()

    def _connect(self, timeout: float | None) -> Connection:
        with self._lock:
            # Finalizers also run when Python exits, possibly before a temporary cluster is deleted.
            if self._transport is None or not self._transport.is_active():
                client = _open_ssh_client(self._address)
                weakref.finalize(self, client.close)
                self._transport = client.get_transport()
        session = self._transport.open_session(timeout=timeout or API_SECONDS)
        session.exec_command("docker system dial-stdio")
        return session

    def _is_open(self, connection: Connection) -> bool:
        return not connection.exit_status_ready()


def _open_ssh_client(url: str) -> Any:
    """Return a connected paramiko client. The SDK configures it from ``~/.ssh``."""
    from docker.transport.sshconn import SSHHTTPAdapter

    class AdapterWithTimeout(SSHHTTPAdapter):
        ssh_params: dict[str, Any]

        def _connect(self) -> None:
            client: Any = self.ssh_client
            try:
                client.connect(**self.ssh_params, timeout=API_SECONDS)
            except BaseException:
                client.close()
                raise

    return AdapterWithTimeout(url).ssh_client
