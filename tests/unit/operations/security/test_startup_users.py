"""The users with which a server loads its AOF, and the ACL roles of Valkey 9.2. `ACL_LIST` is a reply of 9.2.2."""

import pytest

from valkey_bootstrap.operations.nodes.startup_users import choose_startup_users, without_startup_rules
from valkey_bootstrap.operations.security.acl_file import complete_acl_file, render_acl_file, users_at_start
from valkey_bootstrap.operations.security.rewritten_users import parse_users
from valkey_bootstrap.planning.server_versions import checks_acl_on_replay
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.reconcile.rules.users import (
    UNRESTRICTED_RULES,
    acl_sync_commands,
    differing_users,
    parse_acl_list,
)
from valkey_bootstrap.reconcile.users import read_node_users, validate_rules

ACL_LIST = [
    "role reader ~pub:* resetchannels -@all +get",
    "user bob on nopass resetchannels -@all role=reader",
    "user default on nopass ~* &* +@all",
]
OPEN = {"default": UNRESTRICTED_RULES}
DISABLED = "user default off ~* &* +@all"


def startup_lines(text, admin="app", *, is_checked=True):
    users = choose_startup_users(users_at_start(text.encode()), admin, is_checked=is_checked)
    return render_acl_file(users).decode().splitlines()


@pytest.mark.parametrize(
    "rules", ["off", "off resetchannels -@all", "off nopass ~* +get", "on >a reset", "~* +@all db=0"]
)
def test_a_disabled_default_gets_all_permissions_and_no_way_in(rules):
    assert startup_lines(f"user default {rules}", is_checked=False) == [DISABLED]
    assert complete_acl_file(f"user default {rules}", "default", UNRESTRICTED_RULES).decode() == f"{DISABLED}\n"


@pytest.mark.parametrize(
    "rules", ["on nopass ~* +@all", "on nopass allkeys &news allcommands", "off nopass ~* &* +@all"]
)
def test_a_default_that_may_write_everything_is_left_alone(rules):
    assert startup_lines(f"user default {rules}") == [f"user default {rules}"]


@pytest.mark.parametrize(("admin", "switch"), [("app", "off"), ("default", "on")])
def test_a_restricted_default_is_replaced_only_where_a_replay_is_checked(admin, switch):
    line = "user default on nopass ~* +@all -flushall"
    lines = startup_lines(line, admin)
    assert lines == [
        f"user default {switch} nopass ~* &* +@all",
        "user valkey-bootstrap:real:default ~* +@all -flushall",
    ]
    assert startup_lines("\n".join(lines), admin) == lines, "after a kill"
    assert without_startup_rules(users_at_start("\n".join(lines).encode())) == users_at_start(line.encode())
    assert startup_lines(line, admin, is_checked=False) == [line]


def test_the_real_rules_are_also_found_as_a_server_lists_them():
    lines = ["user default off nopass ~* &* +@all", "user valkey-bootstrap:real:default off ~pub:* -@all +get"]
    assert without_startup_rules(parse_acl_list(lines)) == parse_acl_list(["user default on nopass ~pub:* -@all +get"])


@pytest.mark.parametrize(
    ("flavor", "checking", "fixed"),
    [
        (
            "valkey",
            [(7, 2, 14), (8, 0, 10), (8, 1, 9), (9, 0, 5), (9, 1, 1)],
            [(7, 2, 15), (8, 1, 10), (9, 1, 2), (9, 2, 0)],
        ),
        ("redis", [(7, 0, 15), (8, 2, 9), (8, 4, 3)], [(8, 4, 4), (8, 6, 0), (8, 12, 2)]),
    ],
)
def test_the_releases_that_check_a_replay(flavor, checking, fixed):
    versions = (*checking, *fixed)
    assert [
        each for each in versions if checks_acl_on_replay(ServerInfo(path="server", flavor=flavor, version=each))
    ] == checking


def test_connections_are_closed_before_a_disabled_default_gets_permissions():
    commands = [" ".join(command) for command in acl_sync_commands(OPEN, users_at_start(DISABLED.encode()))]
    assert commands == [
        "ACL SETUSER default off",
        "CLIENT KILL USER default",
        "ACL SETUSER default reset off ~* &* +@all",
    ]


def test_the_permissions_of_a_disabled_default_are_no_manual_change():
    assert differing_users(parse_acl_list(["user default off resetchannels -@all"]), parse_acl_list([DISABLED])) == []


def test_a_rewritten_configuration_keeps_its_roles():
    users = parse_users("\n".join(["port 1", *ACL_LIST]).encode(), OPEN)
    assert render_acl_file(users).decode().splitlines() == ACL_LIST


def test_a_role_that_a_file_lacks_is_empty():
    assert "role reader" in startup_lines(ACL_LIST[1])


def test_a_role_exists_for_as_long_as_a_user_has_it():
    users = parse_acl_list(ACL_LIST)
    assert [command[1:3] for command in acl_sync_commands(OPEN, users)] == [("SETROLE", "reader"), ("SETUSER", "bob")]
    assert [command[1:] for command in acl_sync_commands(users, OPEN)] == [("DELUSER", "bob"), ("DELROLE", "reader")]


class RecordedServer:
    def __init__(self, lines):
        self.lines = lines
        self.received = []

    async def read(self, _node, *commands):
        self.received += commands
        return [self.lines if command == ("ACL", "LIST") else "OK" for command in commands]


async def test_roles_are_read_with_the_users():
    assert list(await read_node_users("shop0", RecordedServer(ACL_LIST))) == ["role reader", "bob", "default"]


async def test_roles_are_validated_without_touching_the_real_ones():
    trial = "valkey-bootstrap:trial:"
    server = RecordedServer([
        f"role {trial}reader ~pub:* resetchannels -@all +get",
        f"user {trial}bob off nopass resetchannels -@all role={trial}reader",
    ])  # fmt: skip
    users = parse_acl_list(reversed(ACL_LIST[:2]))
    assert (await validate_rules("shop0", server, users)).users == users
    assert [command[1] for command in server.received] == ["SETROLE", "SETUSER", "LIST", "DELUSER", "DELROLE"]
    assert all(command[2].startswith(trial) for command in server.received if command[2:])
