"""How many connections and requests reach the engine, also through SSH."""

import socket
import subprocess
from unittest.mock import Mock

import pytest

from tests.support.applications import run_application
from tests.support.prerequisites import PROGRAMS, not_installed
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine import transport
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

pytestmark = [pytest.mark.servers, pytest.mark.docker]

HANDLES = """
import psutil
from valkey_bootstrap import blocking

open_files = psutil.Process().num_fds
before = open_files()
where = {"runtime": "docker", "state_root": SPEC["state_root"]}
handles = [blocking.create(**SPEC)]
handles += [blocking.attach(SPEC["name"], **where) for _ in range(10)]
assert all(handle.status().healthy for handle in handles)
print(open_files() - before)
blocking.delete(SPEC["name"], **where)
print(open_files() - before)
"""


def test_handles_share_their_connections_and_a_deletion_closes_them(containers):
    # The three lists of an inventory are requested concurrently.
    assert run_application(HANDLES, containers.spec(nodes=1)).split() == ["3", "0"]


@pytest.mark.parametrize("nodes", [1, 3])
def test_the_requests_of_a_reset_do_not_depend_on_the_nodes(containers, monkeypatch, nodes):
    cluster = blocking.create(**containers.spec(nodes=nodes))
    requests = Mock(wraps=transport._encode_request)
    monkeypatch.setattr(transport, "_encode_request", requests)
    cluster.reset()
    # Three for the lock, three for the record, and one for the connections. A late connection needs another one.
    assert requests.call_count in (7, 8)
    cluster.reset()
    requests.reset_mock()
    cluster.reset()
    assert [call.args[0].method for call in requests.call_args_list] == ["GET", "GET"]


@pytest.fixture
def ssh_environment(tmp_path):
    """The environment for an sshd on loopback with the default session limit, which leads to the engine."""
    binaries = PROGRAMS / "ssh/bin"
    if not binaries.exists():
        not_installed("sshd", "further")
    keys = tmp_path / ".ssh"
    keys.mkdir()
    key = keys / "id_ed25519"
    subprocess.run([binaries / "ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    with socket.create_server(("127.0.0.1", 0)) as probe:
        _, port = probe.getsockname()
    (keys / "known_hosts").write_text(f"[127.0.0.1]:{port} {key.with_suffix('.pub').read_text()}")
    (tmp_path / "config").write_text(
        f"ListenAddress 127.0.0.1:{port}\nHostKey {key}\nAuthorizedKeysFile {key}.pub\nStrictModes no\n"
        f"AuthenticationMethods publickey\nPidFile none\nSetEnv DOCKER_HOST={engine_endpoint()}\n"
    )
    # sshd needs a user and an empty directory, which exist only in its mount namespace.
    (tmp_path / "passwd").write_text(f"root:*:0:0::{tmp_path}:/bin/sh\nsshd:*:65534:65534::/:/bin/false\n")
    script = """set -e
        mount --bind passwd /etc/passwd
        mount -t tmpfs -o mode=755 none /var; mkdir /var/empty; ln -s /run /var/run
        exec "$0" -D -E "$PWD/log" -f "$PWD/config"
    """
    log = tmp_path / "log"
    log.touch()
    with subprocess.Popen(["unshare", "--mount", "sh", "-c", script, binaries / "sshd"], cwd=tmp_path) as sshd:
        try:
            until(lambda: "Server listening" in log.read_text() or sshd.poll() is not None)
            assert sshd.poll() is None, log.read_text()
            yield {"HOME": str(tmp_path), "DOCKER_HOST": f"ssh://root@127.0.0.1:{port}"}
        finally:
            sshd.terminate()


OVER_SSH = f"""
import sys, threading

sys.path.append({str(PROGRAMS / "ssh/packages")!r})

import paramiko
from valkey_bootstrap import blocking

block = blocking.cluster(**SPEC)
cluster = block.__enter__()  # it is deleted at exit
[connection] = [thread for thread in threading.enumerate() if isinstance(thread, paramiko.Transport)]
connection.close()
cluster.stop()
cluster.start()
cluster.reset()
cluster.doctor()
print(cluster.status().healthy)
"""


@pytest.mark.thorough
@pytest.mark.root
def test_twelve_nodes_on_an_ssh_engine(containers, ssh_environment):
    assert run_application(OVER_SSH, containers.spec(nodes=12), **ssh_environment) == "True\n"
    containers.assert_nothing_left()
