"""A standalone TCP relay. Its argument is the delay in each direction, in seconds.

It reads commands from stdin until EOF. ``open UPSTREAM`` prints a new port, which is relayed to port UPSTREAM on
127.0.0.1, or to the Unix socket at that path. ``swallow PORT`` drops all data on a relayed port. ``pass PORT`` resumes
relaying, and closes the connections that have lost data.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
from contextlib import suppress
from typing import Self


class Relay:
    """Runs the relay in a subprocess for the duration of the `with` block. `prefix` may enter a namespace."""

    def __init__(self, delay: float = 0.0, prefix: tuple[str, ...] = ()) -> None:
        self._process = subprocess.Popen(
            [*prefix, sys.executable, __file__, str(delay)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with self._process:
            self._process.kill()

    def open(self, upstream: int | str) -> int:
        """Return a new port that is relayed to another one, or to a Unix socket."""
        return self._send_command(f"open {upstream}")

    def swallow(self, port: int) -> None:
        """Drop all data at a relayed port."""
        self._send_command(f"swallow {port}")

    def let_pass(self, port: int) -> None:
        """Relay data again, on new connections."""
        self._send_command(f"pass {port}")

    def _send_command(self, line: str) -> int:
        stdin, stdout = self._process.stdin, self._process.stdout
        assert stdin is not None
        assert stdout is not None
        stdin.write(f"{line}\n")
        stdin.flush()
        return int(stdout.readline())


class _RelayedPort:
    """A relayed port, and its connections that have lost data."""

    def __init__(self, upstream: str, delay: float) -> None:
        self.upstream, self.delay = upstream, delay
        self.swallowing = False
        self.lossy: set[asyncio.StreamWriter] = set()

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            upstream_reader, upstream_writer = await self._connect()
            writers = (writer, upstream_writer)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._pump(reader, upstream_writer, writers))
                    group.create_task(self._pump(upstream_reader, writer, writers))
            except* OSError:
                pass
            finally:
                self.lossy.difference_update(writers)
                upstream_writer.close()
        writer.close()

    async def _connect(self) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        if self.upstream.isdigit():
            return await asyncio.open_connection("127.0.0.1", int(self.upstream))
        return await asyncio.open_unix_connection(self.upstream)

    async def _pump(
        self,
        source: asyncio.StreamReader,
        sink: asyncio.StreamWriter,
        writers: tuple[asyncio.StreamWriter, asyncio.StreamWriter],
    ) -> None:
        clock = asyncio.get_running_loop()
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()

        async def deliver() -> None:
            while True:
                due, chunk = await queue.get()
                await asyncio.sleep(due - clock.time())
                if not chunk:
                    # One end has closed the connection, so both are closed.
                    raise ConnectionResetError
                sink.write(chunk)
                await sink.drain()

        async with asyncio.TaskGroup() as group:
            delivery = group.create_task(deliver())
            while not delivery.done():
                chunk = await source.read(65536)
                if self.swallowing and chunk:
                    self.lossy.update(writers)
                else:
                    queue.put_nowait((clock.time() + self.delay, chunk))
                if not chunk:
                    break

    def let_pass(self) -> None:
        self.swallowing = False
        for writer in self.lossy:
            # This stream lacks some data, so it cannot be continued.
            writer.transport.abort()


async def main(delay: float) -> None:
    """Serve until stdin ends."""
    ports: dict[int, _RelayedPort] = {}
    servers = []
    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    while line := (await lines.readline()).decode():
        command, _, argument = line.strip().partition(" ")
        match command:
            case "open":
                relayed = _RelayedPort(argument, delay)
                servers.append(await asyncio.start_server(relayed.serve, "127.0.0.1", 0))
                port = servers[-1].sockets[0].getsockname()[1]
                ports[port] = relayed
            case "swallow":
                port = int(argument)
                ports[port].swallowing = True
            case "pass":
                port = int(argument)
                ports[port].let_pass()
            case _:
                raise ValueError(line)
        print(port, flush=True)  # noqa: T201 - read by the parent process


if __name__ == "__main__":
    asyncio.run(main(float(sys.argv[1])))
