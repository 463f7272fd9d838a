"""Sends the Docker SDK's requests over a Unix socket, a named pipe or SSH, and reuses the connections.

The SDK's own adapters use `HTTPAdapter`, urllib3 and `http.client.HTTPConnection`. The HTTP mocks in an application's
tests patch all three for the whole process, and niquests replaces urllib3. This module uses none of them.
"""

from __future__ import annotations

import io
import json
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, IncompleteRead
from typing import Any, TypeAlias

from requests import exceptions
from requests.adapters import BaseAdapter
from requests.models import PreparedRequest, Response

from valkey_bootstrap import platforms

Connection: TypeAlias = Any
"""A socket, or an object that imitates one: the SDK's named pipe, or a paramiko channel."""

_CHUNK_BYTES = 1 << 20


class DirectAdapter(BaseAdapter):
    """A thread-safe transport adapter with one connection pool. Subclasses open the connections."""

    def __init__(self, address: str) -> None:
        super().__init__()
        self._address = address
        self._idle: deque[Connection] = deque()
        weakref.finalize(self, _close_all, self._idle)

    def send(  # type: ignore[override]
        self, request: PreparedRequest, *, timeout: float | None = None, stream: bool = False, **_options: object
    ) -> Response:
        """Send a request. With `stream`, the response holds its connection until it is read to the end or closed."""
        (response,) = self._exchange([request], timeout)
        if not stream:
            _read_body(response)
        return response

    def _exchange(self, requests: Sequence[PreparedRequest], timeout: float | None) -> list[Response]:
        """Send each request on its own connection, and then read the headers of the responses."""
        exchanges = []
        with _connection_errors(), ExitStack() as on_failure:
            for request in requests:
                connection = self._acquire(timeout)
                on_failure.callback(self._release, connection, reusable=False)
                connection.settimeout(timeout)
                # The engine may respond before it has read the body.
                with suppress(BrokenPipeError, ConnectionResetError):
                    for chunk in _encode_request(request):
                        connection.sendall(chunk)
                reply = on_failure.enter_context(HTTPResponse(connection, method=request.method))
                exchanges.append((request, connection, reply))
            for _, _, reply in exchanges:
                reply.begin()
            on_failure.pop_all()
        return [
            _EngineResponse(request, reply, partial(self._release, connection))
            for request, connection, reply in exchanges
        ]

    def close(self) -> None:
        """Close the idle connections. Concurrent and later requests are not affected."""
        _close_all(self._idle)

    def _acquire(self, timeout: float | None) -> Connection:
        for connection in _drain(self._idle):
            if self._is_open(connection):
                return connection
            connection.close()
        return self._connect(timeout)

    def _release(self, connection: Connection, *, reusable: bool) -> None:
        if reusable:
            self._idle.append(connection)
        else:
            connection.close()

    def _connect(self, timeout: float | None) -> Connection:
        raise NotImplementedError

    def _is_open(self, connection: Connection) -> bool:
        """Return whether the engine has kept an idle connection open."""
        raise NotImplementedError


class UnixSocketAdapter(DirectAdapter):
    def send_concurrently(self, requests: Sequence[PreparedRequest], *, timeout: float | None) -> list[Response]:
        """Send all requests before waiting for a response. SSH cannot, since its sessions are limited."""
        responses = self._exchange(requests, timeout)
        with ExitStack() as bodies:
            for response in responses:
                bodies.enter_context(response.raw)
            for response in responses:
                _read_body(response)
        return responses

    def _connect(self, timeout: float | None) -> Connection:
        with ExitStack() as on_failure:
            connection = on_failure.enter_context(platforms.open_unix_socket())
            connection.settimeout(timeout)
            connection.connect(self._address)
            on_failure.pop_all()
        return connection

    def _is_open(self, connection: Connection) -> bool:
        connection.settimeout(0)
        try:
            connection.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False


