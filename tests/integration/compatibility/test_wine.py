"""The README on Python for Windows under wine, with the stand-in for Docker Desktop behind a named pipe."""

import json
import re
import shlex

import pytest

from tests.support.commands.rigs import every_mode
from tests.support.commands.wine import open_windows
from tests.support.engine.containers import image_of
from tests.support.engine.desktop import desktop_engine, laptop_rig
from tests.support.paths import PROJECT
from valkey_bootstrap.planning.spec_fields import DEFAULT_IMAGE

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.slow,
    pytest.mark.docker,
    pytest.mark.root,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("wine"),
]

README = (PROJECT / "README.md").read_text()
NO_ENGINE = {"DOCKER_HOST": "npipe:////./pipe/no_engine"}

PING_FROM_NODE = """
const url = new URL(process.env.REDIS_URL ?? process.env.VALKEY_URL);
require("net").connect(url.port, url.hostname).on("data", (reply) => {
  console.log(String(reply));
  process.exit();
}).write("PING\\r\\n");
"""

CHECK_LOCKS_AND_PORTS = """
import socket, subprocess
from valkey_bootstrap.reconcile.journal import Journal, read_entries
from valkey_bootstrap.runtimes.owners import has_owner_exited, owner_info
from valkey_bootstrap.runtimes.local_ports import busy_ports

journal = Journal("save", {"first": {}}, [])
journal.add({"second": {}})
assert [entry.active for entry in read_entries()] == [True]
journal.release()
assert [entry.active for entry in read_entries()] == [False]
journal.delete()
assert read_entries() == []

with subprocess.Popen(["python", "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE) as child:
    owner = owner_info(child.pid)
    assert not has_owner_exited(owner)
assert has_owner_exited(owner)

with socket.create_server(("127.0.0.1", 0)) as listener:
    port = listener.getsockname()[1]
    assert busy_ports([port]) == (port,)
"""


@pytest.fixture(scope="module")
def windows(engine, tmp_path_factory):
    root = tmp_path_factory.mktemp("windows")
    with desktop_engine(engine) as desktop:
        desktop.client.images.get(image_of("valkey-9.1")).tag(DEFAULT_IMAGE)
        on_laptop = laptop_rig(desktop, root, "cluster").command.prefix
        with open_windows(root, f"{desktop.directory}/sock", on_laptop) as opened:
            yield opened
        assert desktop.client.containers.list(all=True) == []


def test_the_commands_of_the_readme(windows):
    (windows.directory / "package.json").write_text('{"scripts": {"test": "node ping.js"}}')
    (windows.directory / "ping.js").write_text(PING_FROM_NODE)
    lines = re.findall(r"(?m)^valkey-bootstrap .*", README)
    output = "".join(windows.run(*shlex.split(line, comments=True)).stdout for line in lines)
    windows.cli("delete", "--orphans")  # the cluster of `run --reuse`
    assert "\nOK\n" in output
    assert output.count("+PONG") == 3


def test_the_failover_test_of_the_readme(windows):
    code, _embedding = re.findall(r"(?ms)^```python\n(.*?)^```", README)
    (windows.directory / "test_orders.py").write_text(code)
    assert "1 passed" in windows.run("pytest", "test_orders.py").stdout


@every_mode
def test_the_everyday_commands(windows, mode):
    """Without --tls: `cryptography` needs a system library that wine 8 lacks."""
    (windows.directory / "seed.txt").write_bytes(b"SET greeting hello\r\n")
    backup = rf"C:\my backups\{mode}"
    shape = ("--mode", mode, "--nodes", "2", "--replicas", "1")
    windows.cli("create", "shop", *shape, "--generate-password", "--from", "seed.txt")
    try:
        windows.cli("set", "maxmemory=100mb")
        windows.cli("cli", "SET", "order", "paid")
        windows.cli("save", "shop", backup)
        windows.cli("reset", "shop")
        windows.cli("load", "shop", backup, "--replace")
        windows.cli("kill", "shop0", "--promote")
        windows.cli("heal", "shop")
        windows.cli("failover", "shop0")
        windows.cli("status", "--exit-code")
        assert windows.cli("cli", "GET", "order").stdout == "paid\n"
    finally:
        windows.cli("delete", "shop")


def test_commands_on_an_address_need_no_engine(windows):
    address = "127.0.0.1:7000"
    windows.cli("create", "other", "--nodes", "1", "--replicas", "0", "--base-port", "7000")
    try:
        windows.cli("doctor", address, **NO_ENGINE)
        windows.cli("save", "-c", address, "backup", **NO_ENGINE)
    finally:
        windows.cli("delete", "other")
    assert "connection refused" in windows.cli("status", address, exit_code=5, **NO_ENGINE).stderr


def test_a_batch_file_gets_its_arguments_as_text(windows):
    (windows.directory / "show.py").write_text("import json, sys; print(json.dumps(sys.argv[1:])); sys.exit(42)")
    (windows.directory / "show.cmd").write_text("@python show.py %*\r\n")
    arguments = ["two words", "a&echo b", "a|b", ">file", "^a", "(a)", "", "!PATH!", "C:\\my files\\", "é"]
    done = windows.cli("run", "--mode", "standalone", "--", r".\show", *arguments, exit_code=42)
    assert json.loads(done.stdout) == arguments


def test_batch_replies_in_utf_8_and_continues_after_a_failure(windows):
    requests = [["cli", "SET", "a key", "é✓"], ["cli", "GET", "a key"], ["load", "-"], ["reset"], ["cli", "DBSIZE"]]
    (windows.directory / "requests").write_text("".join(f"{json.dumps(args)}\r\n" for args in requests))
    send = "import subprocess; subprocess.run('valkey-bootstrap batch', input=open('requests', 'rb').read())"
    done = windows.cli("run", "-q", "--mode", "standalone", "--", "python", "-c", send)
    replies = [(reply["exit_code"], reply["stdout"]) for reply in map(json.loads, done.stdout.splitlines())]
    assert replies == [(0, "OK\n"), (0, "é✓\n"), (2, ""), (0, ""), (0, "0\n")]


def test_a_missing_named_pipe_means_no_engine(windows):
    assert "(no-engine)" in windows.cli("create", exit_code=3, **NO_ENGINE).stderr


def test_held_files_exited_owners_and_busy_ports_are_detected(windows):
    windows.run("python", "-c", CHECK_LOCKS_AND_PORTS)
