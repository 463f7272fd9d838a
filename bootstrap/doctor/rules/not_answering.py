"""Finds out why a server does not run or does not answer, from its process or container, its log and its errors."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from functools import partial

from valkey_bootstrap.doctor.evidence import Evidence, Finding, NodeDetails, Turn
from valkey_bootstrap.doctor.rules.membership import removal
from valkey_bootstrap.doctor.rules.reachability import certificate, protected
from valkey_bootstrap.doctor.rules.refusals import REPAIR_DISK, explain
from valkey_bootstrap.doctor.rules.replication_and_settings import NEEDLESS_LOGIN
from valkey_bootstrap.errors import see_log
from valkey_bootstrap.planning.configuration import ACL_FILE
from valkey_bootstrap.planning.spec import DEFAULT_USER
from valkey_bootstrap.planning.text import MEGABYTE, listing
from valkey_bootstrap.reconcile.rules.agreement import FORBIDDEN_STATE
from valkey_bootstrap.reconcile.rules.topology import best_copy, unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import HIDDEN, LATE, NodeView, Silent, answering_nodes
from valkey_bootstrap.runtimes.servers import Server

NEEDED_COMMANDS = "+info +ping +config|get +cluster +function|list +setrange"

_LAST_LOG_LINES = 2
"""How many lines from the end of its log show why a server stopped."""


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
            yield Finding(name, "server-missing", words, evidence.start_again, turn=evidence.if_managed(Turn.START))
        elif server.state == "paused":
            yield _paused(name, server)
        elif server.state == "stopped":
            yield _stopped(evidence, name, server)


def _paused(name: str, server: Server) -> Finding:
    if server.container:
        command = f"docker unpause {server.container}"
    else:
        command = f"kill -CONT {server.pid}"
    words = "the server is paused: it accepts connections, but does not answer"
    return Finding(name, "server-paused", words, f"resume it: `{command}`", evidence=(server.detail,))


def _stopped(evidence: Evidence, name: str, server: Server) -> Finding:
    # The engine says whether a container ran out of memory. Its log does not.
    cause, words = cause_in_log(f"{server.log}\n{server.detail}")
    view = evidence.views.get(name)
    turn = evidence.if_managed(Turn.START)
    if isinstance(view, NodeView) or (view is not None and view.code not in ("unreachable", "no-connection")):
        cause = "port-taken"
        words = "another program answers at its port"
    if cause == "died":
        words = "the server is stopped"
        if not unclaimed_slots(answering_nodes(evidence.views)):
            words += ", and the other nodes serve all slots"
        detail = (server.detail,) if server.detail else ()
        return Finding(name, "server-stopped", words, evidence.start_again, evidence=detail, turn=turn)
    last = tuple(line.strip() for line in server.log.splitlines()[-_LAST_LOG_LINES:] if line.strip())
    repair = f"{_death_repair(cause, name, server)}; then {evidence.start_again}"
    return Finding(name, f"server-{cause}", f"the server stopped: {words}", repair, evidence=last, turn=turn)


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
        yield _folder_deleted(evidence, name, replicas, unsaved)


def _folder_deleted(evidence: Evidence, name: str, replicas: Collection[str], unsaved: Sequence[str]) -> Finding:
    """Say how to give a server a new folder without losing data. `unsaved` servers have the only copy of some keys."""
    nodes = answering_nodes(evidence.views)
    node = nodes[name]
    words = "runs, but its folder was deleted: it can save nothing, and ends when the cluster changes"
    finding = partial(Finding, name, "folder-deleted", words, setting="dir", level="warning")
    if name in unsaved:
        repair = "save its keys before anything changes in the cluster, since that ends it"
        # A replica refuses SYNC while it has no primary.
        if node.myself.role == "primary":
            where = evidence.nodes[name].control
            login = evidence.credentials
            cli = f"{login.cli_variable}valkey-cli {login.cli_flags()}"
            repair = f"{repair}: `{cli}-h {where.host} -p {where.port} --rdb {name}.rdb`"
        return finding(repair, level="error")
    if unsaved:
        why = "any change in the cluster ends these servers"
        return finding(f"leave it until the keys of {listing(unsaved)} are saved: {why}")
    if node.myself.role == "primary":
        own = [each for each in replicas if nodes[each].myself.primary == node.id]
        failover = evidence.call("CLUSTER FAILOVER", node=best_copy(own, nodes))
        return finding(f"let its replica take over, which ends it: {failover}; then {evidence.start_again}")
    if node.link != "up" and any(view.id == node.myself.primary for view in nodes.values()):
        return finding("let it replicate again before you end it")
    pid = evidence.details.get(name, NodeDetails()).info.get("process_id", "PID")
    repair = f"end it, since its primary has the same data: `kill -9 {pid}`; then {evidence.start_again}"
    return finding(repair, turn=evidence.if_managed(Turn.START))


def _death_repair(cause: str, name: str, server: Server) -> str:
    """Return what to do before a stopped server is started again. The cause is one that `cause_in_log` returns."""
    if cause == "memory" and server.memory:
        size = f"{2 * server.memory // MEGABYTE}m"
        return f"allow it twice the memory: `docker update --memory {size} --memory-swap {size} {server.container}`"
    return {
        "port-taken": "free its port and its bus port, whose users `ss -ltnp` shows",
        "disk-full": "free some space",
        "read-only": "make its folder writable",
        "permission": "let its user write to its folder",
        "nodes-conf-unsaved": REPAIR_DISK,
        "foreign-files": "give it the server and the modules that wrote them",
        "nodes-conf": "move its `nodes.conf` away, so that it returns with a new node id",
    }.get(cause, see_log(name))


def silence(evidence: Evidence) -> Iterator[Finding]:
    """Find servers that do not answer as nodes of a cluster, although they run as far as is known."""
    gone = removal(evidence)
    down = {name for name, server in evidence.servers.items() if server.state != "running"}
    for name, view in evidence.views.items():
        if isinstance(view, NodeView) and not view.cluster_mode and name not in down:
            repair = "write `cluster-enabled yes` in its configuration file, and restart it"
            yield Finding(name, "no-cluster-mode", "is not in cluster mode", repair, "cluster-enabled")
        elif isinstance(view, NodeView) and view.state == HIDDEN and not evidence.cluster:
            yield _forbidden(evidence, name, FORBIDDEN_STATE)
        elif isinstance(view, Silent) and name not in down:
            finding = _silent(evidence, name, view)
            if finding is None:
                continue
            if gone and view.code in ("unreachable", *LATE):
                finding = replace(finding, repair=f"{finding.repair}; or {gone}", turn=max(finding.turn, Turn.STOP))
            yield finding


def _silent(evidence: Evidence, name: str, view: Silent) -> Finding | None:  # noqa: PLR0911 - one for each code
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
            return Finding(name, "no-answer", words, f"{repair}; after `CLIENT PAUSE`, wait", evidence=(view.reason,))
        case "full":
            repair = "close connections of other clients; no command can reach it before that"
            found = Finding(name, "maxclients", "accepts no more clients", repair, "maxclients", (view.reason,))
            return evidence.restart_if_managed(found, "restores its settings")
        case "tls":
            repair = "write the TLS settings of the other nodes in its configuration file, and restart it"
            found = Finding(name, "tls-one-side", "does not accept TLS connections", repair, "tls-port", (view.reason,))
            return evidence.restart_if_managed(found, "restores its settings")


def _forbidden(evidence: Evidence, name: str, reason: str) -> Finding:
    command = f"ACL SETUSER {evidence.user} {NEEDED_COMMANDS}"
    # The default user may have lost only these permissions.
    repair = f"allow them: {evidence.change(command, node=name)}"
    if evidence.cluster and not evidence.watcher and not evidence.keeps_users:
        repair = f"{repair}; or {evidence.restart(name, 'restores its users')}"
    elif evidence.user != DEFAULT_USER:
        admin = replace(evidence, credentials=replace(evidence.credentials, user="ADMIN", password_file=""))
        repair = f"allow them, where ADMIN is a user who may run `ACL`: {admin.change(command, node=name)}"
    words = "the user may not run all commands that this tool needs"
    return Finding(name, "acl-forbidden", words, repair, "ACL", (reason,))


def _unreachable(evidence: Evidence, name: str, view: Silent) -> Finding | None:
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
    new_value = "PASSWORD"
    repair = "give it the password of the other nodes, where FILE has its present one"
    login = replace(evidence.credentials, password_file="FILE")  # noqa: S106
    if "required" in reason:
        words = "requires a password, but other nodes do not"
        new_value = ""
    elif NEEDLESS_LOGIN in reason:
        words = "requires no password, but other nodes do"
        repair = "give it the password of the other nodes, while VALKEY_BOOTSTRAP_PASSWORD is not set"
        login = replace(evidence.credentials, user=None, password_file="")
    change = ("CONFIG", "SET", "requirepass", new_value)
    call = shlex.join(["valkey-bootstrap", "call", *login.flags, "--node", name, *change])
    found = Finding(name, "password-differs", words, f"{repair}: `{call}`{evidence.in_file}", "requirepass", (reason,))
    effect = "restores its password"
    if evidence.keeps_users:
        effect += " unless `ACL SAVE` stored another one"
    return evidence.restart_if_managed(found, effect)


_LOG_CAUSES: tuple[tuple[str, str, str], ...] = (
    # What a server logs before it ends, the stable name of the cause, and its text.
    ("Address already in use", "port-taken", "its port is in use"),
    ("assign requested address", "no-address", "this machine lacks the address at which it listens"),
    ("can't update cluster config file", "nodes-conf-unsaved", "it could not save its nodes.conf"),
    ("Failed finding TLS support", "no-tls", "it was built without TLS"),
    (">>> 'tls-port", "no-tls", "it was built without TLS"),
    ("No space left on device", "disk-full", "the disk is full"),
    ("Read-only file system", "read-only", "its folder is on a read-only file system"),
    ("Permission denied", "permission", "it may not write to its folder"),
    ("Out Of Memory", "memory", "it ran out of memory"),
    ("Can't handle RDB format version", "foreign-files", "its data files are from a newer or another server"),
    ("Unknown command '", "foreign-files", "its data files have commands of a newer server, or of a module"),
    ("Can't open the append-only", "append-only", "its append-only file cannot be opened"),
    ("reading the append only file", "append-only", "its append-only file is damaged"),
    ("FATAL AOF MANIFEST", "append-only", "the list of its append-only files is damaged"),
    ("Short read or OOM loading DB", "append-only", "its data file is damaged"),
    ("Wrong signature trying to load DB", "append-only", "its data file is damaged"),
    ("Internal error in RDB reading", "append-only", "its data file is damaged"),
    ("Unrecoverable error: corrupted cluster config", "nodes-conf", "its nodes.conf is damaged"),
    ("FATAL CONFIG FILE ERROR", "bad-setting", "it refuses its configuration"),
)

_MODULE = re.compile(r"(failed to load: (?P<reason>.*)\n.*)?Can't load module from (?P<path>\S+): server aborting")
"""What a server logs before it ends because it cannot load a module. What the module itself logs has another form."""

_ACL = re.compile(r"because of ACL errors: (?P<lines>.*?)\.? WARNING: ACL errors")
"""What a server logs before it ends because of its ACL file. It quotes no passwords (`ACLLoadFromFile`, acl.c)."""

_STARTING = " is starting oO0OoO0OoO0Oo"
"""What every server logs when it starts, once it has read its configuration."""


def cause_in_log(log: str) -> tuple[str, str]:
    """Return the stable name and the text of the cause why a server's last run ended: ``died`` if none is known."""
    log = log.rpartition(_STARTING)[2]
    module_error = _MODULE.search(log)
    if module_error:
        path = module_error["path"]
        reason = module_error["reason"] or "see its log"
        return "module", f"it cannot load the module {path}: {reason.removeprefix(f'{path}: ')}"
    acl_error = _ACL.search(log)
    if acl_error:
        lines = re.sub(rf"(/[^:]*/)?{re.escape(ACL_FILE)}:", "line ", acl_error["lines"])
        return "acl-file", f"it refuses its ACL file: {lines}"
    for mark, cause, words in _LOG_CAUSES:
        if mark.lower() in log.lower():
            return cause, words
    return "died", "it stopped"