class NamedPipeAdapter(DirectAdapter):
    def _connect(self, timeout: float | None) -> Connection:
        from docker.transport.npipesocket import NpipeSocket  # it can be imported only on Windows

        connection = NpipeSocket()
        connection.settimeout(timeout)
        connection.connect(self._address)
        return connection

    def _is_open(self, _connection: Connection) -> bool:
        return True  # the SDK's pipe cannot be polled


class _EngineResponse(Response):
    """A response with its own `json` and `raise_for_status`, since tests often patch those of `Response`."""

    def __init__(self, request: PreparedRequest, reply: HTTPResponse, release: Callable[..., None]) -> None:
        super().__init__()
        self.raw = _ResponseBody(reply, release)
        self.request = request
        self.url = request.url or ""
        self.status_code = reply.status
        self.reason = reply.reason
        self.headers.update(reply.getheaders())
        self.encoding = "utf-8"

    def json(self, **options: Any) -> Any:
        try:
            return json.loads(self.text, **options)
        except json.JSONDecodeError as error:
            raise _InvalidJSON(error) from error

    def raise_for_status(self) -> None:
        if self.status_code >= HTTPStatus.BAD_REQUEST:
            raise exceptions.HTTPError(f"{self.status_code} {self.reason} for {self.url}", response=self)


class _InvalidJSON(exceptions.RequestException, ValueError):
    """The SDK expects a `ValueError`, and `engine_errors` an error of `requests`."""


class _ResponseBody(io.RawIOBase):
    """The `raw` stream of a response. It releases the connection at its end, or when it is closed."""

    def __init__(self, reply: HTTPResponse, release: Callable[..., None]) -> None:
        self._fp = reply  # the SDK's streaming calls expect it under this name
        self._release = release
        self._is_complete = False

    def read(self, size: int = -1) -> bytes:
        with _connection_errors(), ExitStack() as on_failure:
            on_failure.callback(self.close)
            data = self._fp.read(size if size >= 0 else None)
            if self._fp.isclosed() and self._fp.length:
                raise IncompleteRead(data, self._fp.length)
            on_failure.pop_all()
        if self._fp.isclosed():
            self._is_complete = True
            self.close()
        return data

    def close(self) -> None:
        if self.closed:
            return
        super().close()
        self._fp.close()
        self._release(reusable=self._is_complete and not self._fp.will_close)


def _read_body(response: Response) -> None:
    """Read a response into memory, which releases its connection."""
    with response.raw as body:
        response.raw = io.BytesIO(body.read())


def _encode_request(request: PreparedRequest) -> Iterator[bytes]:
    """Yield a request as HTTP/1.1. `requests` has quoted its path, validated its headers and set its length."""
    headers = {**request.headers, "Host": "localhost", "Accept-Encoding": "identity"}
    lines = [f"{request.method} {request.path_url} HTTP/1.1".encode()]
    lines += [b"%s: %s" % (_to_bytes(name), _to_bytes(value)) for name, value in headers.items()]
    body: Any = request.body or b""
    is_file = hasattr(body, "read")
    yield b"\r\n".join([*lines, b"", b"" if is_file else _to_bytes(body)])
    if is_file:
        yield from iter(partial(body.read, _CHUNK_BYTES), b"")


def _to_bytes(value: Any) -> bytes:
    return value.encode() if isinstance(value, str) else bytes(value)


@contextmanager
def _connection_errors() -> Iterator[None]:
    """Raise the exception that the SDK's own adapters raise, with the original one as its cause."""
    try:
        yield
    except OSError as error:
        raise exceptions.ConnectionError(error) from error
    except HTTPException as error:
        raise exceptions.ConnectionError(f"invalid HTTP response: {error!r}") from error


def _drain(idle: deque[Connection]) -> Iterator[Connection]:
    """Remove and yield connections, newest first. Other threads may do the same concurrently."""
    with suppress(IndexError):
        while True:
            yield idle.pop()


def _close_all(idle: deque[Connection]) -> None:
    for connection in _drain(idle):
        connection.close()
