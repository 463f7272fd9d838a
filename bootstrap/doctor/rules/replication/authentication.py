"""Finds wrong passwords: the doctor's own, a single node's, and those that Sentinels authenticate with."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.repair_actions import ManualAction, Wait
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, monitored_instances
from valkey_bootstrap.doctor.rules.unresponsive import CREDENTIALS_ADVICE, all_reject_credentials
from valkey_bootstrap.reconcile.rules.views import NodeView, failed_polls
from valkey_bootstrap.text import listing


def check_credentials(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Explain why nodes reject the doctor's credentials. Servers and Sentinels may have different passwords."""
    servers = [name for name in evidence.views if name not in evidence.sentinels]
    yield from _check_node_group(evidence, servers, "servers")
    yield from _check_node_group(evidence, evidence.sentinels, "Sentinels")


def _check_node_group(evidence: ReplicationEvidence, names: Sequence[str], kind: str) -> Iterator[Finding]:
    views = {name: evidence.views[name] for name in names}
    failures = failed_polls(views).items()
    refusing = {
        name: view.reason for name, view in failures if view.code == "login" and name not in evidence.not_running
    }
    responding = [name for name, view in views.items() if isinstance(view, NodeView)]

    # Case 1: the credentials are correct, because this tool stored them or other nodes of this kind accept them.
    if responding or (evidence.cluster and not _is_password_wrong(evidence)):
        for name, reason in refusing.items():
            yield _report_password_mismatch(evidence, name, f"rejects the credentials of the other {kind}", reason)
        yield from _check_mixed_auth(evidence, responding, kind)
        return
    if not refusing:
        return

    # Case 2: the Sentinels accept the password, and can reach the servers, which have a different one.
    observed = tuple(f"{name} {reason}" for name, reason in refusing.items())
    has_password = evidence.credentials.password is not None
    if (
        has_password
        and evidence.requires_password(sentinels=True)
        and all(map(evidence.is_reachable_by_sentinels, refusing))
    ):
        message = f"the {kind} and the Sentinels use different passwords, so only the Sentinels' reports were checked"
        repair = "configure clients with both passwords"
        yield Finding("", "login-refused", message, repair, evidence=observed, level="warning")
        return

    # Case 3: the password is missing or wrong.
    message = f"the {kind} reject this password" if has_password else f"the {kind} require a password"
    yield Finding("", "login-refused", message, CREDENTIALS_ADVICE, evidence=observed)


def _is_password_wrong(evidence: ReplicationEvidence) -> bool:
    """Return whether the password is wrong for the whole managed deployment.

    Managed Sentinels that require a password share the servers', so it is correct if any of them accepts it.
    """
    if any(evidence.requires_auth.get(name) for name in evidence.responding_sentinels):
        return False
    return all_reject_credentials(
        {name: view for name, view in evidence.views.items() if name not in evidence.sentinels}
    )


def _report_password_mismatch(evidence: ReplicationEvidence, name: str, message: str, reason: str) -> Finding:
    if evidence.cluster:
        finding = Finding(name, "password-differs", "rejects the stored credentials", "", "requirepass", (reason,))
        return evidence.restart_if_managed(finding, "restores its password")
    repair = "set `requirepass` in its configuration file to match the others, and restart it"
    if name not in evidence.sentinels:
        # A restart would lose the keys that are only in memory.
        repair = f"set its password to match the others with `CONFIG SET requirepass`{evidence.config_file_hint}"
    return Finding(name, "password-differs", message, repair, "requirepass", (reason,))


def _check_mixed_auth(evidence: ReplicationEvidence, responding: Sequence[str], kind: str) -> Iterator[Finding]:
    """Find external nodes that differ from the majority in requiring a password. Clients use the same one for all."""
    secured = [name for name in responding if evidence.node_credentials[name].password is not None]
    unsecured = [name for name in responding if name not in secured]
    if evidence.cluster or not (secured and unsecured):
        return
    if len(secured) < len(unsecured):
        for name in secured:
            yield _report_password_mismatch(
                evidence, name, f"requires a password, but other {kind} do not", f"{unsecured[0]} does not require one"
            )
        return
    for name in unsecured:
        yield _report_password_mismatch(
            evidence, name, f"does not require a password, but other {kind} do", f"{secured[0]} requires one"
        )


def check_sentinel_auth(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find Sentinels that fail to authenticate to nodes, and so see them as down. `SENTINEL CKQUORUM` may pass."""
    for name, sentinel in evidence.responding_sentinels.items():
        refusing = [node for node, instance in monitored_instances(sentinel).items() if instance.refused]
        refusing = [node for node in evidence.nodes if node in refusing and _is_auth_error(evidence, node)]
        servers = [node for node in refusing if node not in evidence.sentinels]
        peers = [node for node in refusing if node in evidence.sentinels]
        if servers:
            command = ("SENTINEL SET", evidence.primary_name, "auth-pass")
            message = f'cannot authenticate to {listing(servers, 3)}, so its clients may get "No master found"'
            yield _report_sentinel_auth_failure(evidence, name, message, servers[0], command)
        if peers:
            message = f"cannot authenticate to {listing(peers, 3)}, and loses those votes"
            yield _report_sentinel_auth_failure(
                evidence, name, message, peers[0], ("SENTINEL CONFIG SET", "sentinel-pass")
            )


def _is_auth_error(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether a node's error reply to PING is about authentication, and the node itself is not at fault."""
    view = evidence.views.get(name)
    if not evidence.requires_auth.get(name) or evidence.refusals.get(name, "").startswith("MISCONF"):
        return False
    if isinstance(view, NodeView):
        return True
    same_kind = [node for node in evidence.views if (node in evidence.sentinels) == (name in evidence.sentinels)]
    return not evidence.cluster and not any(isinstance(evidence.views[node], NodeView) for node in same_kind)


def _report_sentinel_auth_failure(
    evidence: ReplicationEvidence, name: str, message: str, target: str, command: Sequence[str]
) -> Finding:
    """Report that the Sentinel `name` cannot authenticate to the node `target`.

    `command` sets the Sentinel's password for that node. Its last argument is the name of the setting.
    """
    *prefix, setting = command
    if evidence.cluster:
        return Finding(name, "sentinel-login", message, setting=setting, needs=(evidence.rewrite_config_or(name, ""),))
    credentials = evidence.node_credentials[target]
    advice = f"configure it with the password for {target}"
    if isinstance(evidence.views[target], NodeView):
        calls = [evidence.call_command(*command, nodes=[name], raw_arg=credentials.password_in_shell)]
    else:
        advice += " in place of <PASSWORD>"
        calls = [evidence.call_command(*command, nodes=[name], raw_arg="<PASSWORD>")]
    if credentials.username:
        user_setting = "auth-user" if setting == "auth-pass" else "sentinel-user"
        calls.insert(0, evidence.call_command(*prefix, user_setting, credentials.username, nodes=[name]))
    actions = (ManualAction(f"{advice}: {', '.join(calls)}"), Wait("wait up to 10 s for it to poll all nodes"))
    return Finding(name, "sentinel-login", message, setting=setting, needs=actions)
