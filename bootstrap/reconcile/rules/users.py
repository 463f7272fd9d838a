"""Parses and compares ACL users, and builds commands to sync them. Neither gossip nor replication propagates users."""

from __future__ import annotations

import hashlib
import re
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import groupby

from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.commands import Command

_IMPLIED = ("sanitize-payload", "alldbs")
"""Rules that every new user has. Some servers list them, and older ones refuse ``alldbs``."""
_PASSWORD_MARKS = (">", "<", "#", "!")
_SWITCHES = {"on": True, "off": False, "reset": False}
_COMMAND_RULE = re.compile(r"[+-][\w.|-]+")
_SUBCOMMAND_RULE = re.compile(r"[+-][\w.-]+\|[\w.-]+")
ALL_PERMISSIONS = ("~*", "&*", "+@all")


@dataclass(frozen=True, slots=True, repr=False)
class AclRules:
    """The ACL rules of one user, in their order. They may contain passwords."""

    words: tuple[str, ...]

    @classmethod
    def listed(cls, words: Iterable[str]) -> AclRules:
        """Return the rules in a line of `ACL LIST`, normalized so that they are identical on all servers."""
        stated = [word for word in words if word not in _IMPLIED]
        flags = [word for word in stated if word in (*_SWITCHES, "nopass")]
        digests = sorted(word for word in stated if word.startswith("#"))
        permissions = [word for word in stated if word not in (*flags, *digests)]
        return cls((*flags, *digests, *_without_idle_grants(_in_fixed_order(permissions))))

    @classmethod
    def of_administrator(cls, passwords: Iterable[str]) -> AclRules:
        """Return the rules of a user with all permissions."""
        return cls.listed(("on", *(f"#{digest(password)}" for password in passwords), *ALL_PERMISSIONS))

    @property
    def enabled(self) -> bool:
        switches = [_SWITCHES[word.lower()] for word in self.words if word.lower() in _SWITCHES]
        return bool(switches) and switches[-1]

    @property
    def needs_password(self) -> bool:
        return "nopass" not in self.words

    @property
    def password_count(self) -> int:
        return sum(word.startswith((">", "#")) for word in self.words)

    @property
    def permissions(self) -> tuple[str, ...]:
        """The rules about commands, keys and channels. They contain no secret."""
        words = self.words
        resets = [at for at, word in enumerate(words) if word.lower() == "reset"]
        return tuple(word for word in words[max(resets, default=0) :] if not _is_about_login(word))

    def with_permissions_of(self, other: AclRules) -> AclRules:
        return AclRules((*filter(_is_about_login, self.words), *other.permissions))

    def hashed(self) -> AclRules:
        """Return the same rules with digests in place of passwords."""
        marks = {">": "#", "<": "!"}
        return AclRules(tuple(marks[word[0]] + digest(word[1:]) if word[0] in marks else word for word in self.words))

    def has_password(self, password: str) -> bool:
        """Return whether rules from `from_acl_list` include this password."""
        return f"#{digest(password)}" in self.words


def _in_fixed_order(permissions: Iterable[str]) -> list[str]:
    """Sort adjacent rules whose order has no effect. Redis 7.0 lists them in a different order in each process."""
    by_command = _sort_runs(permissions, _COMMAND_RULE, lambda rule: rule[1:].partition("|")[0])
    return _sort_runs(by_command, _SUBCOMMAND_RULE, lambda rule: rule[1:])


def _sort_runs(rules: Iterable[str], kind: re.Pattern[str], key: Callable[[str], str]) -> list[str]:
    """Sort each run of rules of one kind. Rules with the same key keep their order."""
    ordered: list[str] = []
    for is_of_kind, group in groupby(rules, lambda rule: kind.fullmatch(rule) is not None):
        run = list(group)
        ordered += sorted(run, key=key) if is_of_kind else run
    return ordered


def _without_idle_grants(permissions: Iterable[str]) -> list[str]:
    """Drop the grants directly after ``+@all``. Servers list them after a permission was revoked and granted again."""
    kept: list[str] = []
    for word in permissions:
        ends_selector = word.endswith(")")
        is_idle = kept[-1:] == ["+@all"] and word.startswith("+") and not ends_selector
        if not is_idle:
            kept.append(word)
    return kept


def _is_about_login(word: str) -> bool:
    return word.lower() in (*_SWITCHES, "nopass", "resetpass", *_IMPLIED) or word.startswith(_PASSWORD_MARKS)


Users = Mapping[str, AclRules]
"""The name of a user -> its rules."""

OPEN = AclRules(("on", "nopass", *ALL_PERMISSIONS))
"""The rules of the default user on a server that does not configure it."""
SWITCHED_OFF = AclRules(("off", "resetchannels", "-@all"))


def digest(password: str) -> str:
    """Return the SHA-256 digest that represents a password in ACL rules."""
    return hashlib.sha256(password.encode(errors="surrogateescape")).hexdigest()


def listed_users(lines: Iterable[str]) -> dict[str, AclRules]:
    """Return the users in a reply to `ACL LIST`, whose lines are ``user NAME RULE...``."""
    users = {}
    for line in lines:
        _, name, *words = line.split(" ")
        users[name] = AclRules.listed(words)
    return users


def differing_names(one: Users, other: Users) -> list[str]:
    """Return the users that exist on only one side, or whose rules differ."""
    return sorted(name for name in one.keys() | other.keys() if one.get(name) != other.get(name))


def disputed_names(by_node: Mapping[str, Users]) -> list[str]:
    """Return the users that are not the same on all nodes."""
    first = next(iter(by_node.values()), {})
    return sorted({name for users in by_node.values() for name in differing_names(first, users)})


def typical_node(by_node: Mapping[str, Users]) -> str:
    """Return the first node that has the most common set of users."""
    forms = {node: frozenset(users.items()) for node, users in by_node.items()}
    counts = Counter(forms.values())
    return max(forms, key=lambda node: counts[forms[node]])


def commands_towards(present: Users, wanted: Users) -> Iterator[Command]:
    """Yield the commands that give a server exactly the desired users.

    Unlike `ACL LOAD`, they need no ACL file, and they keep the connections of the remaining users open.
    """
    for name in differing_names(present, wanted):
        if name in wanted:
            yield ("ACL", "SETUSER", name, "reset", *wanted[name].words)
        elif name != DEFAULT_USER:
            yield ("ACL", "DELUSER", name)
