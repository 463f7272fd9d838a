"""Finds out why a server does not run or does not answer, from its process or container, its log and its errors."""

from __future__ import annotations

import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Evidence, Finding, LostFiles
from valkey_bootstrap.doctor.needs import (
    Complete,
    Direct,
    Need,
    ReplaceDead,
    Resume,
    Turn,
)
from valkey_bootstrap.doctor.rules.deaths import UNREADABLE_DATA, cause_in_log, last_words
from valkey_bootstrap.doctor.rules.reachability import certificate, protected
from valkey_bootstrap.doctor.rules.refusals import REPAIR_DISK, explain
from valkey_bootstrap.doctor.rules.replication_and_settings import NEEDLESS_LOGIN
from valkey_bootstrap.doctor.rules.users import keeping_users
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.planning.slots import common
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import MEGABYTE, listing
from valkey_bootstrap.reconcile.rules.agreement import FORBIDDEN_STATE
from valkey_bootstrap.reconcile.rules.topology import unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import HIDDEN, NodeView, Silent, answering_nodes
from valkey_bootstrap.runtimes.servers import Server

NEEDED_COMMANDS = "+info +ping +config|get +cluster +function|list +setrange"

LAST_LOG_LINES = 2
"""How many lines from the end of its log show why a server stopped."""

LOST_FILES: Mapping[LostFiles, str] = {
    "data": "its data files are gone",
    "all": "its files are gone",
    "damaged": "one of its data files is empty or gone",
}


def ended(evidence: Evidence) -> Iterator[Finding]:
    """Find servers that are gone, stopped or frozen."""
    nodes = answering_nodes(evidence.views)
    servers = evidence.servers.items()
    folderless = [name for name, each in servers if each.state == "missing" and name in nodes and not each.container]
    yield from _folders_deleted(evidence, folderless)
    for name, server in servers:
        if server.state == "missing" and server.container and name in nodes:
            repair = f"replace NAME with its present name, which `docker ps` shows: `docker rename NAME {name}`"
            yield Finding(name, "container-renamed", "the server answers, but its container was renamed", repair)
        elif server.state == "missing" and name not in folderless:
            words = "the server does not exist any more"
            yield Finding(name, "server-missing", words, needs=_bring_back(evidence, name))
        elif server.state == "paused":
            yield paused(evidence, name, server)
        elif server.state == "stopped":
            yield _stopped(evidence, name, server)
        elif name in evidence.off_network:
            finding = Finding(name, "container-disconnected", "its container is not in the cluster's network any more")
            yield evidence.restart_if_managed(finding, "connects it again")


def paused(evidence: Evidence, name: str, server: Server) -> Finding:
    need: Need
    if evidence.cluster:
        need = Resume("resume it", name)
    elif server.container:
        need = Direct(f"resume it: `docker unpause {server.container}`")
    else:
        need = Direct(f"resume it: `kill -CONT {server.pid}`")
    words = "the server is paused: it accepts connections, but does not answer"
    return Finding(name, "server-paused", words, evidence=(server.detail,), needs=(need,))


def _stopped(evidence: Evidence, name: str, server: Server) -> Finding:
    # The engine says whether a container ran out of memory. Its log does not.
    cause, words = cause_in_log(f"{server.log}\n{server.detail}")
    view = evidence.views.get(name)
    needs = _bring_back(evidence, name)
    if isinstance(view, Silent) and view.port_taken:
        return port_taken(name, view, needs)
    if isinstance(view, NodeView) or (view is not None and view.code not in ("unreachable", "no-connection")):
        cause = "port-taken"
        words = "another program answers at its port"
    if cause == "died":
        words = "the server is stopped"
        if name in evidence.lost_files:
            words += f", and {LOST_FILES[evidence.lost_files[name]]}"
        elif not unclaimed_slots(answering_nodes(evidence.views)):
            words += ", and the other nodes serve all slots"
        detail = (server.detail,) if server.detail else ()
        return Finding(name, "server-stopped", words, evidence=detail, needs=needs)
    last = tuple(line.strip() for line in last_words(server.log, LAST_LOG_LINES))
    repair = death_repair(evidence, cause, name, server)
    return Finding(name, f"server-{cause}", f"the server stopped: {words}", repair, evidence=last, needs=needs)


def port_taken(name: str, view: Silent, needs: tuple[Need, ...]) -> Finding:
    return Finding(name, "server-port-taken", view.reason, "free the port", needs=needs)


def _bring_back(evidence: Evidence, name: str) -> tuple[Need, ...]:
    """Return what a stopped server needs. If it has lost the only copy of some keys, these have to be given up."""
    if name not in evidence.lost_files:
        return (evidence.start_again(name),)
    if had_only_copy(evidence, name):
        return (ReplaceDead(), Complete("start it again, without its keys"))
    return (Complete("start it again, which fills it from the node that has its keys, if there is one"),)


