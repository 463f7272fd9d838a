"""`run --cluster-compat`: its server, its exit codes, and which traffic counts."""

import json
import shlex
import signal
import sys

import pytest

from tests.support.commands.real import Command
from tests.support.commands.rigs import every_mode
from tests.support.commands.shell import run_line
from tests.support.tls import server_with_tls

TOOL = f"{shlex.quote(sys.executable)} -m valkey_bootstrap"
CLEAN = "Cluster check: 0 errors, 0 warnings; 1 command with keys used 1 slot"


def batch(*commands):
    """Return a shell line that runs commands of this tool in one process, and fails if one of them does."""
    lines = shlex.join(json.dumps(shlex.split(command)) for command in commands)
    return f"""test "$(printf '%s\\n' {lines} | {TOOL} batch | grep -c '"exit_code": 0')" = {len(commands)}"""


def check(command, script, *flags):
    """Return the exit code and the lines of stderr."""
    done = command("run", "--cluster-compat", *flags, "--", "sh", "-c", script)
    return done.returncode, done.stderr.splitlines()


@pytest.mark.core("process")
def test_errors_are_reported_after_all_other_output_without_values(rig):
    code, lines = check(rig, batch("cli MSET a s3cret b s3cret", "cli KEYS *"))
    assert code == 7
    assert {"     1x  MSET  a  b", "     1x  KEYS  *"} < set(lines[-7:])
    assert lines[-1] == "Cluster check: 1 error, 1 warning; 1 command with keys used 2 slots"


def test_the_exit_code_of_a_failed_command_comes_first(command):
    code, lines = check(command, f"{TOOL} cli MGET a b; exit 3", "--progress", "json")
    assert code == 3
    assert "MGET  a  b" in [json.loads(line) for line in lines][-1]["message"]
    command.assert_nothing_left()


def test_own_traffic_neither_counts_nor_causes_findings(rig, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text("""MSET a 1 b 2\nEVAL "return redis.call('set', 'c', 3)" 0\nSELECT 2\nSET d 4\n""")
    own = ("status", "doctor", "reset", f"save {tmp_path}/backup", "reset --empty", f"load {seed}", "call DBSIZE")
    code, lines = check(rig, batch(*own), "-q", "--from", seed)
    assert code == 5
    assert "error: no command with a key reached the server" in lines
    assert lines[-1] == "Incomplete cluster check: 0 errors, 0 warnings; 0 commands with keys used 0 slots"


def test_reuse_a_password_and_tls(command, tmp_path):
    flags = ("--reuse", "--generate-password", "--tls", "--server", server_with_tls("redis-7.0"))
    try:
        assert check(command, batch("cli RENAMENX a b"), *flags)[1][-1].startswith("Cluster check: 1 error")
        code, lines = check(command, batch("reset", "cli GET a"), *flags)
        assert (code, lines[-1]) == (0, CLEAN)
        assert "reused" in "\n".join(lines).lower()
    finally:
        command.ok("delete", "--orphans")


@every_mode
def test_the_table_applies_without_its_name_and_layout(command, tmp_path, mode):
    layout = {"cluster": 'primaries = 3\nzones = ["a", "b"]', "standalone": "replicas = 1", "sentinel": "quorum = 2"}
    (tmp_path / "seed.txt").write_text("SET stock 10\n")
    (tmp_path / "pyproject.toml").write_text(
        f'[tool.valkey-bootstrap]\nname = "dev"\nmode = "{mode}"\n{layout[mode]}\nfrom = "seed.txt"\n'
        'url_env = "CACHE_URL"\nsettings = { cluster-databases = 4 }\n'
    )
    script = f'echo "$VALKEY_CLUSTER_NAME/$VALKEY_REPLICAS/"; {TOOL} cli "$CACHE_URL" GET stock; {TOOL} cli SELECT 3'
    env = command.env() | {"VALKEY_BOOTSTRAP_MODE": "cluster", "VALKEY_BOOTSTRAP_NODES": "3"}
    done = run_line(f"{TOOL} run -q --cluster-compat -- sh -c {shlex.quote(script)}", env=env, cwd=tmp_path)
    names, stock, *_, summary = done.stdout.splitlines()
    assert (done.returncode, names[:3], names[-2:], stock, summary) == (0, "vb-", "//", "10", CLEAN), done.stdout


@pytest.mark.parametrize("flag", ["--nodes=3", "--mode=standalone", "--name=dev", "--primaries=3", "--sentinel-auth"])
def test_a_layout_flag_is_refused(command, flag):
    stderr = command.fails(2, "run", "--cluster-compat", flag, "true")
    assert f"cannot be combined with {flag.partition('=')[0]} " in stderr


@pytest.mark.parametrize("disruption", ["cli CLIENT KILL TYPE normal", "restart"])
def test_a_lost_stream_makes_the_check_incomplete(command, disruption):
    code, lines = check(command, batch("cli GET a", disruption, "cli MGET a b"), "-q")
    assert code == 5
    assert "closed the connection" in lines[-2]
    assert lines[-1].startswith("Incomplete cluster check")


def test_a_user_without_monitor_is_refused_before_the_command_runs(command, tmp_path):
    (tmp_path / "users.acl").write_text("user default on nopass ~* &* +@all -monitor\n")
    code, lines = check(command, f"touch {tmp_path}/ran", "-q", "--acl-file", tmp_path / "users.acl")
    assert (code, (tmp_path / "ran").exists()) == (5, False)
    assert "+monitor" in lines[-1]
    command.assert_nothing_left()


def test_ctrl_c_prints_the_report(command):
    with command.start("run", "--cluster-compat", "sh", "-c", f"{TOOL} cli DEL a b; exec sleep 600") as process:
        assert process.stdout.readline() == "0\n"
        process.send_signal(signal.SIGINT)
        _, stderr = process.communicate(timeout=60)
    assert process.returncode == 130
    assert stderr.splitlines()[-1].startswith("Cluster check: 1 error")


def test_commands_after_a_large_value_are_checked(command):
    client = "import os, redis; r = redis.from_url(os.environ['VALKEY_URL']); r.mset({'a': os.urandom(10**6), 'b': 1})"
    code, lines = check(command, shlex.join([sys.executable, "-c", f"{client}; r.delete('c', 'd')"]), "-q")
    assert code == 7
    assert {"     1x  MSET  a  b", "     1x  DEL  c  d"} < set(lines)


def test_nested_runs_add_to_one_report_unless_they_ask_for_a_layout(command: Command):
    nested = f"{TOOL} run -q -- {TOOL} cli MGET a b"
    on_a_cluster = f"{TOOL} run -q --nodes 1 -- {TOOL} cli CLUSTER KEYSLOT a"
    standalone = nested.replace("-q", "-q --mode standalone")
    code, lines = check(command, f"{nested} && {standalone} && {on_a_cluster}", "-q")
    assert (code, lines[-1].partition(";")[0]) == (7, "Cluster check: 1 error, 0 warnings")
    assert [line for line in lines if "MGET" in line] == ["     2x  MGET  a  b"]
    command.assert_nothing_left()


def test_a_nested_run_with_replicas_makes_the_check_incomplete(command):
    nested = f"{TOOL} run -q --mode standalone --replicas 1 -- {TOOL} cli MGET a b"
    code, lines = check(command, f"{TOOL} cli GET a && {nested}", "-q")
    assert code == 5
    assert "a nested `run` was not checked" in lines[-2]
