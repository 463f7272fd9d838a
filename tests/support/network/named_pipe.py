"""Relays Docker's default named pipe to the port on 127.0.0.1 that is its argument. It runs on Windows."""

import asyncio
import sys
from contextlib import closing, suppress

PIPE = r"\\.\pipe\docker_engine"


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with closing(writer), suppress(OSError):
        while chunk := await reader.read(65536):
            writer.write(chunk)
            await writer.drain()


async def main(port: int) -> None:
    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        engine_reader, engine_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, engine_writer), copy(engine_reader, writer))

    loop = asyncio.get_running_loop()
    await loop.start_serving_pipe(lambda: asyncio.StreamReaderProtocol(asyncio.StreamReader(), relay), PIPE)
    print("listening", flush=True)  # noqa: T201 - read by the parent process
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1])))
