"""`cli`, the command-line client, compared with valkey-cli."""

import os
import pty
import select
import shlex
import signal
import subprocess
from contextlib import closing, contextmanager
from itertools import pairwise

import pytest

from tests.support.commands.rigs import every_mode, open_rig
from tests.support.commands.shell import run_line
from tests.support.engine.containers import run_in_terminal
from tests.support.external_servers import ExternalServers
from tests.support.raw_client import ask

pytestmark = pytest.mark.xdist_group("cli-client")

SCRIPT = rb"""FLUSHALL
SET {a}text "two\nlines \"\\ \x00\xff\xc3\xa9\x1b"
GET {a}text
SET {a}ok OK
MGET {a}ok {a}missing
TYPE {a}ok
GET {a}missing
RPUSH {a}list 1 2 3 4 5 6 7 8 9 10 ""
LRANGE {a}list 0 -1
LRANGE {a}missing 0 -1
XADD {a}stream 1-1 field value
XRANGE {a}stream - +
NONSENSE
MULTI
INCR {a}ok
INCR {a}number
EXEC
"""


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """Two primaries with replicas. The key `b` is on node 0, and `a` is on node 1."""
    with open_rig("process", tmp_path_factory.mktemp("cli") / "state") as rig:
        rig.ok("--nodes", 4, "--replicas", 1, "--set", "cluster-databases=4", "--set", "notify-keyspace-events=EA")
        yield rig


def pipe(rig, script, *args):
    argv = rig.command.argv("cli", *args)
    return subprocess.run(argv, input=script, env=rig.command.env(), capture_output=True, timeout=120, check=False)


def replies(rig, script, *args):
    return pipe(rig, script.replace("; ", "\n").encode(), *args).stdout.decode().split()


@pytest.mark.parametrize(
    ("script", "hint"),
    [
        (b"RPUSH text a\rRPUSH text b\r", b"LF or CRLF"),
        ("PING\nRPUSH text Zoë\n".encode("cp1252"), b"line 2; the lines before it have run"),
        (b"# a; b\nRPUSH text a # b\n", b"a comment after the command on line 2"),
        (rb'RPUSH text "Zo\u00eb"', rb"unsupported escape `\u`"),
    ],
    ids=["CR", "cp1252", "comment", "escape"],
)
def test_piped_lines_are_refused_like_those_of_a_command_file(shop, script, hint):
    done = pipe(shop, script)
    assert (done.returncode, hint in done.stderr) == (2, True)
    assert pipe(shop, "EXISTS text\r\nECHO Zoë\r\n".encode("utf-8-sig")).stdout.decode().split() == ["0", "Zoë"]


@contextmanager
def prompt(rig):
    """Run `cli` in a terminal. Yield its process, and a function that types keys and waits for some output."""
    ours, theirs = pty.openpty()
    unread = ""

    def type_keys(keys, *expected):
        nonlocal unread
        os.write(ours, keys.encode())
        for text in expected:
            while text not in unread:
                assert select.select([ours], [], [], 60)[0], unread
                unread += os.read(ours, 4096).decode()
            _, _, unread = unread.partition(text)

    streams = dict.fromkeys(("stdin", "stdout", "stderr"), theirs)
    with subprocess.Popen(rig.command.argv("cli"), env=rig.command.env(), **streams) as process:
        try:
            type_keys("", f"{rig.name}> ")
            yield process, type_keys
            type_keys("exit\n")
            assert process.wait(60) == 0
        finally:
            process.kill()
            os.close(ours)
            os.close(theirs)


@pytest.mark.core
@pytest.mark.parametrize("flags", [(), ("--no-raw",)])
def test_replies_look_as_in_valkey_cli(shop, valkey_cli, flags):
    theirs = subprocess.run(
        [valkey_cli, "-p", str(shop.ports()[1]), *flags], input=SCRIPT, capture_output=True, check=True
    )
    ours = pipe(shop, SCRIPT, *flags)
    assert (ours.stdout, ours.stderr, ours.returncode) == (theirs.stdout, b"", 5)


