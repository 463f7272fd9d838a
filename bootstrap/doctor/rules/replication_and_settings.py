"""Finds what is wrong with replication, with saving to disk, with settings and with versions."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Evidence, Finding, Level, NodeDetails
from valkey_bootstrap.doctor.needs import (
    Complete,
    Configure,
    ReplaceDead,
    Restart,
)
from valkey_bootstrap.doctor.rules.full_copies import LINES_PER_ATTEMPT, USUAL_TIMEOUT, last_lines
from valkey_bootstrap.doctor.rules.refusals import REPAIR_DISK, REPAIR_SNAPSHOTS
from valkey_bootstrap.doctor.rules.users import keeping_users, with_same_user
from valkey_bootstrap.planning.configuration import ANNOUNCE_HOSTNAME, ENDPOINT_TYPE
from valkey_bootstrap.planning.field_values import looks_like_an_address
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import listing, short_id
from valkey_bootstrap.reconcile.rules.agreement import Agreement
from valkey_bootstrap.reconcile.rules.pace import left_by_command
from valkey_bootstrap.reconcile.rules.views import answering_nodes, nameless

_FORBIDDEN = re.compile(r"NOPERM (?:User (?P<user>\S+) has no permissions|.*)")
"""What a primary replies to a replica whose user may not replicate."""

NEEDLESS_LOGIN = "without any password configured"
"""What a server that needs no password replies to a login without a user."""


def replication(evidence: Evidence, agreement: Agreement, stuck: Collection[str]) -> Iterator[Finding]:
    """Find replicas whose replication link is down. If they cannot reach their primary, `connections` reports it.

    Other findings say why the copies of the `stuck` replicas do not end.
    """
    nodes = answering_nodes(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    for name in dict.fromkeys([*(doubt.node for doubt in agreement.of("replication")), *evidence.barred]):
        if name in stuck:
            continue
        primary = names.get(nodes[name].myself.primary or "", "")
        refused = refused_login(evidence, name, primary, why_no_link(evidence, name))
        if refused:
            yield refused
        elif not _explained_elsewhere(evidence, name, primary):
            yield _link_down(evidence, name, primary)


def _link_down(evidence: Evidence, replica: str, primary: str) -> Finding:
    words = f"its replication link to {primary or 'its primary'} is down"
    finding = Finding(replica, "replication-down", words, evidence=last_lines(evidence, replica, primary))
    if not primary:
        return replace(finding, needs=(ReplaceDead(), Complete("give it a primary")))
    if evidence.cluster:
        return replace(finding, needs=(Restart("restart it, which restores its settings", replica),))
    return replace(finding, repair=f"see the logs of {replica} and {primary}")


def early_timeouts(evidence: Evidence) -> Iterator[Finding]:
    """Find replicas that give their primary up before its next sign of life, whenever no client writes."""
    key = "repl-timeout"
    nodes = answering_nodes(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    for name, view in nodes.items():
        primary = names.get(view.primary or "", "")
        timeout = int(evidence.setting(name, key) or 0)
        period = int(evidence.setting(primary, "repl-ping-replica-period") or 0)
        if 0 < timeout < period:
            words = f"drops its link after {timeout} s without writes, but {primary} pings it only every {period} s"
            need = Configure("allow more time", key, str(max(USUAL_TIMEOUT, 2 * period)), evidence.alike(name, key))
            yield Finding(name, "replication-timeout", words, setting=key, level="warning", needs=(need,))


def refused_login(evidence: Evidence, replica: str, primary: str, lines: tuple[str, ...]) -> Finding | None:
    """Find out whether a primary refuses its replica, from the replica's log and from what both answered.

    `primary` is "" if it does not answer. The first case that applies decides.
    """
    logged = "".join(lines)
    wrong = evidence.wrong_logins.get(replica)

    # Case 1: the replica's user may not replicate.
    user = evidence.barred.get(replica) or _forbidden_user(logged)
    if primary and user:
        words = f"does not allow the user {user} to replicate, and {replica} logs in as that one"
        allow = evidence.change(
            f"ACL SETUSER {user} +psync +replconf +ping", nodes=with_same_user(evidence, primary, user)
        )
        needs = keeping_users(evidence)
        return Finding(primary, "replica-forbidden", words, f"allow it: {allow}", "ACL", lines, needs=needs)

    # Case 2: the primary does not have this user.
    if wrong == "no-user":
        user = evidence.details.get(replica, NodeDetails()).settings.get("masteruser", "USER")
        words = f"has no user {user} who may log in, but {replica} logs in as that one"
        nodes = with_same_user(evidence, primary, user)
        add = evidence.change(f"ACL SETUSER {user} on +psync +replconf +ping", nodes=nodes, last="'>'<PASSWORD>")
        repair = f"add it, with the `masterauth` of {replica} for <PASSWORD>: {add}"
        return Finding(primary, "replica-forbidden", words, repair, "ACL", lines)

    # Case 3: the replica has a password, but the primary needs none.
    its_primary = f"its primary {primary}".rstrip()
    if wrong == "needless" or NEEDLESS_LOGIN in logged:
        words = f"has a password for {its_primary}, which needs none"
        remove = evidence.change("CONFIG SET masterauth", "", nodes=_with_same_login(evidence, replica))
        return Finding(replica, "replica-login", words, f"remove it: {remove}", "masterauth", lines)

    # Case 4: the password is wrong or missing.
    if wrong == "refused" or "AUTH" in logged:
        repair = _give_password(evidence, replica, primary)
        return Finding(replica, "replica-login", f"cannot log in to {its_primary}", repair, "masterauth", lines)
    return None


def _with_same_login(evidence: Evidence, replica: str) -> tuple[str, ...]:
    """Return the nodes that log in to a primary as the same user as this replica, now or after a failover."""
    user = evidence.setting(replica, "masteruser")
    others = (name for name in evidence.details if evidence.setting(name, "masteruser") == user)
    return tuple(dict.fromkeys((replica, *others)))


def _give_password(evidence: Evidence, replica: str, primary: str) -> str:
    """Return how replicas get their password. If they log in as the same user as the doctor, that one is known."""
    login = evidence.credentials
    change = partial(evidence.change, "CONFIG SET masterauth", nodes=_with_same_login(evidence, replica))
    if login.password is not None and evidence.user == (evidence.setting(replica, "masteruser") or DEFAULT_USER):
        return f"give it the password of the cluster: {change(last=login.password_in_shell)}"
    return f"give it the password of {primary or 'its primary'} for <PASSWORD>: {change(last='<PASSWORD>')}"


def _forbidden_user(logged: str) -> str:
    """Return the user who may not replicate according to a replica's log, "" if the log does not say so."""
    forbidden = _FORBIDDEN.search(logged)
    if forbidden is None:
        return ""
    return forbidden["user"] or DEFAULT_USER


