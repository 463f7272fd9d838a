"""Commands that change users can be killed after any step, and be repeated."""

import itertools

import pytest


@pytest.mark.slow
@pytest.mark.parametrize("flags", [(), ("--user", "admin")], ids=["same login", "other login"])
def test_a_killed_change_of_users_locks_nothing_out(command, tmp_path, flags):
    users = tmp_path / "users.acl"
    users.write_text("user app on >secret ~* &* +@all")
    for changes in itertools.count():
        command.ok("--nodes", 2, "--replicas", 1, "--generate-password")
        killed = command.killed_after(changes, "set", "--acl-file", users, *flags)
        command.ok("status", "--exit-code")
        command.ok("restart")
        command.ok("set", "--acl-file", users, *flags)
        assert "manually" not in command("restart").stderr
        listed = {user["name"]: user["enabled"] for user in command.json("set")["users"]}
        assert listed == ({"admin": True, "app": True, "default": False} if flags else {"app": True, "default": True})
        command.ok("delete", "valkey")
        if not killed:
            break
    assert changes > 3


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("--user app", "--user needs --acl-file"),
        ("--node 0 hz=1", "--node needs --keep-users"),
        ("--keep-users hz=1", "each require a separate command"),
        ("--acl-file a --password-file b", "set the password first"),
        ("user=app", "--acl-file FILE"),
    ],
)
def test_flags_that_do_not_fit(command, line, words):
    command.ok("--nodes", 1)
    assert words in command.fails(2, "set", *line.split())