def test_keys_of_all_primaries_in_the_selected_database(shop):
    script = "FLUSHALL; SET a 1; SET b 2; DBSIZE; KEYS *; SCAN 0; SCAN 1; SELECT 0; DBSIZE"
    assert " ".join(replies(shop, script, "valkey", "--db", 2)) == "OK OK OK 2 b a 1 b 0 a OK 0"
    assert shop.ok("cli", f"redis://127.0.0.1:{shop.ports()[0]}/2", "get", "a") == "1\n"
    assert shop.ok("cli", "--node", 1, "-n", 2, "KEYS", "*") == "a\n"
    assert "rejected `SELECT`" in shop.error(5, "refused", "cli", "--db", 9, "FLUSHDB")


def test_a_replica_serves_reads_after_readonly(shop):
    shop.ok("cli", "FLUSHALL")
    shop.await_replicas()
    shop.ok("cli", "SET", "a", "1")
    shop.await_replicas()
    [replica] = [node["name"] for node in shop.nodes() if node["primary"] == "valkey1"]
    result = pipe(shop, b"GET a\nREADONLY\nGET a\n", "--node", replica)
    assert (result.stdout, result.stderr) == (b"1\nOK\n1\n", b"-> Redirected to valkey1\n")


def test_no_command_escapes_its_transaction(shop):
    words = replies(
        shop, "FLUSHALL; MULTI; SET a 1; SET b 1; EXEC; WATCH a; SET a 2; MULTI; SET a 3; EXEC; KEYS *; GET a"
    )
    assert "EXECABORT" in words
    assert words[-2:] == ["a", "2"]


def test_msetex_stores_only_keys_that_can_be_read(shop):
    """Valkey 9.1.0 accepts it on any node. The keys `b` and `c` are on one node, but in different slots."""
    pipe(shop, b"FLUSHALL")
    for key in "ab":
        assert shop.ok("cli", "msetex", 1, key, 1, "EX", 100).strip() == "1"
    assert replies(shop, "MSETEX 2 {a}1 2 {a}2 3; MGET a {a}1 {a}2; GET b", "--node", 0) == ["1", "1", "2", "3", "1"]
    for key in "ab":
        script = f"MULTI; MSETEX 1 {key} 4; INCR {key}; MSETEX 1 {key} 6 NX; EXEC"
        assert replies(shop, script) == ["OK", "QUEUED", "QUEUED", "QUEUED", "1", "5", "0"]

    pipe(shop, b"FLUSHALL")
    assert "CROSSSLOT" in replies(shop, "MSETEX 2 b 1 c 1")
    assert "EXECABORT" in replies(shop, "MULTI; SET b 1; MSETEX 1 a 1; EXEC")
    assert "CROSSSLOT" in replies(shop, "MULTI; SET b 1; MSETEX 1 c 1; EXEC")
    assert replies(shop, "DBSIZE") == ["0"]


def test_ask_redirections_are_followed(shop):
    shop.ok("hold-slot", "--key", "a")
    try:
        assert replies(shop, "SET {a}new 1; GET {a}new") == ["OK", "1"]
    finally:
        shop.ok("heal")


@pytest.mark.parametrize("command", ["SUBSCRIBE x news", "SUBSCRIBE __keyevent@0__:set", "MONITOR"])
def test_messages_are_streamed_from_all_primaries_once(shop, command):
    expected = ["a", "b"]
    with shop.start("cli", *command.split()) as process:
        try:
            assert process.stderr.readline().startswith("Reading messages")
            replies(shop, "PUBLISH news a; PUBLISH news b" if "news" in command else "SET a a; SET b b")
            last_words = (line.split()[-1].strip('"') for line in process.stdout)
            received = (word for word in last_words if word in expected)
            assert sorted([next(received), next(received)]) == expected
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130


def test_monitor_shows_a_line_that_exceeds_the_buffer(shop):
    with shop.start("cli", "MONITOR") as process:
        try:
            assert process.stderr.readline().startswith("Reading messages")
            with shop.client() as client:
                client.set("picture", bytes(10**6))
            line = next(line for line in process.stdout if '"picture"' in line)
            assert line.endswith('"' + r"\x00" * 10**6 + '"\n')
        finally:
            process.send_signal(signal.SIGINT)
        assert process.wait(60) == 130