def _explained_elsewhere(evidence: Evidence, replica: str, primary: str) -> bool:
    """Return whether the primary does not answer, or cannot be reached from its replica. Other rules report both."""
    nodes = answering_nodes(evidence.views)
    if not primary:
        gone = nodes[replica].peers.get(nodes[replica].myself.primary or "")
        return len(nodes) < len(evidence.views) or (gone is not None and bool(gone.slots))
    dials = [dial for dial in evidence.dials if (dial.node, dial.port) == (primary, "data") and dial.among_servers]
    return any(dial.source in (replica, "") and dial.outcome != "open" for dial in dials)


def why_no_link(evidence: Evidence, node: str) -> tuple[str, ...]:
    """The line of a replica's log that best explains why it has no link to its primary."""
    lines = _logged(evidence, node, "MASTER", "PRIMARY", "SYNC", "NOPERM")[-LINES_PER_ATTEMPT:]
    refused = tuple(line for line in lines if "NOPERM" in line or "AUTH" in line)
    return (refused or lines)[-1:]


def _logged(evidence: Evidence, node: str, *marks: str) -> tuple[str, ...]:
    """The lines of a node's log that contain one of these words."""
    lines = evidence.log(node).splitlines()
    return tuple(line.strip() for line in lines if any(mark in line for mark in marks))


def saving(evidence: Evidence) -> Iterator[Finding]:
    """Find servers that cannot write to their disk. `refused_writes` reports those that refuse writes because of it."""
    files = {"aof_last_write_status": "its append-only file", "rdb_last_bgsave_status": "a snapshot"}
    for name, details in evidence.details.items():
        failing = {status: what for status, what in files.items() if details.info.get(status, "ok") != "ok"}
        if failing and not evidence.refusals.get(name, "").startswith("MISCONF"):
            words = f"cannot write {listing(list(failing.values()))} to its disk"
            repair = REPAIR_SNAPSHOTS if "rdb_last_bgsave_status" in failing else REPAIR_DISK
            lines = _logged(evidence, name, "fork: ", "No space left", "Read-only", "Permission denied", "rror")
            yield Finding(name, "cannot-save", words, repair, "dir", lines[-1:], "warning")


