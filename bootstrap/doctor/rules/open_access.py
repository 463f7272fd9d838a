"""Warns about nodes that accept clients without the password or the certificate that the cluster requires."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import ManualAction, Turn
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.addressing import Announcement
from valkey_bootstrap.planning.sentinel_exposure import describe_open_sentinels, sentinel_auth_command
from valkey_bootstrap.planning.spec import ClusterSpec


def report_open_nodes(evidence: Evidence, nodes: Sequence[str], message: str, hint: str) -> Finding:
    """Report nodes that need no password. The commands in `hint` work only if the evidence `supports_commands`."""
    if not evidence.supports_commands:
        hint = f"disable that user: {evidence.config_command('ACL SETUSER default off', nodes=nodes)}"
    return Finding("", "open-to-all", message, setting="ACL", level="warning", needs=(ManualAction(hint, Turn.LAST),))


def check_open_sentinels(name: str, spec: ClusterSpec, announcement: Announcement | None) -> Iterator[Finding]:
    warning = describe_open_sentinels(spec, announcement)
    if warning:
        advice = f"set the servers' password on them and in their clients: {sentinel_auth_command(name)}"
        yield Finding("", "open-sentinels", warning, level="warning", needs=(ManualAction(advice, Turn.LAST),))


def report_client_auth(error: NodeFailed) -> Finding:
    actions = (ManualAction(error.cli_hint, Turn.LAST),)
    return Finding("", "client-auth-off", error.message, level="warning", needs=actions)
