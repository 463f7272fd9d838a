"""Reads and writes ACL files, which have a line ``user NAME RULE...`` for each user. All functions are pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER, PASSWORD_VARIABLE
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.rules.users import (
    DISABLED_RULES,
    UNRESTRICTED_RULES,
    AclRules,
    Users,
    entry_name,
    entry_words,
    with_replay_rules,
)
from valkey_bootstrap.text import listing

ACL_PASSWORD_HINT = "pass the password from the ACL file to `create` with --password-file"  # noqa: S105 - a hint
_EXAMPLE = "user app on >PASSWORD ~* &* +@all"


class _AclLine(NamedTuple):
    number: int
    tokens: list[str]

    @property
    def user(self) -> str | None:
        """The user or the role that the line defines, or None if it is no such definition."""
        match self.tokens:
            case ["user" | "role" as keyword, name, *_]:
                return entry_name(keyword, name)
            case _:
                return None


def _parse_lines(text: str) -> Iterator[_AclLine]:
    """Yield all lines except blank lines and comments. As in the server, quotes have no special meaning."""
    for number, line in enumerate(text.split("\n"), 1):
        tokens = re.findall(r"[^ \t\r\v\f]+", line)
        if tokens and not tokens[0].startswith("#"):
            yield _AclLine(number, tokens)


def line_numbers(text: str) -> dict[str, int]:
    """Map each user to its line number. Raises `UsageError` if a line defines no user or a duplicate user."""
    numbers: dict[str, int] = {}
    for line in _parse_lines(text):
        if line.user is None:
            raise bad_line_error(line.number, "it does not begin with `user NAME`", f"write lines such as `{_EXAMPLE}`")
        if line.user in numbers:
            hint = "put all rules for a user on one line"
            raise bad_line_error(line.number, f"line {numbers[line.user]} already defines {line.user}", hint)
        numbers[line.user] = line.number
    return numbers


def bad_line_error(number: int, reason: str, hint: str) -> UsageError:
    """Return the error for an invalid line, without quoting the line, which may contain a password."""
    return UsageError(f"line {number} of the ACL file is invalid: {reason}", code="bad-acl-file", hint=hint)


def parse_acl_users(text: str) -> dict[str, AclRules]:
    """Return the users that a file defines, with their rules as written."""
    return {line.user: AclRules(tuple(line.tokens[2:])) for line in _parse_lines(text) if line.user is not None}


def users_at_start(content: bytes) -> dict[str, AclRules]:
    """Return the users of a server that starts with this file."""
    return {DEFAULT_USER: UNRESTRICTED_RULES, **parse_acl_users(content.decode(errors="surrogateescape"))}


def missing_users(text: str, own_user: str, own_rules: AclRules) -> dict[str, AclRules]:
    """Return what this tool adds to a file: its own user, and the default user, which servers would leave open."""
    required = {DEFAULT_USER: DISABLED_RULES, own_user: own_rules}
    defined = parse_acl_users(text)
    return {name: rules for name, rules in required.items() if name not in defined}


def leaves_default_open(text: str) -> bool:
    """Return whether the file explicitly lets clients connect without credentials."""
    rules = parse_acl_users(text).get(DEFAULT_USER)
    return rules is not None and rules.enabled and not rules.needs_password


def require_enabled_user(text: str, own_user: str) -> None:
    """Raise `Unreachable` if the file disables the user with which this tool and the replicas authenticate."""
    if disables_user(text, own_user):
        # Scripts get the same error code and exit code as when a server rejects the user.
        raise Unreachable(disabled_user_message(own_user), code="login-failed", hint=other_user_hint(text))


def disables_user(text: str, user: str) -> bool:
    rules = parse_acl_users(text).get(user)
    return rules is not None and not rules.enabled


def disabled_user_message(own_user: str) -> str:
    return f"the ACL file disables the user {own_user}, which this tool and the replicas authenticate as"


def other_user_hint(text: str) -> str:
    """Return how to authenticate as a user that the file does not disable."""
    enabled = [name for name, rules in parse_acl_users(text).items() if rules.enabled]
    hint = "pass --user NAME with a new name and a password, which adds a user with all permissions"
    if enabled:
        choice = f"if one of its enabled users ({listing(enabled)}) has all permissions, choose it with --user"
        hint = f"{choice}, and pass its password; or {hint}"
    return hint


def require_matching_password(text: str, own_user: str, password: str) -> None:
    """Raise `Unreachable` if the file gives this tool's user only other passwords, or that user is an open `default`.

    A server accepts any password for another ``nopass`` user, but rejects `AUTH PASSWORD` for that one.
    """
    if own_user == DEFAULT_USER and leaves_default_open(text):
        raise Unreachable(
            "a password was specified, but the ACL file gives the user default `nopass`",
            code="login-failed",
            hint="to require the password, remove the line for default from the ACL file; "
            f"otherwise omit --generate-password, --password-file and {PASSWORD_VARIABLE}",
        )
    rules = parse_acl_users(text).get(own_user)
    if rules is None or not rules.needs_password or rules.has_password(password):
        return
    raise Unreachable(
        f"the ACL file does not give the user {own_user} this password", code="login-failed", hint=ACL_PASSWORD_HINT
    )


def without_passwords(content: bytes) -> bytes:
    """Remove the passwords and their digests from an ACL file. Invalid digests remain."""
    return re.sub(rb" (?:[><]\S*|[#!][0-9a-f]{64})(?!\S)", b"", content)


def render_acl_file(users: Users) -> bytes:
    """Render the ACL file for these users, with password hashes instead of passwords."""
    lines = (" ".join((*entry_words(name), *rules.hashed().tokens)) for name, rules in with_replay_rules(users).items())
    return "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")


def complete_acl_file(text: str, own_user: str, own_rules: AclRules) -> bytes:
    """Prepare a user-supplied file for the servers: append the `missing_users`, and strip comments and tabs.

    Line numbers are preserved, because servers report them when they reject a rule.
    """
    lines = [""] * len(text.removesuffix("\n").split("\n"))
    users = with_replay_rules(parse_acl_users(text))
    for line in _parse_lines(text):
        tokens = (*line.tokens[:2], *users[DEFAULT_USER].tokens) if line.user == DEFAULT_USER else line.tokens
        lines[line.number - 1] = " ".join(tokens)
    normalized = "".join(f"{line}\n" for line in lines).encode(errors="surrogateescape")
    return normalized + render_acl_file(missing_users(text, own_user, own_rules))
