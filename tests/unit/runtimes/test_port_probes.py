"""A background diagnosis can be cancelled at any moment, and the command then continues."""

import asyncio
import socket
import ssl

import pytest

from valkey_bootstrap.runtimes.port_probes import NodeIdQuery, probe_address


@pytest.mark.parametrize("iterations", range(1, 10))
async def test_a_cancelled_tls_probe_frees_its_file_descriptor(iterations):
    query = NodeIdQuery("localhost", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()
        probe = asyncio.create_task(probe_address(socket.socket(), address, timeout=30, query=query))
        for _ in range(iterations):
            await asyncio.sleep(0)
        probe.cancel()
        await asyncio.wait([probe])
        # The new socket gets the same file descriptor.
        assert (await probe_address(socket.socket(), address, timeout=30, query=None)).outcome == "open"
