"""The ACL users of a fake server. A user's rules are a string in `ACL LIST` format."""

from __future__ import annotations

from collections.abc import Iterable

from valkey_bootstrap.reconcile.rules.users import AclRules, digest

NEW_USER = "off resetchannels -@all"


def with_rules(listed: str, rules: Iterable[str]) -> str:
    """Return a user's rules after `ACL SETUSER`. Only ``+@all`` and ``-@all`` replace earlier permissions."""
    words = listed.split()
    for rule in rules:
        words = NEW_USER.split() if rule == "reset" else _with_rule(words, rule)
    in_order = sorted(words, key=_place)
    return " ".join(AclRules.listed(in_order).words)


def _with_rule(words: list[str], rule: str) -> list[str]:
    if rule.startswith(">"):
        rule = f"#{digest(rule[1:])}"
    if rule.startswith("!"):
        return [word for word in words if word != f"#{rule[1:]}"]
    kept = [word for word in words if word != rule and not _replaces(rule, word)]
    return kept if rule == "resetpass" else [*kept, rule]


def _replaces(rule: str, word: str) -> bool:
    if rule in ("on", "off"):
        return word in ("on", "off")
    if rule in ("nopass", "resetpass"):
        return word.startswith(("#", "nopass"))
    if rule in ("+@all", "-@all"):
        return word.startswith(("+", "-"))
    if rule.startswith("#"):
        return word == "nopass"
    return rule == "&*" and word == "resetchannels"


def _place(word: str) -> int:
    """Return a rule's position in `ACL LIST` order: on/off, passwords, keys, channels, commands."""
    beginnings = (("on", "off"), ("nopass", "#"), ("~", "%"), ("&", "resetchannels"))
    return next((place for place, marks in enumerate(beginnings) if word.startswith(marks)), len(beginnings))


def with_passwords(listed: str, digests: Iterable[str]) -> str:
    return with_rules(listed, [f"#{each}" for each in digests])


def lets_in(listed: str, password: str | None) -> bool:
    rules = AclRules(tuple(listed.split()))
    return rules.enabled and (not rules.needs_password or rules.has_password(password or ""))