def test_bad_input_stops_a_script(shop):
    result = pipe(shop, b'\xef\xbb\xbf# comment\r\nPING\r\nSET a "b\nPING\n')
    assert (result.returncode, result.stdout, b"line 3" in result.stderr) == (2, b"PONG\n", True)
    shop.error(2, "usage", "cli", "HELLO", 3)
    shop.error(5, "no-answer", "cli", "--timeout", 0.1, "BLPOP", "empty", 0)


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_the_prompt_survives_ctrl_c_and_a_failover(rig):
    rig.ok("--nodes", 2, "--replicas", 1, "--tls", "--generate-password")
    with prompt(rig) as (process, type_keys):
        type_keys("NCR a\x01I\n", "(integer) 1", "> ")  # Ctrl-A moves to the start of the line
        type_keys("SUBSCRIBE news\n", "Reading messages")
        process.send_signal(signal.SIGINT)
        type_keys("", "> ")
        type_keys("INCR a\n", "(integer) 2", "> ")
        rig.ok("failover", 1)
        type_keys("INCR a\n", "(integer) 3", "> ")
        type_keys("MULTI\n", "(TX)> ")
        rig.ok("cli", "CLIENT", "KILL", "TYPE", "normal")
        rig.ok("cli", "--node", 0, "CLIENT", "KILL", "TYPE", "normal")
        type_keys("INCR a\n", "error:", f"{rig.name}> ")
    assert rig.ok("cli", "GET", "a") == "3\n"


@every_mode
def test_the_printed_commands_work_without_valkey_cli(processes, tmp_path):
    rig = processes
    program = shlex.join(rig.command.argv())
    env = rig.command.env() | {"PATH": str(tmp_path), "VALKEY_BOOTSTRAP_PROGRAM": program}

    def run(line):
        return subprocess.run(
            line, shell=True, env=env, input="PING", capture_output=True, text=True, check=True
        ).stdout

    _, _, table = run(f"{program} --nodes 2 --replicas 1 --generate-password").partition("\n\n")
    commands = dict(line.split(maxsplit=1) for line in table.splitlines())
    assert commands["url"] == f"redis://127.0.0.1:{rig.ports()[0]}"
    assert run(commands["shell"]) == "PONG\n"
    if rig.mode == "cluster":
        assert run(f"(echo READONLY; echo GET key) | {commands['shell']} --node 1") == "OK\n\n"
    if rig.mode == "sentinel":
        assert run(commands["sentinel"]) == f"127.0.0.1\n{rig.ports()[0]}\n"


def test_external_servers_and_sentinels(command, tmp_path):
    with closing(ExternalServers(tmp_path / "external")) as servers:
        server = servers.start("requirepass", "secret", cluster=False)
        sentinel = servers.start_sentinel(f"monitor main 127.0.0.1 {server.port} 1")
        ask(server.port, "SET", "a", "1", password="secret")
        assert command.ok("cli", f"redis://:secret@{server.address}", "KEYS", "*") == "a\n"
        assert command.ok("cli", "--node", sentinel.address, "SENTINEL", "SET", "main", "quorum", 2) == "OK\n"


def test_a_command_without_a_key_goes_to_the_named_address(shop):
    for port in shop.ports():
        assert replies(shop, "CONFIG GET port; FLUSHALL; SET a 1; SET b 2; DBSIZE", f"localhost:{port}") == [
            "port",
            str(port),
            "OK",
            "OK",
            "OK",
            "2",
        ]


def test_flushall_empties_nothing_if_a_primary_is_down(processes):
    processes.ok("--nodes", 2)
    processes.ok("cli", "SET", "b", "1")
    processes.ok("stop", "--node", 1)
    assert processes("cli", "FLUSHALL").returncode == 5
    assert processes.ok("cli", "--node", 0, "DBSIZE") == "1\n"


@contextmanager
def forbidding(port, name):
    ask(port, "ACL", "SETUSER", "default", f"-{name}")
    try:
        yield
    finally:
        ask(port, "ACL", "SETUSER", "default", "+@all")


@pytest.mark.parametrize("primary", [0, 1])
def test_the_error_of_any_primary_fails_flushall(shop, primary):
    with forbidding(shop.ports()[primary], "flushall"):
        result = shop("cli", "FLUSHALL")
    assert (result.returncode, result.stdout.split()[0]) == (5, "NOPERM")
    assert f"failed on valkey{primary}," in result.stderr


