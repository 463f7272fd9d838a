"""Finds wrong passwords: the doctor's own, a single node's, and those that Sentinels authenticate with."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.doctor.repair_actions import ManualAction, Wait
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, watched_by
from valkey_bootstrap.doctor.rules.unresponsive import CREDENTIALS_ADVICE, all_refuse
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure


def refused_logins(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Explain why nodes reject the doctor's credentials. Servers and Sentinels may have different passwords."""
    servers = [name for name in evidence.views if name not in evidence.sentinels]
    yield from _refused_by(evidence, servers, "servers")
    yield from _refused_by(evidence, evidence.sentinels, "Sentinels")


def _refused_by(evidence: ReplicationEvidence, names: Sequence[str], kind: str) -> Iterator[Finding]:
    views = {name: evidence.views[name] for name in names}
    down = {name for name, server in evidence.servers.items() if server.state != "running"}
    silent = {name: view for name, view in views.items() if isinstance(view, PollFailure) and name not in down}
    refusing = {name: view.reason for name, view in silent.items() if view.code == "login"}
    answering = [name for name, view in views.items() if isinstance(view, NodeView)]

    # Case 1: the credentials are correct, because this tool stored them or other nodes of this kind accept them.
    if answering or (evidence.cluster and not _all_refuse(evidence)):
        for name, reason in refusing.items():
            yield _differs(evidence, name, f"refuses the login of the other {kind}", reason)
        yield from _without_password(evidence, answering, kind)
        return
    if not refusing:
        return

    # Case 2: the Sentinels accept the password, and can reach the servers, which have a different one.
    seen = tuple(f"{name} {reason}" for name, reason in refusing.items())
    has_password = evidence.credentials.password is not None
    if has_password and evidence.need_password(sentinels=True) and all(map(evidence.works_for_sentinels, refusing)):
        words = f"the {kind} have another password than the Sentinels, so only the Sentinels' reports were checked"
        repair = "give clients both passwords"
        yield Finding("", "login-refused", words, repair, evidence=seen, level="warning")
        return

    # Case 3: the password is missing or wrong.
    words = f"the {kind} refuse this password" if has_password else f"the {kind} need a password"
    yield Finding("", "login-refused", words, CREDENTIALS_ADVICE, evidence=seen)


def _all_refuse(evidence: ReplicationEvidence) -> bool:
    """Return whether the password is wrong for the whole managed deployment.

    Managed Sentinels that require a password share the servers', so it is correct if any of them accepts it.
    """
    if any(evidence.locked.get(name) for name in evidence.answering_sentinels):
        return False
    return all_refuse({name: view for name, view in evidence.views.items() if name not in evidence.sentinels})


def _differs(evidence: ReplicationEvidence, name: str, words: str, reason: str) -> Finding:
    if evidence.cluster:
        finding = Finding(name, "password-differs", "refuses the stored login", "", "requirepass", (reason,))
        return evidence.restart_if_managed(finding, "restores its password")
    repair = "write the `requirepass` of the others in its configuration file, and restart it"
    if name not in evidence.sentinels:
        # A restart would lose the keys that are only in memory.
        repair = f"give it the password of the others with `CONFIG SET requirepass`{evidence.in_file}"
    return Finding(name, "password-differs", words, repair, "requirepass", (reason,))


def _without_password(evidence: ReplicationEvidence, answering: Sequence[str], kind: str) -> Iterator[Finding]:
    """Find external nodes that differ from the majority in requiring a password. Clients use the same one for all."""
    locked = [name for name in answering if evidence.logins[name].password is not None]
    unlocked = [name for name in answering if name not in locked]
    if evidence.cluster or not (locked and unlocked):
        return
    if len(locked) < len(unlocked):
        for name in locked:
            yield _differs(evidence, name, f"needs a password, but other {kind} do not", f"{unlocked[0]} needs none")
        return
    for name in unlocked:
        yield _differs(evidence, name, f"needs no password, but other {kind} do", f"{locked[0]} needs one")


def refused_sentinels(evidence: ReplicationEvidence) -> Iterator[Finding]:
    """Find Sentinels that fail to authenticate to nodes, and so see them as down. `SENTINEL CKQUORUM` may pass."""
    for name, sentinel in evidence.answering_sentinels.items():
        refusing = [each for each, watched in watched_by(sentinel).items() if watched.refused]
        refusing = [each for each in evidence.nodes if each in refusing and _asks_for_login(evidence, each)]
        servers = [each for each in refusing if each not in evidence.sentinels]
        peers = [each for each in refusing if each in evidence.sentinels]
        if servers:
            command = ("SENTINEL SET", evidence.primary_name, "auth-pass")
            words = f'cannot log in to {listing(servers, 3)}, so its clients may get "No master found"'
            yield _cannot_log_in(evidence, name, words, servers[0], command)
        if peers:
            words = f"cannot log in to {listing(peers, 3)}, so it gets no votes from there"
            yield _cannot_log_in(evidence, name, words, peers[0], ("SENTINEL CONFIG SET", "sentinel-pass"))


def _asks_for_login(evidence: ReplicationEvidence, name: str) -> bool:
    """Return whether a node's error reply to PING is about authentication, and the node itself is not at fault."""
    view = evidence.views.get(name)
    if not evidence.locked.get(name) or evidence.refusals.get(name, "").startswith("MISCONF"):
        return False
    if isinstance(view, NodeView):
        return True
    kin = [each for each in evidence.views if (each in evidence.sentinels) == (name in evidence.sentinels)]
    return not evidence.cluster and not any(isinstance(evidence.views[each], NodeView) for each in kin)


def _cannot_log_in(evidence: ReplicationEvidence, name: str, words: str, other: str, command: Sequence[str]) -> Finding:
    """Report that the Sentinel `name` cannot authenticate to the node `target`.

    `command` sets the Sentinel's password for that node. Its last argument is the name of the setting.
    """
    *beginning, setting = command
    if evidence.cluster:
        return Finding(name, "sentinel-login", words, setting=setting, needs=(evidence.rewrite_or(name, ""),))
    login = evidence.logins[other]
    advice = f"give it the password of {other}"
    if isinstance(evidence.views[other], NodeView):
        calls = [evidence.call(*command, nodes=[name], last=login.password_in_shell)]
    else:
        advice += " for <PASSWORD>"
        calls = [evidence.call(*command, nodes=[name], last="<PASSWORD>")]
    if login.username:
        user_setting = "auth-user" if setting == "auth-pass" else "sentinel-user"
        calls.insert(0, evidence.call(*beginning, user_setting, login.username, nodes=[name]))
    needs = (ManualAction(f"{advice}: {', '.join(calls)}"), Wait("wait until it has asked all nodes, up to 10 s"))
    return Finding(name, "sentinel-login", words, setting=setting, needs=needs)
