"""Requests to an engine's Unix socket. The tests with containers send the same ones to a real engine."""

import socket
import threading
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingUnixStreamServer
from unittest import mock

import pytest
from docker.errors import NotFound

from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.runtimes.engine.client import EngineClient
from valkey_bootstrap.runtimes.engine.sdk_errors import engine_errors

VERSION = b'HTTP/1.1 200 OK\r\nContent-Length: 22\r\n\r\n{"ApiVersion": "1.41"}'
CHUNKED = b'HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n8\r\n{"a": 1}\r\n8\r\n{"b": 2}\r\n0\r\n\r\n'


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        self.server.connections.append(self.connection)
        with suppress(ConnectionError):
            super().handle()

    def do_GET(self):
        self.server.paths.append(self.path)
        self.close_connection = self.server.hangs_up
        self.wfile.write(self.server.replies.pop() if self.server.replies else VERSION)

    do_POST = do_PUT = do_DELETE = do_GET  # noqa: N815


@pytest.fixture
def engine(monkeypatch, short_dir):
    with ThreadingUnixStreamServer(f"{short_dir}/s", Handler) as server:
        vars(server).update(connections=[], paths=[], replies=[], hangs_up=False, daemon_threads=True)
        monkeypatch.setenv("DOCKER_HOST", f"unix://{short_dir}/s")
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture
def client(engine):
    with closing(EngineClient(timeout=30)) as client:
        yield client


@pytest.mark.parametrize(
    "target",
    [
        *(f"requests.Session.{name}" for name in ("get", "post", "delete", "request", "send", "get_adapter", "mount")),
        "requests.Response.json",
        "requests.Response.raise_for_status",
        "requests.adapters.HTTPAdapter.send",
        "urllib3.HTTPConnectionPool.urlopen",
        *(f"http.client.HTTPConnection.{name}" for name in ("__init__", "putrequest", "getresponse")),
    ],
)
def test_a_mock_sees_no_request(engine, target):
    with mock.patch(target) as patched, closing(EngineClient(timeout=30)) as client:
        client.pause("a")
        client.remove_network("b")
    assert engine.paths == ["/version", "/v1.41/containers/a/pause", "/v1.41/networks/b"]
    patched.assert_not_called()


def test_a_connection_is_reused_after_a_stream_and_an_empty_response(engine, client):
    engine.replies.append(CHUNKED)
    assert list(client.pull("image", stream=True, decode=True)) == [{"a": 1}, {"b": 2}]
    engine.replies.append(b"HTTP/1.1 204 No Content\r\n\r\n")
    client.pause("a")
    client.version()
    assert len(engine.connections) == 1


def test_the_rest_of_an_aborted_stream_is_not_the_next_response(engine, client):
    engine.replies.append(CHUNKED)
    with client.get(client.base_url, stream=True, timeout=30) as response:
        client.close()  # it affects only idle connections
        assert response.raw.read(4) == b'{"a"'
    assert client.version() == {"ApiVersion": "1.41"}
    assert len(engine.connections) == 2


def test_a_connection_that_the_engine_closed_is_replaced(engine, client):
    engine.connections[0].shutdown(socket.SHUT_WR)
    assert client.version() == {"ApiVersion": "1.41"}


@pytest.mark.parametrize("stream", [False, True])
@pytest.mark.parametrize("reply", [b"", VERSION[:-3], CHUNKED[:-10]], ids=["empty", "with length", "chunked"])
def test_a_truncated_response_is_an_error(engine, client, reply, stream):
    engine.replies.append(reply)
    engine.hangs_up = True
    with pytest.raises(RuntimeUnavailable, match="closed the connection"), engine_errors("respond"):
        client.get(client.base_url, stream=stream, timeout=30).json()


def test_a_refusal_during_an_upload_is_reported(engine, client):
    engine.replies.append(b"HTTP/1.1 404 Not Found\r\nContent-Length: 4\r\n\r\ngone")
    engine.hangs_up = True
    with pytest.raises(NotFound, match="gone"):
        client.put_archive("a", "/", bytes(10**7))


FILTERS = {"networks": {"label": "a=b c"}, "containers": {"label": "a"}, "volumes": {"name": "b"}}


def test_lists_have_the_urls_of_the_sdk_and_reuse_their_connections(engine, client):
    client.networks(filters=FILTERS["networks"])
    client.volumes(filters=FILTERS["volumes"])
    expected = set(engine.paths[1:])
    engine.paths.clear()
    for _ in range(2):
        assert client.list_resources(FILTERS) == [{"ApiVersion": "1.41"}] * 3
    assert expected < set(engine.paths)
    assert len(engine.connections) == 3


def test_a_refused_list_raises_the_error_of_the_sdk(engine, client):
    engine.replies += [b"HTTP/1.1 403 Forbidden\r\nContent-Length: 6\r\n\r\ndenied"] * 4
    with pytest.raises(RuntimeUnavailable, match="refused to list: denied"), engine_errors("list"):
        client.list_resources(FILTERS)


def test_the_error_reply_to_one_list_is_not_its_contents(engine, client):
    engine.replies.append(b'HTTP/1.1 500 Error\r\nContent-Length: 19\r\n\r\n{"message": "busy"}')
    assert client.list_resources(FILTERS) == [{"ApiVersion": "1.41"}] * 3


@pytest.mark.parametrize("reply", [b"", VERSION[:-3]], ids=["empty", "with length"])
def test_a_truncated_list_is_an_error(engine, client, reply):
    engine.replies.append(reply)
    engine.hangs_up = True
    with pytest.raises(RuntimeUnavailable, match="closed the connection"), engine_errors("list"):
        client.list_resources(FILTERS)


def test_a_redirect_is_followed(engine, client):
    engine.replies.append(b"HTTP/1.1 301 Moved\r\nLocation: /v1.41/images/a/b/json\r\nContent-Length: 0\r\n\r\n")
    client.inspect_image("a//b")
    assert engine.paths[-1] == "/v1.41/images/a/b/json"
