"""Builds the commands that make external Sentinels monitor a different primary."""

from __future__ import annotations

from collections.abc import Sequence

from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence
from valkey_bootstrap.planning.spec import DEFAULT_USER


def remove_commands(evidence: ReplicationEvidence, sentinels: Sequence[str]) -> str:
    """Return the commands that make Sentinels forget their primary, or "" if they monitor none."""
    watching = [name for name in sentinels if evidence.answering_sentinels[name].leader]
    return evidence.call("SENTINEL REMOVE", evidence.primary_name, nodes=watching) if watching else ""


def monitor_commands(evidence: ReplicationEvidence, sentinels: Sequence[str], primary: str) -> str:
    """Return the commands that make Sentinels monitor a primary, restoring the options `SENTINEL REMOVE` deleted."""
    model = max(evidence.answering_sentinels.values(), key=lambda view: view.quorum)
    where = evidence.handed_out(primary)
    arguments = (evidence.primary_name, where.host, str(where.port), str(model.quorum))
    monitor = evidence.call("SENTINEL MONITOR", *arguments, nodes=sentinels)

    options = [word for pair in model.options.items() for word in pair]
    login = evidence.logins[primary]
    own_user = login.user or DEFAULT_USER
    users = (user for access in evidence.sentinel_access.values() for user in access.lacking)
    user = next(users, own_user)
    password = ""
    if user != DEFAULT_USER:
        options += ["auth-user", user]
    if user != DEFAULT_USER or evidence.locked.get(primary):
        options.append("auth-pass")
        is_known = user == own_user and primary in evidence.answering_servers
        password = login.password_in_shell if is_known else "<PASSWORD>"
    if not options:
        return monitor
    restore = evidence.call("SENTINEL SET", evidence.primary_name, *options, nodes=sentinels, last=password)
    return f"{monitor}, then {restore}"