def host_names(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes whose clients are sent to a host name that is not known."""
    nodes = answering_nodes(evidence.views)
    for name in nameless(nodes):
        if nodes[name].myself.hostname:
            words = "not all nodes have heard its host name: clients get `?`"
            yield Finding(name, "no-hostname", words, needs=(Complete("let the nodes tell each other"),))
            continue
        words = "announces no host name, but its clients are sent to one: they get `?`"
        by_ip = evidence.change(f"CONFIG SET {ENDPOINT_TYPE} ip")
        repair = f"give it a name with `{ANNOUNCE_HOSTNAME}`, or send clients to IP addresses: {by_ip}"
        finding = Finding(name, "no-hostname", words, repair, ANNOUNCE_HOSTNAME)
        if name in evidence.announced and not looks_like_an_address(evidence.announced[name].host):
            finding = evidence.restart_if_managed(finding, "restores its name")
        yield finding


def settings(evidence: Evidence) -> Iterator[Finding]:
    """Find settings that an interrupted formation left, or that differ between nodes."""
    timeouts: dict[str, str] = {}
    for name, details in evidence.details.items():
        left = left_by_command(details.settings, evidence.expected.get(name, {}))
        if left:
            words = "still has temporary settings of a command that was interrupted"
            lines = tuple(f"{key} is {details.settings[key]} instead of {value}" for key, value in left.items())
            finding = Finding(name, "formation-settings", words, "", listing(sorted(left)), lines, "warning")
            repair = "restore them" if evidence.cluster else "finish that command, which restores them"
            yield replace(finding, needs=(Complete(repair),))
        timeout = details.settings.get("cluster-node-timeout")
        if timeout:
            timeouts[name] = left.get("cluster-node-timeout", timeout)
    common, others = _unlike_most(timeouts)
    for name in others:
        words = f"has another node timeout than most: {timeouts[name]} ms instead of {common} ms"
        need = Configure("make them equal", "cluster-node-timeout", common, (name,))
        yield Finding(name, "node-timeout", words, setting=need.key, level="warning", needs=(need,))


def encryption(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes that do not encrypt their connections to other nodes, although most nodes do, or the other way round.

    A bus port accepts only one of the two. A replica may still reach its primary, if that one has both data ports.
    """
    levels: dict[str, Level] = {"tls-cluster": "error", "tls-replication": "warning"}
    for setting, level in levels.items():
        values = {name: evidence.setting(name, setting) for name in evidence.details}
        known = {name: value for name, value in values.items() if value}
        common, others = _unlike_most(known)
        for name in others:
            words = f"has `{setting} {known[name]}`, but most nodes have `{setting} {common}`"
            repair = f"make them equal: {evidence.change(f'CONFIG SET {setting} {common}', nodes=[name])}"
            yield Finding(name, "tls-differs", words, repair, setting, level=level)


def _unlike_most(values: Mapping[str, str]) -> tuple[str, list[str]]:
    """Return the value of a setting that most nodes have, and the names of the nodes that have another one."""
    counts = Counter(values.values())
    common = max(counts, key=lambda value: counts[value], default="")
    return common, [name for name, value in values.items() if value != common]


def no_failover(evidence: Evidence) -> Iterator[Finding]:
    """Find shards whose replicas may not take over, which is usual during maintenance, and easily forgotten."""
    setting = "cluster-replica-no-failover"
    barred = {name for name, details in evidence.details.items() if details.settings.get(setting) == "yes"}
    replicas: dict[str, set[str]] = {}
    nodes = answering_nodes(evidence.views)
    for name, view in nodes.items():
        if view.myself.primary:
            replicas.setdefault(view.myself.primary, set()).add(name)
    names = {view.id: name for name, view in nodes.items()}
    unprotected = [primary for primary, followers in replicas.items() if followers <= barred]
    alone = sorted(names.get(primary, short_id(primary)) for primary in unprotected)
    if alone:
        words = f"no replica may take over from {listing(alone, 3)}"
        need = Configure("allow it", setting, "no", tuple(sorted(barred)))
        yield Finding("", "no-failover", words, setting=setting, level="warning", needs=(need,))


def versions(evidence: Evidence) -> Iterator[Finding]:
    """Find nodes with different versions, and replicas that are older than their primary."""
    nodes = answering_nodes(evidence.views)
    names = {view.id: name for name, view in nodes.items()}
    kinds: dict[str, list[str]] = {}
    for name, view in nodes.items():
        major, minor = view.version[:2]
        kinds.setdefault(f"{view.flavor} {major}.{minor}", []).append(name)
        leader = nodes.get(names.get(view.myself.primary or "", ""))
        if leader is not None and (major, minor) < leader.version[:2]:
            words = "runs an older version than its primary, and may not understand the data that it receives"
            repair = "upgrade replicas before their primaries"
            line = f"{view.server}, and {names[leader.id]} is {leader.server}"
            level: Level = "warning" if view.link == "up" else "error"
            yield Finding(name, "replica-older", words, repair, "version", (line,), level)
    if len(kinds) > 1:
        words = "; ".join(f"{kind}: {listing(members, 3)}" for kind, members in sorted(kinds.items()))
        repair = "use the same version on all nodes: the oldest one limits what the cluster can do"
        yield Finding("", "mixed-versions", f"nodes have different versions: {words}", repair, level="warning")