@pytest.mark.parametrize(
    ("script", "code"),
    [
        (b"MULTI\nSET a x\n", 5),
        (b"MULTI\nSET a x\nINCR a\nEXEC\n", 5),
        (b"MULTI\nSET a 1\nINCR a\nEXEC\nMULTI\nDISCARD\n", 0),
    ],
)
def test_an_unfinished_or_failed_transaction_fails_a_script(shop, script, code):
    assert pipe(shop, script).returncode == code


def test_wait_goes_to_every_node_that_was_written_to(processes):
    processes.ok("--nodes", 3, "--replicas", 0)
    processes.ok("add-node", "--replica-of", 0)  # `b` has a replica, and `a` has none
    replicas_after = {
        "SET a 1; GET b": "0",
        "SET b 1; GET a": "1",
        "SET a 1; SET b 1": "0",
        "SET a 1; RESET; GET a; SET b 1": "1",
        "SET b 1; XGROUP CREATE {a}stream group $ MKSTREAM; SET b 2": "0",
        "SET b 1; MULTI; SET a 1; EXEC": "0",
        "SET b 1; MULTI; SET a 1; DISCARD": "1",
        "FLUSHALL": "0",
    }
    script = ""
    for commands, replicas in replicas_after.items():
        script += f"{commands}; ECHO replicas; WAIT 1 {50_000 if replicas == '1' else 100}; RESET; "
    words = replies(processes, script)
    assert [word for label, word in pairwise(words) if label == "replicas"] == list(replicas_after.values())
    with forbidding(processes.ports()[0], "command"):
        assert replies(processes, "SET a 1; GET b; WAIT 1 100; WAITAOF 0 1 100")[-3::2] == ["0", "0"]


def test_wait_leaves_out_a_former_primary_and_a_closed_connection(processes):
    processes.ok("--nodes", 4, "--replicas", 1)
    with prompt(processes) as (_, type_keys):
        type_keys("set a 1\n", "OK", "> ")
        processes.ok("failover", 1)
        type_keys("set a 2\n", "OK", "> ")
        type_keys("wait 1 50000\n", "writes to valkey1: it is no longer a primary", "(integer) 1", "> ")
        processes.ok("call", "CLIENT", "KILL", "TYPE", "normal")
        type_keys("set b 1\n", "OK", "> ")
        type_keys("wait 1 50000\n", "their connection was closed", "(integer) 1", "> ")


def test_config_set_names_its_one_node_at_a_terminal(shop):
    with prompt(shop) as (_, type_keys):
        type_keys("config set hz 10\n", "This changed only valkey0", "set valkey KEY=VALUE", "> ")
    assert shop("cli", "CONFIG", "SET", "hz", 10).stderr == ""


@pytest.mark.docker
def test_the_result_fits_a_narrow_terminal(containers):
    env = containers.command.env() | {"COLUMNS": "80", "VALKEY_BOOTSTRAP_PROGRAM": "valkey-bootstrap"}
    argv = containers.command.argv("--nodes", 1)
    result = run_in_terminal(f"{shlex.join(argv)} 2>/dev/null", env=env).replace("\r\n", "\n")
    assert "\\\n" not in subprocess.check_output(argv, env=env, text=True), "a pipe gets whole lines"
    # The names of a test's cluster and image are longer than the defaults.
    usual = result.replace(containers.name, "valkey").replace(env["VALKEY_BOOTSTRAP_IMAGE"], "valkey/valkey:9.1")
    assert [line for line in usual.splitlines() if len(line) > 80] == []
    command = result.partition("\nnetwork")[2].partition("\nstatus")[0].replace(" -it ", " ")
    assert subprocess.check_output(f"{command} PING", shell=True, text=True) == "PONG\n"


def test_the_hint_of_load_for_a_function_library_can_be_pasted(processes, tmp_path):
    processes.ok("--nodes", 2, "--replicas", 0)
    library = tmp_path / "my lib.lua"
    library.write_text('#!lua name=shop\nredis.register_function("price", function() return "$1" end)\n')
    stderr = processes.command.fails(2, "load", processes.name, library)
    line = stderr.partition("hint: ")[2].split("`")[1]
    assert f" -c {processes.name} " in line
    assert run_line(line, env=processes.command.env(), cwd=tmp_path).stdout == "shop\n"
    for key in ("a", "b"):  # one on each primary
        assert processes.command.ok("cli", "FCALL", "price", 1, key) == "$1\n"
