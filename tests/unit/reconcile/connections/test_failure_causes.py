"""A failed connection carries its cause. Real servers cannot be made to reset a connection at a chosen moment."""

import asyncio
import socket
import ssl
import struct
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, suppress
from dataclasses import replace

import pytest

from valkey_bootstrap.operations.security.certificates import make_ca, make_certificate
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.connections.base import Unreachable, failure_from_error
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.connections.resp import connector

TIMEOUT = 30


def issue(directory, ca):
    directory.mkdir(exist_ok=True)
    certificate, key = make_certificate(ca, "node", ["127.0.0.1"])
    (directory / "cert").write_bytes(certificate)
    (directory / "key").write_bytes(key)
    return {"certificate": str(directory / "cert"), "key": str(directory / "key")}


@pytest.fixture
def credentials(tmp_path):
    ca = make_ca("shop")
    return Credentials(tls=True, ca=ca[0].decode(), **issue(tmp_path, ca))


@pytest.fixture
def fail(credentials):
    """Return a function that sends commands to a TLS server until it ends the connection, and returns the failure."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cadata=credentials.ca)
    context.load_cert_chain(credentials.certificate, credentials.key)
    context.verify_mode = ssl.CERT_OPTIONAL

    def serve(listener, replies, reset):
        connection, _ = listener.accept()
        connection.settimeout(TIMEOUT)
        with context.wrap_socket(connection, server_side=True, do_handshake_on_connect=False) as stream:
            try:
                stream.do_handshake()
            except OSError:
                # Wait for the client to close, so that no reset hides the alert.
                with suppress(OSError):
                    while socket.socket.recv(stream, 4096):
                        pass
                return
            for reply in replies:
                stream.recv()
                stream.sendall(reply)
            stream.recv()
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", reset, 0))

    async def run(client_credentials, *, replies=(), reset=True, host="127.0.0.1"):
        with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
            listener.settimeout(TIMEOUT)
            served = pool.submit(serve, listener, replies, reset)
            address = Address(host, listener.getsockname()[1])
            async with aclosing(await connector(client_credentials, timeout=TIMEOUT)(address)) as client:
                for _ in replies:
                    await client.run(("GET", "key"))
                with pytest.raises(Unreachable) as raised:
                    await client.run(("PING",))
            await asyncio.wrap_future(served)
        failure = failure_from_error(raised.value.with_node("shop0"))
        return failure.code, failure.cause

    return run


async def test_a_reset_before_the_first_reply_is_about_the_client_certificate(fail, credentials):
    assert await fail(credentials) == ("unreachable", "client-certificate-rejected")
    assert await fail(replace(credentials, certificate="", key="")) == ("unreachable", "client-certificate-missing")


@pytest.mark.parametrize("reply", [b"+OK\r\n", b"$-1\r\n"])
async def test_a_later_reset_is_not(fail, credentials, reply):
    for each in (credentials, replace(credentials, certificate="", key="")):
        assert await fail(each, replies=[reply]) == ("unreachable", "reset")


async def test_a_closed_connection_is_not_either(fail, credentials):
    assert await fail(credentials, reset=False) == ("unreachable", "closed")


@pytest.mark.parametrize("ca_name", ["other", "shop"])
async def test_an_alert_about_a_certificate_from_another_ca(fail, credentials, tmp_path, ca_name):
    wrong = replace(credentials, **issue(tmp_path / "wrong", make_ca(ca_name)))
    assert await fail(wrong) == ("unreachable", "client-certificate-rejected")


async def test_a_server_certificate_for_another_name_differs_from_an_untrusted_one(fail, credentials):
    assert await fail(credentials, host="localhost") == ("certificate", "certificate-name")
    assert await fail(replace(credentials, ca=make_ca("other")[0].decode())) == ("certificate", "other")
