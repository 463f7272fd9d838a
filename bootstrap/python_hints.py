"""Rewrites a hint or a warning for users of the Python API: ``add --no-wait`` becomes ``add wait=False``."""

from __future__ import annotations

import re

_PHRASES = {
    # Flags that only translate together with their neighbors. They are replaced first, in this order.
    "omit --generate-password, --password-file and VALKEY_BOOTSTRAP_PASSWORD": "omit the password",
    "--password-file or VALKEY_BOOTSTRAP_PASSWORD": "--password-file",
    "use --password-file, --user or --acl-file": "pass password= or login=Login(...) when you create the cluster",
    "--user and --password-file": "login=Credentials(password, user)",
    "--from-password-file and --from-user": "from_login= (in `load`: login=)",
    "--tls-ca FILE --tls-cert FILE --tls-key FILE": "certificates=Certificates(ca, certificate, key)",
    "--tls-cert, --tls-key and --tls-ca": "certificates=Certificates(ca, certificate, key)",
    "uses TLS, add --tls": "uses TLS, add login=Credentials(tls=True)",
    "--slots 0-99": "slots=range(100)",
}

_IRREGULAR = {
    # Each replaces the flag and its placeholder.
    "acl-file": "Login(acl=...)",
    "from-tls-ca": "from_login=Credentials(tls=True, ca_file=FILE) (in `load`: login=)",
    "from-tls-cert": "Credentials.certificate",
    "from-tls-key": "Credentials.key",
    "generate-password": "login=Login(generate=True)",
    "no-publish": "publish=False",
    "no-wait": "wait=False",
    "password-file": "login=",
    "shard": 'shards=[["HOST:PORT", "HOST:PORT"]]',
    "tls-ca": "login=Credentials(tls=True, ca_file=FILE)",
    "tls-cert": "Credentials.certificate",
    "tls-key": "Credentials.key",
    "tls-key-password-file": "Certificates(passphrase=...), or for a client's key Credentials(key_password=...)",
}

_SWITCHES = {
    "allow-eviction", "dry-run", "ephemeral", "fewer-replicas", "insecure", "keep-going", "lose-data", "primary",
    "promote", "replace", "retain", "same-moment", "sentinel-auth", "tls",
}  # fmt: skip

_SAME_NAME = {
    "announce", "announce-host", "audience", "base-port", "bind", "count", "expose", "extra-replica-of", "image", "key",
    "memory", "min-primaries", "mode", "name", "nodes", "primary-name", "pull", "quorum", "replica-of", "replicas",
    "runtime", "sentinel-port", "sentinels", "server", "slots", "state-root", "timeout", "user", "zones",
}  # fmt: skip

_WITH_VALUE = {flag: flag.replace("-", "_") for flag in _SAME_NAME} | {
    "from": "sources",
    "module": "modules",
    "sentinel-set": "sentinel_settings",
    "set": "settings",
}

_CONNECTIVE = r"(?:and|at|for|if|in|instead|is|of|on|or|to|with)(?![\w.-])"
_VALUE = rf"'[^']*'|[\w.-]+=[^\s,;`]*|HOST:PORT,HOST:PORT|(?!{_CONNECTIVE})[\w./][\w./:-]*\b"
"""The word after a flag is its value, unless it continues the sentence."""
_FLAG = rf"(?<![\w/-])--(?P<flag>[a-z][a-z-]*)(?: (?P<value>{_VALUE}))?(?P<more>(?= --[a-z]))?"


def flags_to_arguments(hint: str) -> str:
    """Replace the flags in a hint. Whole commands in backticks stay as they are, since they are meant for a shell."""
    if "--" not in hint:
        return hint
    for phrase, replacement in _PHRASES.items():
        hint = hint.replace(phrase, replacement)
    parts = re.split(r"(`[^`]*`)", hint)
    translated = "".join(part if _is_command(part) else re.sub(_FLAG, _argument, part) for part in parts)
    return translated.replace("}, settings={", ", ")  # --set may be repeated


def _is_command(part: str) -> bool:
    return part.startswith("`") and not part.startswith("`--")


def _argument(match: re.Match[str]) -> str:
    flag = match["flag"]
    value = match["value"] or ""
    comma = "" if match["more"] is None else ","
    if flag == "module" and value:
        return f"modules=[{_literal(value)}]{comma}"
    if flag in _WITH_VALUE:
        return f"{_WITH_VALUE[flag]}={_literal(value)}{comma}"
    next_word = match[0].removeprefix(f"--{flag}")
    if flag in _SWITCHES:
        return f"{flag.replace('-', '_')}=True{next_word or comma}"
    if flag in _IRREGULAR:
        return _IRREGULAR[flag] if value.isupper() else _IRREGULAR[flag] + next_word
    return match[0]


def _literal(value: str) -> str:
    if value.startswith("'"):
        return f'"{value[1:-1]}"'
    key, equals, setting = value.partition("=")
    if equals:
        return f'{{"{key}": "{setting}"}}'
    is_placeholder = value.isupper()
    if not value or value.isdecimal() or is_placeholder:
        return value
    return f'"{value}"'
