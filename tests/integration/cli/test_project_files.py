"""An error about a user's file uses the user's words, and names a way that works."""

import re
import shlex

import pytest

from tests.support.network.free_ports import free_block
from tests.support.raw_client import ask

pytestmark = pytest.mark.servers


def test_the_flags_for_a_sentinel_conf_create_its_group(processes, tmp_path):
    port = free_block(6)
    file = tmp_path / "sentinel.conf"
    file.write_text(
        f"port {port + 3}\nsentinel monitor orders redis {port} 1\nsentinel auth-pass orders hunter2\n"
        "sentinel down-after-milliseconds orders 3000\nsentinel resolve-hostnames yes\n"
    )
    message = processes.error(2, "bad-config", "create", "--config", file)
    assert "hunter2" not in message
    (tmp_path / "password").write_text("hunter2")
    flags = re.search(r"(--mode .*) FILE`", message)[1]
    processes.ok("create", *shlex.split(flags), tmp_path / "password")
    reply = ask(port + 3, "SENTINEL", "MASTER", "orders")
    known = dict(zip(reply[::2], reply[1::2], strict=True))
    assert (known["port"], known["quorum"], known["down-after-milliseconds"]) == (str(port), "1", "3000")


def test_an_acl_file_that_disables_the_default_user(processes, tmp_path):
    (tmp_path / "acl").write_text("user default off\nuser admin on >secret ~* &* +@all\n")
    (tmp_path / "password").write_text("secret")
    create = ("create", "--nodes", 1, "--acl-file", tmp_path / "acl", "--password-file", tmp_path / "password")
    assert "(admin) has all permissions, choose it with --user" in processes.error(5, "login-failed", *create)
    processes.ok(*create, "--user", "admin")


def test_keep_going_skips_lines_that_cannot_be_parsed(processes, tmp_path):
    file = tmp_path / "seed.txt"
    load = ("load", file, "--keep-going")
    processes.ok("create", "--mode", "standalone")
    for text in ('SELECT "1\nSET a 1\n', "<html>\n"):
        file.write_text(text)
        processes.error(2, "bad-source", *load)
    file.write_text("MULTI\nSET a 1\nEXEC\n")
    assert "does not support transactions" in processes.error(2, "bad-source", *load)
    file.write_text('SET a 1\nSET b "a "good" film"\n// a comment\nSET c 3\n')
    processes.error(2, "bad-source", "load", file)
    assert "cannot be parsed" in processes.ok(*load, "--dry-run")
    assert processes.ask(processes.node(0), "DBSIZE") == 0
    assert "2 lines failed; all other lines ran" in processes.error(5, "refused", *load)
    assert sorted(processes.ask(processes.node(0), "KEYS", "*")) == ["a", "c"]
