"""Checks whether new ACL rules for a cluster's own user would lock out this tool or the replicas."""

from __future__ import annotations

from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.reconcile.deployment import ManagedDeployment
from valkey_bootstrap.reconcile.readiness import READINESS_KEY
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.users import ALL_PERMISSIONS, AclRules
from valkey_bootstrap.reconcile.sentinel_commands import MANAGED_SENTINEL_COMMANDS
from valkey_bootstrap.reconcile.users import AclValidation
from valkey_bootstrap.text import listing

_REPLICATION_COMMANDS = ("PING", "REPLCONF", "PSYNC ? -1")
_INSPECT_COMMANDS = (
    "INFO",
    "CLUSTER INFO",
    "CLUSTER NODES",
    "CLUSTER SLOTS",
    "FUNCTION LIST",
    "CONFIG GET port",
    "ACL LIST",
)
_MODIFY_COMMANDS = (
    "CONFIG SET hz 10", "ACL SETUSER name", "ACL DELUSER name", "ACL DRYRUN name PING", "MULTI", "EXEC",
    "CLUSTER MEET host 1", "CLUSTER REPLICATE id", "CLUSTER FAILOVER", "CLUSTER FORGET id", "CLUSTER SETSLOT 0 STABLE",
    f"SET {READINESS_KEY} 1", f"MIGRATE host 1 {READINESS_KEY} 0 1", f"RESTORE-ASKING {READINESS_KEY} 0 value",
)  # fmt: skip


def required_commands(cluster: ManagedDeployment) -> list[Command]:
    """Return examples of the commands that the cluster's own user runs. They are only checked, with `ACL DRYRUN`."""
    commands: list[Command] = [
        tuple(line.split()) for line in (*_REPLICATION_COMMANDS, *_INSPECT_COMMANDS, *_MODIFY_COMMANDS)
    ]
    if cluster.sentinels:
        commands += MANAGED_SENTINEL_COMMANDS
    return commands


def refuse_acl_lockout(cluster: ManagedDeployment, user: str, validation: AclValidation, cause: str) -> None:
    """Raise `UsageError` unless `user` can be the cluster's own user, given a validation of `required_commands`."""
    reason, hint = _find_auth_problem(cluster, user, validation.users[user])
    if not reason and user in validation.forbidden:
        commands = list(dict.fromkeys(command[0] for command in validation.forbidden[user]))
        reason = f"is not allowed to run {listing(commands)}"
        hint = f"grant it `{' '.join(ALL_PERMISSIONS)}`; {_other_user_hint(cluster)}"
    if reason:
        affected = "this tool, the replicas or the Sentinels" if cluster.sentinels else "this tool and the replicas"
        message = f"{cause} would lock out {affected}: their user {user} {reason}; nothing was changed"
        raise UsageError(message, code="locks-out", hint=hint)


def _find_auth_problem(cluster: ManagedDeployment, user: str, rules: AclRules) -> tuple[str, str]:
    """Return why the cluster's credentials do not match these rules, and a hint. Both are "" if they match."""
    password = cluster.access.credentials.password
    change_password = f"`valkey-bootstrap set {cluster.name} --password-file FILE`"
    if not rules.enabled:
        return "is disabled", f"leave {user} unchanged; {_other_user_hint(cluster)}"
    if cluster.spec.user is None and rules.needs_password:
        return (
            "needs a password, but the cluster has none",
            f"set this password on the cluster first: {change_password}",
        )
    if cluster.spec.user is not None and not rules.has_password(password or ""):
        hint = f"omit {user} from the file"
        if rules.needs_password:
            hint += f"; or set that password on the cluster first: {change_password}"
        return "does not have the cluster's password", hint
    return "", ""


def _other_user_hint(cluster: ManagedDeployment) -> str:
    advice = "or switch to another admin user: pass --user NAME along with the ACL file"
    if cluster.spec.user is None:
        return f"{advice}, after `valkey-bootstrap set {cluster.name} --password-file FILE`"
    return advice