def had_only_copy(evidence: Evidence, name: str) -> bool:
    """Return whether the nodes show a silent server with slots, and with no replica that has its files."""
    nodes = answering_nodes(evidence.views)
    lines = {peer for view in nodes.values() for peer in view.peers.values()}
    unclaimed = unclaimed_slots(nodes)
    own = {peer.id for peer in lines if common(peer.slots, unclaimed) and evidence.silent_at(peer) == name}
    replicas = [peer for peer in lines if peer.primary in own]
    return bool(own) and all(evidence.silent_at(peer) in evidence.lost_files for peer in replicas)


def _folders_deleted(evidence: Evidence, folderless: Collection[str]) -> Iterator[Finding]:
    """The findings for running servers without a folder.

    A server saves its `nodes.conf` at every change of the cluster, and ends if it cannot (`clusterSaveConfigOrDie`). So
    nothing may change while some keys are only on such servers.
    """
    if not folderless:
        return
    nodes = answering_nodes(evidence.views)
    replicas = [each for each, view in nodes.items() if view.link == "up" and each not in folderless]
    copied = {nodes[each].myself.primary for each in replicas}
    # A replica has no keys that its primary lacks, if that one answers or has its files.
    stopped = {name for name, server in evidence.servers.items() if server.state in ("stopped", "paused")}
    lines = [peer for view in nodes.values() for peer in view.peers.values()]
    kept = {view.id for view in nodes.values()} | {peer.id for peer in lines if evidence.silent_at(peer) in stopped}
    unsaved = [each for each in folderless if nodes[each].myself.primary not in kept and nodes[each].id not in copied]
    for name in folderless:
        yield _folder_deleted(evidence, name, unsaved)


def _folder_deleted(evidence: Evidence, name: str, unsaved: Sequence[str]) -> Finding:
    """Say how to give a server a new folder without losing data. `unsaved` servers have the only copy of some keys."""
    nodes = answering_nodes(evidence.views)
    node = nodes[name]
    words = "runs, but its folder was deleted: it can save nothing, and ends when the cluster changes"
    finding = partial(Finding, name, "folder-deleted", words, setting="dir", level="warning")
    if name in unsaved:
        return finding(_rescue(evidence, name), level="error")
    if unsaved:
        why = "any change in the cluster ends these servers"
        return finding(f"leave it until the keys of {listing(unsaved)} are saved: {why}")
    if node.link == "down" and any(view.id == node.myself.primary for view in nodes.values()):
        return finding("let it replicate again before you end it")
    # A primary waits until its replicas have all writes before it ends.
    shutdown = evidence.call("SHUTDOWN NOSAVE", nodes=[name])
    return finding(f"end it, since another node has the same keys: {shutdown}", needs=(evidence.start_again(name),))


def _rescue(evidence: Evidence, name: str) -> str:
    """Say how to save the keys that a server has only in memory."""
    nodes = answering_nodes(evidence.views)
    urgently = "before anything changes in the cluster, since that ends the server"
    # Case 1: all primaries answer, which `save` needs.
    if not unclaimed_slots(nodes):
        return f"save the keys {urgently}: {evidence.for_cluster('save', f'{evidence.cluster}-rescued')}"
    # Case 2: a replica refuses SYNC while it has no primary, so there is no command to print.
    if nodes[name].myself.role != "primary":
        return f"save its keys {urgently}"
    # Case 3: only this server's snapshot can be had.
    where = evidence.nodes[name].control
    login = evidence.credentials
    cli = f"{login.cli_variable}valkey-cli {login.cli_flags()}"
    return f"save its keys {urgently}: `{cli}-h {where.host} -p {where.port} --rdb {name}.rdb`"


def death_repair(evidence: Evidence, cause: str, name: str, server: Server) -> str:
    """Return what to do before a stopped server is started again. The cause is one that `cause_in_log` returns."""
    if cause == "memory" and server.memory:
        size = f"{2 * server.memory // MEGABYTE}m"
        return f"allow it twice the memory: `docker update --memory {size} --memory-swap {size} {server.container}`"
    if evidence.cluster and cause in (UNREADABLE_DATA, "nodes-conf"):
        # `start` replaces these files.
        return ""
    return {
        "port-taken": "free its port and its bus port, whose users `ss -ltnp` shows",
        "disk-full": "free some space",
        "read-only": "make its folder writable",
        "permission": "let its user write to its folder",
        "nodes-conf-unsaved": REPAIR_DISK,
        "foreign-files": "give it the server and the modules that wrote them",
        "nodes-conf": "move its `nodes.conf` away, so that it returns with a new node id",
        UNREADABLE_DATA: "if another node has its slots now, move its data files away; otherwise repair them",
    }.get(cause, see_log(name))


