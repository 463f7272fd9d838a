"""Decides whether other machines can use the Sentinels without the password that protects the servers."""

from __future__ import annotations

from valkey_bootstrap.planning.addressing import ALL_INTERFACES, Address, Announcement
from valkey_bootstrap.planning.server_config import client_auth
from valkey_bootstrap.planning.spec import ClusterSpec


def describe_open_sentinels(spec: ClusterSpec, announcement: Announcement | None) -> str:
    """Describe who can control the Sentinels without the password; "" if no other machine can.

    `announcement` is None for local processes. TLS closes them only if it requires client certificates.
    ``--insecure`` makes no difference: the image always passes it, even with a password.
    """
    if not spec.sentinel_count or spec.user is None or spec.sentinel_auth or client_auth(spec.settings) == "yes":
        return ""
    host = spec.bind if announcement is None else announcement.address
    if not host or Address(host, 1).loopback:
        return ""
    target = "their ports" if host == ALL_INTERFACES else host
    return f"the Sentinels have no password: anyone who can reach {target} can reconfigure or stop them"


def sentinel_auth_command(name: str) -> str:
    return f"`valkey-bootstrap set {name} --sentinel-auth`"


def open_sentinel_warnings(spec: ClusterSpec, announcement: Announcement | None) -> tuple[str, ...]:
    """Return the warning about open Sentinels, if any. Its advice fits both a plan and an existing deployment."""
    danger = describe_open_sentinels(spec, announcement)
    if not danger:
        return ()
    return (f"{danger}; pass --sentinel-auth at creation, or later run {sentinel_auth_command(spec.name)}",)
