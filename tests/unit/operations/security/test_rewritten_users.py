"""Which users a node keeps from a configuration file that its server has rewritten."""

import pytest

from valkey_bootstrap.operations.security.rewritten_users import StoredUsers, parse_users, users_to_keep
from valkey_bootstrap.reconcile.rules.users import DISABLED_RULES, UNRESTRICTED_RULES, AclRules, hash_password

OPEN = {"default": UNRESTRICTED_RULES}


def admin(*passwords):
    return {"default": AclRules.for_admin(passwords)}


def restricted(rule):
    return {"default": AclRules((*UNRESTRICTED_RULES.tokens, rule))}


@pytest.mark.parametrize(
    ("config", "generated", "users"),
    [
        ("user default on nopass sanitize-payload ~* &* +@all", OPEN, OPEN),
        (f'requirepass "old"\nuser default on #{hash_password("new")} ~* &* +@all', OPEN, admin("new")),
        (r'requirepass "caf\xc3\xa9"', OPEN, admin("café")),
        ('requirepass ""', OPEN, OPEN),
        ('requirepass "old"', admin("old", "new"), admin("old", "new")),
        ('requirepass "own"', admin("stored"), admin("own")),
    ],
)
def test_user_lines_come_before_requirepass(config, generated, users):
    assert parse_users(config.encode(), generated) == users


@pytest.mark.parametrize(
    ("saved", "passwords", "kept"),
    [
        (OPEN, [], OPEN),
        (admin("own"), [], None),
        ({"default": DISABLED_RULES}, [], None),
        (restricted("-keys"), [], restricted("-keys")),
        (restricted("-@dangerous"), [], None),
        (OPEN, ["stored"], admin("stored")),
        (admin("old"), ["new", "old"], admin("new", "old")),
        (admin("stored", "own"), ["stored"], admin("stored", "own")),
        (admin("own"), ["stored"], None),
        (admin("new", "own"), ["new", "old"], admin("new", "own")),
        (admin("old", "own"), ["new", "old"], None),
    ],
)
def test_a_node_neither_loses_a_password_nor_locks_the_tool_out(saved, passwords, kept):
    assert users_to_keep(StoredUsers(OPEN, saved), "default", passwords) == kept


def test_an_admin_user_with_few_permissions_is_not_a_lockout():
    written, listed = restricted("-@dangerous"), restricted("-@admin")
    assert users_to_keep(StoredUsers(written, listed), "default", []) == listed
