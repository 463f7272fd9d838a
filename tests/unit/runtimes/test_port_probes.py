"""A background diagnosis can be cancelled at any moment, and the command then continues."""

import asyncio
import socket
import ssl

from valkey_bootstrap.runtimes.port_probes import probe_address


def without_certificates(context):
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers("AECDH:@SECLEVEL=0")
    return context


async def test_a_probe_that_is_cancelled_as_its_handshake_ends_frees_its_file_descriptor():
    class CancellingSession(ssl.SSLObject):
        def do_handshake(self):
            super().do_handshake()
            probe.cancel()

    client = without_certificates(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    client.sslobject_class = CancellingSession
    server = without_certificates(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(30)
        address = listener.getsockname()
        probe = asyncio.create_task(probe_address(socket.socket(), address, timeout=30, host="localhost", ask=client))
        with await asyncio.to_thread(lambda: server.wrap_socket(listener.accept()[0], server_side=True)):
            await asyncio.wait([probe])
            assert probe.cancelled()
            # The new socket gets the same file descriptor.
            assert (
                await probe_address(socket.socket(), address, timeout=30, host="localhost", ask=None)
            ).outcome == "open"
