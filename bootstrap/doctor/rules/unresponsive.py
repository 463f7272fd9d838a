"""Uses the poll error to explain why a running node does not respond."""

from __future__ import annotations

from dataclasses import replace

from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.repair_actions import (
    CompleteFormation,
    RepairAction,
    Turn,
)
from valkey_bootstrap.doctor.rules.error_replies import explain
from valkey_bootstrap.doctor.rules.users import keeping_users
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.reconcile.rules.views import PollFailure, Views, responding_servers

NEEDED_COMMANDS = "+info +ping +config|get +cluster +function|list +setrange"

CREDENTIALS_ADVICE = "give the password with --password-file or VALKEY_BOOTSTRAP_PASSWORD, and its user with --user"


def explain_silence(evidence: Evidence, name: str, view: PollFailure) -> Finding:  # noqa: PLR0911 - one per code
    """Explain why a node did not respond. Each mode has better explanations for connection and credential errors."""
    match view.code:
        case "forbidden":
            return forbidden(evidence, name, view.reason)
        case "certificate":
            return certificate(evidence, name, view.reason)
        case "protected":
            return protected(evidence, name, view.reason)
        case "busy":
            return explain(evidence, name, view.reply)
        case "garbage" | "unreachable" | "no-connection" | "login":
            return Finding(name, "silent", view.reason, see_log(name), turn=evidence.if_managed(Turn.START))
        case "no-answer":
            words = "accepts connections, but does not answer in time"
            repair = "see whether its process is frozen, busy, swapping or out of files (`ulimit -n`)"
            repair += ", and whether a client has paused all others (`CLIENT PAUSE`)"
            found = Finding(name, "no-answer", words, repair, evidence=(view.reason,))
            return evidence.restart_if_managed(found, "also ends a `CLIENT PAUSE`")
        case "full":
            repair = "close connections of other clients; no command can reach it before that"
            found = Finding(name, "maxclients", "accepts no more clients", repair, "maxclients", (view.reason,))
            return evidence.restart_if_managed(found, "restores its settings")
        case "tls":
            repair = "write the TLS settings of the other nodes in its configuration file, and restart it"
            found = Finding(name, "tls-one-side", "does not accept TLS connections", repair, "tls-port", (view.reason,))
            return evidence.restart_if_managed(found, "restores its settings")


def forbidden(evidence: Evidence, name: str, reason: str) -> Finding:
    words = "the user may not run all commands that this tool needs"
    finding = Finding(name, "acl-forbidden", words, setting="ACL", evidence=(reason,))
    is_own_user = bool(evidence.cluster and not evidence.watcher)
    if is_own_user and not (evidence.keeps_users or evidence.saves_nothing):
        return evidence.restart_if_managed(finding, "restores its users")
    command = f"ACL SETUSER {evidence.user} {NEEDED_COMMANDS}"
    # The default user may have lost only these permissions.
    repair = f"allow them: {evidence.change(command, nodes=[name])}"
    if evidence.user != DEFAULT_USER and not is_own_user:
        admin = replace(evidence, credentials=replace(evidence.credentials, user="ADMIN", password_file=""))
        repair = f"allow them, where ADMIN is a user who may run `ACL`: {admin.change(command, nodes=[name])}"
    return replace(finding, repair=repair, needs=keeping_users(evidence))


def protected(evidence: Evidence, node: str, seen_as: str) -> Finding:
    words = "is in protected mode: it refuses clients and replicas on other machines"
    repair = "write `requirepass` or, if only your machines can reach it, `protected-mode no` in its configuration file"
    found = Finding(node, "protected-mode", words, f"{repair}, and restart it", "protected-mode", (seen_as,))
    return evidence.restart_if_managed(found, "restores its settings")


def certificate(evidence: Evidence, node: str, seen_as: str) -> Finding:
    """Report a server whose certificate clients reject. `observed` contains OpenSSL's message."""
    if "expired" in seen_as.lower():
        cause = "certificate-expired"
        words = "its certificate has expired"
        repair = "install a new one, and restart the server, which reads it only then"
    elif "mismatch" in seen_as.lower():
        cause = "certificate-name"
        words = "its certificate is not valid for its address"
        repair = "use a certificate that lists this address, too (subjectAltName)"
    else:
        cause = "certificate-authority"
        words = "its certificate is signed by an authority that is not trusted"
        repair = "use certificates of one authority on all nodes, and name that authority with --tls-ca FILE"
    finding = Finding(node, cause, words, repair, "tls-cert-file", (seen_as,))
    if not evidence.cluster:
        return finding
    own = "unless it is your own certificate, which `create` replaces with --tls-ca, --tls-cert and --tls-key"
    need: RepairAction = CompleteFormation(f"{own}, renew it")
    if cause != "certificate-expired":
        restart = evidence.restart(node, "installs its certificate again")
        need = replace(restart, words=f"{own}, {restart.words}")
    return replace(finding, repair="", needs=(need,))


def all_refuse(servers: Views) -> bool:
    """Return whether the credentials are wrong for a whole managed deployment, so that no restart would help.

    The stored password may be lost, or the caller may have passed a different one. It is correct if any server accepts
    it, and a single rejection among several servers is inconclusive.
    """
    refusing = [view for view in servers.values() if isinstance(view, PollFailure) and view.code == "login"]
    return not responding_servers(servers) and (len(refusing) > 1 or len(refusing) == len(servers))
