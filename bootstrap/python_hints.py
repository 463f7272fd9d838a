"""Rewrites a hint for users of the Python API: ``add --no-wait`` becomes ``add wait=False``."""

from __future__ import annotations

import re

_PHRASES = {
    # Flags whose argument depends on the context. They are replaced first, in this order.
    "--password-file or VALKEY_BOOTSTRAP_PASSWORD": "--password-file",
    "--password-file, and its user with --user": "login=Credentials(password, user)",
    "--user and --password-file": "login=Credentials(password, user)",
    "` with --user": "` with login=Credentials(password, user)",
    "--tls-ca FILE --tls-cert FILE --tls-key FILE": "certificates=Certificates(ca, certificate, key)",
    "--tls-cert FILE --tls-key FILE": "certificate= and key=",
    "with --tls-ca FILE": "with login=Credentials(tls=True, ca_file=FILE)",
    "uses TLS, add --tls": "uses TLS, add login=Credentials(tls=True)",
    "add --tls-key-password-file FILE": "add key_password=",
    "write it on the first line of a file, and pass --tls-key-password-file FILE": "pass Certificates(passphrase=...)",
    "--from-password-file and --from-user": "Credentials(password, user) as from_login= (in load: login=)",
    "--from-tls-ca": "Credentials(tls=True, ca_file=FILE) as from_login= (in load: login=)",
    "--set or --config": "--set",
    "its --from": "its from_=",
    "--shard HOST:PORT,HOST:PORT": 'shards=[["HOST:PORT", "HOST:PORT"]]',
    "`--module $PWD/module.so`": '`modules=["/path/to/module.so"]`',
    "`--slots 0-99`": "`slots=range(100)`",
}

_IRREGULAR = {
    "acl-file": "Login(acl=...)",
    "generate-password": "login=Login(generate=True)",
    "no-publish": "publish=False",
    "no-wait": "wait=False",
    "promote": "promote=True",
    "password-file": "login=",
    "tls-ca": "ca=",
    "tls-cert": "certificate=",
    "tls-key": "key=",
    "to": "the positional argument",
}

_SWITCHES = {
    "allow-eviction", "dry-run", "ephemeral", "fewer-replicas", "insecure", "keep-going", "lose-data", "primary",
    "replace", "retain", "same-moment", "sentinel-auth", "tls",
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

_CHOICE = "auto|docker|process|cluster|standalone|sentinel|gateway|never|both|host|network"
_VALUE = rf"[\w.-]+=[^\s,;`]*|(?:[\w-]*[\d./][\w./:-]*|[A-Z]+|{_CHOICE})\b"
"""What counts as the value of a flag, and not as the next word of the sentence."""
_FLAG = rf"(?<![\w/-])--(?P<flag>[a-z][a-z-]*)(?: (?P<value>{_VALUE}))?"


def flags_to_arguments(hint: str) -> str:
    """Replace the flags in a hint. Whole commands in backticks stay as they are, since they are meant for a shell."""
    if "--" not in hint:
        return hint
    for phrase, replacement in _PHRASES.items():
        hint = hint.replace(phrase, replacement)
    parts = re.split(r"(`[^`]*`)", hint)
    return "".join(part if _is_command(part) else re.sub(_FLAG, _argument, part) for part in parts)


def _is_command(part: str) -> bool:
    return part.startswith("`") and not part.startswith("`--")


def _argument(match: re.Match[str]) -> str:
    flag = match["flag"]
    if flag in _WITH_VALUE:
        return f"{_WITH_VALUE[flag]}={_literal(match['value'] or '')}"
    rest = match[0].removeprefix(f"--{flag}")
    if flag in _SWITCHES:
        return f"{flag.replace('-', '_')}=True{rest}"
    if flag in _IRREGULAR:
        return _IRREGULAR[flag] + rest
    return match[0]


def _literal(value: str) -> str:
    key, equals, setting = value.partition("=")
    if equals:
        return f'{{"{key}": "{setting}"}}'
    is_placeholder = value.isupper()
    if not value or value.isdecimal() or is_placeholder:
        return value
    return f'"{value}"'