def silence(evidence: Evidence) -> Iterator[Finding]:
    """Find servers that do not answer as nodes of a cluster, although they run as far as is known."""
    down = {name for name, server in evidence.servers.items() if server.state != "running"} | evidence.off_network
    for name, view in evidence.views.items():
        if isinstance(view, NodeView) and not view.cluster_mode and name not in down:
            repair = "write `cluster-enabled yes` in its configuration file, and restart it"
            yield Finding(name, "no-cluster-mode", "is not in cluster mode", repair, "cluster-enabled")
        elif isinstance(view, NodeView) and view.state == HIDDEN and not evidence.cluster:
            yield _forbidden(evidence, name, FORBIDDEN_STATE)
        elif isinstance(view, Silent) and name not in down:
            finding = explain_silence(evidence, name, view)
            if finding is None:
                continue
            if not evidence.cluster and finding.cause in ("silent", "no-answer") and view.code != "garbage":
                finding = replace(finding, needs=(ReplaceDead(),))
            yield finding


def explain_silence(evidence: Evidence, name: str, view: Silent) -> Finding | None:  # noqa: PLR0911 - one per code
    """Explain why a node did not answer. None if a failed dial explains it better."""
    match view.code:
        case "unreachable" | "no-connection":
            return _unreachable(evidence, name, view)
        case "login":
            return _login(evidence, name, view)
        case "forbidden":
            return _forbidden(evidence, name, view.reason)
        case "certificate":
            return certificate(evidence, name, view.reason)
        case "protected":
            return protected(evidence, name, view.reason)
        case "busy":
            return explain(evidence, name, view.reply)
        case "garbage":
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


def _forbidden(evidence: Evidence, name: str, reason: str) -> Finding:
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


def _unreachable(evidence: Evidence, name: str, view: Silent) -> Finding | None:
    if view.port_taken:
        return port_taken(name, view, (evidence.start_again(name),))
    if not evidence.cluster and _linked(evidence, name):
        words = "the other nodes reach it, but this machine cannot connect to the address that it announces"
        repair = (
            "announce an address that also works on this machine; or name every node by an address that works here "
            "(`valkey-bootstrap doctor HOST:PORT HOST:PORT ...`) to see how clients can map the addresses"
        )
        seen_as = (view.reason,)
        return Finding(name, "announced-unreachable", words, repair, "cluster-announce-ip", seen_as, turn=Turn.START)
    if name in evidence.servers or any(dial.outcome == "open" for dial in evidence.dials if dial.node == name):
        return None
    return Finding(name, "silent", view.reason, "check that it runs, and that its address is right")


def _linked(evidence: Evidence, name: str) -> bool:
    """Whether another node has a working link to this node, and does not flag it."""
    if name not in evidence.nodes:
        return False
    where = evidence.nodes[name].meet
    peers = (peer for view in answering_nodes(evidence.views).values() for peer in view.peers.values())
    return any(peer.address == where and peer.connected and not peer.faults for peer in peers)


def _login(evidence: Evidence, name: str, view: Silent) -> Finding:
    """Explain a refused login: either the login is wrong, or this node has another password than the others."""
    refusing = [each for each, other in evidence.views.items() if isinstance(other, Silent) and other.code == "login"]
    answering = answering_nodes(evidence.views)
    if evidence.cluster:
        # Its password is stored. So it is right if a single node accepts it.
        wrong = not answering and (len(refusing) > 1 or len(evidence.views) == 1)
    else:
        wrong = len(refusing) >= len(answering)
    if not wrong:
        return _other_password(evidence, name, view.reason)
    # `diagnose` merges these findings into one.
    words = "only some nodes accept the login" if answering else "no node accepts the login"
    repair = "give the password with --password-file or VALKEY_BOOTSTRAP_PASSWORD, and its user with --user"
    if NEEDLESS_LOGIN in view.reason:
        repair = "leave out the password"
    return Finding("", "login-refused", words, repair, evidence=(f"{name} {view.reason}",))


def _other_password(evidence: Evidence, name: str, reason: str) -> Finding:
    words = "has another password than the other nodes"
    new_value = evidence.credentials.password_in_shell
    repair = "give it the password of the other nodes, where FILE has its present one"
    login = replace(evidence.credentials, password_file="FILE")  # noqa: S106
    if "required" in reason:
        words = "requires a password, but other nodes do not"
        new_value = "''"
    elif NEEDLESS_LOGIN in reason:
        words = "requires no password, but other nodes do"
        repair = "give it the password of the other nodes, while VALKEY_BOOTSTRAP_PASSWORD is not set"
        if not evidence.credentials.password_file:
            new_value = "<PASSWORD>"
        login = replace(evidence.credentials, user=None, password_file="")
    change = ("CONFIG", "SET", "requirepass")
    call = f"{shlex.join(['valkey-bootstrap', 'call', *login.flags, '--node', name, *change])} {new_value}"
    found = Finding(name, "password-differs", words, f"{repair}: `{call}`{evidence.in_file}", "requirepass", (reason,))
    effect = "restores its password"
    if evidence.keeps_users:
        effect += " unless `ACL SAVE` stored another one"
    return evidence.restart_if_managed(found, effect)
