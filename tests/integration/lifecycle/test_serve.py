"""A cluster in the foreground, as in a container, and the addresses that it announces to clients."""

from __future__ import annotations

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest
import redis

from tests.support.commands.real import Command, server_dir
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import find_server, require_root
from tests.support.raw_client import ask
from tests.support.waiting import until

pytestmark = pytest.mark.servers


def listed(port: int) -> set[tuple[str, int]]:
    """The addresses to which a server sends clients, as any client gets them."""
    return {(host, each) for _, _, *nodes in ask(port, "CLUSTER", "SLOTS") for host, each, *_ in nodes}


@pytest.mark.core
def test_it_is_healthy_while_clients_can_write_and_exits_without_an_error(command: Command, tmp_path: Path) -> None:
    healthy, base = tmp_path / "healthy", free_block(3)
    healthy.touch()
    with command.start("serve", "--nodes", 3, "--base-port", base, "--healthy-file", healthy) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline().startswith("NODE")
            until(healthy.exists)
            ask(base + 1, "CONFIG", "SET", "min-replicas-to-write", 1)
            until(lambda: not healthy.exists())
            ask(base + 1, "CONFIG", "SET", "min-replicas-to-write", 0)
            until(healthy.exists)
            ask(base + 2, "BGSAVE")
            assert any(line.startswith("valkey2 | ") for line in process.stdout)
            process.send_signal(signal.SIGTERM)
            _, err = process.communicate(timeout=60)
            assert process.returncode == 0, err
        finally:
            process.kill()
    assert "Not healthy: valkey1 rejects writes: NOREPLICAS" in err
    assert not healthy.exists()
    assert command.processes() == []


def test_a_signal_after_the_first_write_only_stops_it(command: Command) -> None:
    base = free_block(3)

    def writes() -> bool:
        with suppress(redis.RedisError):
            return ask(base, "SET", "bar", "kept")
        return False

    with command.start("serve", "--nodes", 3, "--base-port", base, "--progress", "json") as process:
        try:
            # A primary accepts writes as soon as it has its slots, long before the readiness check passes.
            assert any("ADDSLOTSRANGE 0 " in line for line in process.stderr)
            until(writes)
            process.send_signal(signal.SIGTERM)
            _, err = process.communicate(timeout=60)
        finally:
            process.kill()
    assert (process.returncode, command.processes()) == (0, []), err
    command.ok("start")
    assert ask(base, "GET", "bar") == "kept"


@contextmanager
def first_process(command: Command, *args: str | int) -> Iterator[psutil.Process]:
    """Run `serve` as process 1, as in a container, until it prints the nodes."""
    argv = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child", sys.executable, "-m", "valkey_bootstrap"]
    with subprocess.Popen(
        [*argv, "serve", *map(str, args)], env=command.env(), stdout=subprocess.PIPE, text=True
    ) as outer:
        assert outer.stdout is not None
        try:
            assert outer.stdout.readline().startswith("NODE")
            yield psutil.Process(outer.pid).children()[0]
        finally:
            outer.kill()


def test_it_can_be_the_first_process_of_a_container(command: Command) -> None:
    require_root()
    base = free_block(2)
    named = ("--bind", "127.0.0.2", "--announce-host", "cache.example")
    with first_process(command, "--nodes", 2, "--base-port", base, *named) as serve:
        assert listed(base) == {("cache.example", base), ("cache.example", base + 1)}
        ask(base, "SET", "b", "1")
        # The server is not a child of `serve`, which must reap it nevertheless.
        inside = ["nsenter", "-t", str(serve.pid), "-p", "-m", sys.executable, "-m", "valkey_bootstrap"]
        for subcommand in ("stop", "start"):
            subprocess.run([*inside, subcommand, "--node", "1"], env=command.env(), check=True, capture_output=True)
        # Process ids wrap around, so their order does not show which server started later.
        servers = {server_dir(child).name: child for child in serve.children()}
        servers["valkey1"].kill()
        until(lambda: serve.children() == [servers["valkey0"]])
        # Everything is killed, as by a container engine. The next container has the same process ids.
        serve.kill()
        serve.wait(60)
        until(lambda: not command.processes())
    with first_process(command):
        assert listed(base) == {("127.0.0.1", base), ("127.0.0.1", base + 1)}, "the name was for the first start"
        assert ask(base, "GET", "b") == "1"


def test_clients_elsewhere_get_a_name(command: Command, server: str) -> None:
    base = free_block(4)
    names = ("--announce-host", "cache.example", "--bind", "0.0.0.0", "--insecure")
    done = command("--nodes", 4, "--replicas", 1, "--server", server, "--base-port", base, *names)
    assert done.returncode == 0, done.stderr
    assert "warning: valkey0 announces" not in done.stderr, "the name need not resolve here"
    with redis.Redis(host="127.0.0.2", port=base + 3) as elsewhere:
        assert elsewhere.ping()
    for port in range(base, base + 4):
        assert listed(port) == {("cache.example", each) for each in range(base, base + 4)}
    command.ok("doctor")
    command.ok("delete")


def test_clients_get_the_ports_that_were_published(command: Command) -> None:
    base = free_block(4)
    real = range(base, base + 4)
    command.ok("--nodes", 4, "--replicas", 1, "--server", find_server("valkey-9.1"), "--base-port", base)
    published = {("127.0.0.1", port) for port in range(49153, 49157)}
    stdout = command.ok("announce", *range(49153, 49157))
    assert "port=49153" in stdout
    assert all(listed(port) == published for port in real)
    assert {node["addresses"]["host"] for node in command.json("status")["nodes"]} == {
        f"{host}:{port}" for host, port in published
    }
    # After a restart, the server and the other nodes still announce the published port.
    command.ok("stop", "--node", 3)
    command.ok("start", "--node", 3)
    assert all(listed(port) == published for port in real)
    assert ask(base + 3, "INFO", "replication")["master_port"] in real
    command.ok("doctor")
    command.ok("delete")
