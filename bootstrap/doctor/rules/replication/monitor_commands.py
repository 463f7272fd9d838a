"""Builds the commands that make external Sentinels monitor a different primary."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER


def sentinel_remove_commands(evidence: ReplicationEvidence, sentinels: Sequence[str]) -> str:
    """Return the commands that make Sentinels forget their primary, or "" if they monitor none."""
    monitoring = [name for name in sentinels if evidence.responding_sentinels[name].leader]
    return evidence.call_command("SENTINEL REMOVE", evidence.primary_name, nodes=monitoring) if monitoring else ""


def sentinel_monitor_commands(evidence: ReplicationEvidence, sentinels: Sequence[str], primary: str) -> str:
    """Return the commands that make Sentinels monitor a primary, restoring the options `SENTINEL REMOVE` deleted."""
    reference = max(evidence.responding_sentinels.values(), key=lambda view: view.quorum)
    address = evidence.advertised_address(primary)
    arguments = (evidence.primary_name, address.host, str(address.port), str(reference.quorum))
    monitor = evidence.call_command("SENTINEL MONITOR", *arguments, nodes=sentinels)

    options = [arg for pair in reference.options.items() for arg in pair]
    credentials = evidence.node_credentials[primary]
    own_user = credentials.user or DEFAULT_USER
    users = (user for access in evidence.sentinel_access.values() for user in access.missing_rules)
    user = next(users, own_user)
    password = ""
    if user != DEFAULT_USER:
        options += ["auth-user", user]
    if user != DEFAULT_USER or evidence.requires_auth.get(primary):
        options.append("auth-pass")
        is_known = user == own_user and primary in evidence.responding_servers
        password = credentials.password_in_shell if is_known else "<PASSWORD>"
    if not options:
        return monitor
    restore = evidence.call_command("SENTINEL SET", evidence.primary_name, *options, nodes=sentinels, raw_arg=password)
    return f"{monitor}, then {restore}"
