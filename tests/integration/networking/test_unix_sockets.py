"""Which local process listens on a Unix socket."""

import pytest
import redis

from tests.support.commands.rigs import every_mode

pytestmark = pytest.mark.servers


def sockets(rig):
    return [rig.ask(rig.node(index), "CONFIG", "GET", "unixsocket")[1] for index in range(2)]


@pytest.mark.sampled("cluster", "standalone")
@every_mode
def test_an_absolute_path_belongs_to_the_first_server(processes, mode, short_dir):
    path = f"{short_dir}/socket"
    processes.ok("create", "--nodes", 2, "--replicas", 1, "--set", f"unixsocket={path}")
    assert "unixsocket" not in processes.stderr("stop", "--node", 1), "it is no manual change"
    processes.ok("start")
    assert sockets(processes) == [path, ""]
    with redis.Redis(unix_socket_path=path) as client:
        assert client.set("key", "value")


def test_set_changes_between_relative_and_absolute_paths(processes, short_dir):
    processes.ok("create", "--nodes", 2, "--replicas", 1, "--set", "unixsocket=own")
    assert sockets(processes) == ["own", "own"]
    path = f"{short_dir}/socket"
    processes.ok("set", f"unixsocket={path}")
    assert sockets(processes) == [path, ""]
    assert "restart" not in processes.ok("set", f"unixsocket={path}", "--dry-run")


def test_taking_the_socket_of_another_server_causes_a_warning(processes, short_dir):
    flags = ("--mode", "standalone", "--base-port", "auto", "--set", f"unixsocket={short_dir}/socket")
    assert "takes over socket" not in processes.stderr("create", "first", *flags)
    assert "takes over socket" in processes.stderr("create", "second", *flags)


def test_a_socket_that_cannot_be_created(rig):
    message = rig.error(5, "server-socket", "create", "--nodes", 1, "--set", "unixsocket=/missing/socket")
    assert "cannot create its Unix socket" in message
    assert "hint:" in message
