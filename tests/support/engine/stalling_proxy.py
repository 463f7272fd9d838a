"""A standalone TCP proxy that stalls. Its arguments are PORT UPSTREAM BYTES, with both ports on 127.0.0.1.

The proxy forwards at most BYTES response bytes per connection. Then it sends nothing, and keeps the connection open.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import suppress


async def main(port: int, upstream: int, limit: int) -> None:
    """Serve until it is killed."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", upstream)
        with suppress(ConnectionError):
            await asyncio.gather(pump(reader, upstream_writer), pump(upstream_reader, writer, limit))

    server = await asyncio.start_server(serve, "127.0.0.1", port)
    print("ready", flush=True)  # noqa: T201 - read by the parent process
    await server.serve_forever()


async def pump(source: asyncio.StreamReader, sink: asyncio.StreamWriter, limit: int | None = None) -> None:
    """Forward data, up to the limit."""
    passed = 0
    while chunk := await source.read(4096):
        passed += len(chunk)
        if limit is not None and passed > limit:
            print("stalled", flush=True)  # noqa: T201
            await asyncio.Event().wait()
        sink.write(chunk)
        await sink.drain()
    sink.close()


if __name__ == "__main__":
    asyncio.run(main(*map(int, sys.argv[1:])))
