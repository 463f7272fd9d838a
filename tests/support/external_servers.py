"""External servers, for `form`: tests start, kill and restart them without the command line."""

from __future__ import annotations

import subprocess
from collections.abc import Callable, Iterable
from pathlib import Path

import redis

from tests.support.network.free_ports import free_block
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask
from tests.support.waiting import until

Announce = Callable[[int], Iterable[str]]
"""Port of a server -> extra settings for it: name, value, name, value."""

PORT_TRIES = 5


class ExternalServer:
    """One server on 127.0.0.1, in a directory of its own."""

    def __init__(self, port: int, directory: Path, argv: list[str], password: str | None = None) -> None:
        self.port, self.directory = port, directory
        self._argv, self._password = argv, password
        self.process = self._spawn()

    @property
    def address(self) -> str:
        """The server's HOST:PORT."""
        return f"127.0.0.1:{self.port}"

    @property
    def log(self) -> Path:
        """The server's log file."""
        return self.directory / "server.log"

    def _spawn(self) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            return subprocess.Popen(self._argv, stdout=log, stderr=log)

    def await_start(self) -> bool:
        """Wait until the server responds or exits. Return whether it is running."""

        def is_up_or_exited() -> bool:
            try:
                return self.process.poll() is not None or bool(ask(self.port, "PING", password=self._password))
            except redis.ConnectionError:
                return False

        until(is_up_or_exited)
        return self.process.poll() is None

    def end(self) -> None:
        """Kill the server, and keep its files."""
        self.process.kill()
        self.process.wait(60)

    def restart(self) -> None:
        """Start the server again with its files."""
        self.process = self._spawn()

    def move(self) -> None:
        """Start the server again with its files, at another port."""
        self.port = free_block(1)
        self._argv[self._argv.index("--port") + 1] = str(self.port)
        self.restart()
        assert self.await_start()


class ExternalServers:
    """Starts servers under a directory, and kills them on `close`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.started: list[ExternalServer] = []

    def start(
        self, *settings: str, binary: str = "", cluster: bool = True, announce: Announce = lambda _: ()
    ) -> ExternalServer:
        """Start a server with settings given as alternating names and values."""
        password = settings[settings.index("requirepass") + 1] if "requirepass" in settings else None
        for _ in range(PORT_TRIES):
            port = free_block(1)
            directory = self.directory / f"server{port}"
            directory.mkdir(parents=True)
            items = [*settings, *announce(port)]
            args = [arg for key, value in zip(items[::2], items[1::2], strict=True) for arg in (f"--{key}", value)]
            argv = [binary or find_server("valkey-9.1"), "--port", str(port), "--bind", "127.0.0.1", "--dir",
                    str(directory), "--save", "", "--cluster-enabled", "yes" if cluster else "no", *args]  # fmt: skip
            server = ExternalServer(port, directory, argv, password)
            self.started.append(server)
            # The server exits if another process has taken the port meanwhile. Then try another port.
            if server.await_start():
                return server
        raise AssertionError(f"the server does not start:\n{server.log.read_text()}")

    def start_sentinel(self, *lines: str, binary: str = "") -> ExternalServer:
        """Start a Sentinel. Each line of its file is given without the leading word `sentinel`."""
        port = free_block(1)
        directory = self.directory / f"sentinel{port}"
        directory.mkdir(parents=True)
        file = directory / "sentinel.conf"
        file.write_text("\n".join([f"port {port}", "bind 127.0.0.1", *(f"sentinel {line}" for line in lines)]))
        sentinel = ExternalServer(port, directory, [binary or find_server("valkey-9.1"), str(file), "--sentinel"])
        self.started.append(sentinel)
        assert sentinel.await_start(), sentinel.log.read_text()
        return sentinel

    def close(self) -> None:
        """Kill all servers."""
        for server in self.started:
            server.end()
