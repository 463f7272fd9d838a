"""Finds nodes that are stopped, paused or missing, and looks for the cause in their logs."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from valkey_bootstrap.doctor.evidence import Evidence, Finding, LostFiles
from valkey_bootstrap.doctor.repair_actions import ManualAction, RepairAction, Resume
from valkey_bootstrap.doctor.rules.error_replies import DISK_ADVICE
from valkey_bootstrap.doctor.rules.exit_causes import UNREADABLE_DATA, find_exit_cause, last_log_lines
from valkey_bootstrap.errors import log_hint
from valkey_bootstrap.reconcile.rules.topology import unclaimed_slots
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, responding_nodes, responding_servers
from valkey_bootstrap.runtimes.server_state import Server
from valkey_bootstrap.text import MEGABYTE

LAST_LOG_LINES = 2
"""The number of trailing log lines shown as evidence of why a server stopped."""

LOST_FILES_MESSAGES: Mapping[LostFiles, str] = {
    "data": "its data files are missing",
    "all": "its files are missing",
    "damaged": "one of its data files is empty or missing",
}


NOT_CONNECTED = ("unreachable", "no-connection")
"""The poll failure codes that mean that nothing accepts connections at a node's address."""

RecoveryFactory = Callable[[str], tuple[RepairAction, ...]]
"""Returns the actions that recover a stopped node. They depend on where its mode keeps other copies of the keys."""


def check_not_running(evidence: Evidence, recovery_actions: RecoveryFactory) -> Iterator[Finding]:
    """Explain the nodes of `Evidence.not_running`, except for local processes that run without their directory."""
    for name, server in evidence.servers.items():
        if server.state == "missing" and name not in responding_nodes(evidence.views):
            message = f"the {evidence.node_kind(name)} no longer exists"
            if server.container:
                message = "its container was removed"
            yield Finding(name, "server-missing", message, needs=recovery_actions(name))
        elif server.state == "missing" and server.container:
            repair = f"replace NAME with its current name from `docker ps`: `docker rename NAME {name}`"
            yield Finding(name, "container-renamed", "the server responds, but its container was renamed", repair)
        elif server.state == "paused":
            yield _report_paused(evidence, name, server)
        elif server.state == "stopped":
            yield _report_stopped(evidence, name, server, recovery_actions(name))
        elif name in evidence.detached_containers:
            finding = Finding(
                name, "container-disconnected", "its container is disconnected from the cluster's network"
            )
            yield evidence.restart_if_managed(finding, "reconnects it")


def _report_paused(evidence: Evidence, name: str, server: Server) -> Finding:
    action: RepairAction
    if evidence.cluster:
        action = Resume("resume it", name)
    elif server.container:
        action = ManualAction(f"resume it: `docker unpause {server.container}`")
    else:
        action = ManualAction(f"resume it: `kill -CONT {server.pid}`")
    message = f"the {evidence.node_kind(name)} is paused: it accepts connections but does not respond"
    return Finding(name, "server-paused", message, evidence=(server.detail,), needs=(action,))


def _report_stopped(evidence: Evidence, name: str, server: Server, actions: tuple[RepairAction, ...]) -> Finding:
    # Only the container engine reports an OOM kill; the log does not.
    cause, reason = find_exit_cause(f"{server.log}\n{server.detail}")
    view = evidence.views.get(name)
    if isinstance(view, PollFailure) and view.port_taken:
        return report_port_taken(name, view, actions)
    if isinstance(view, NodeView) or (view is not None and view.code not in NOT_CONNECTED):
        cause = "port-taken"
        reason = "another process is listening on its port"
    kind = evidence.node_kind(name)
    if cause == "died":
        message = f"the {kind} is stopped"
        if name in evidence.lost_files:
            message += f", and {LOST_FILES_MESSAGES[evidence.lost_files[name]]}"
        elif evidence.cluster_mode and not unclaimed_slots(responding_servers(evidence.views)):
            message += ", and the other nodes are serving all slots"
        detail = (server.detail,) if server.detail else ()
        return Finding(name, "server-stopped", message, evidence=detail, needs=actions)
    log_tail = tuple(line.strip() for line in last_log_lines(server.log, LAST_LOG_LINES))
    repair = _advice_for_exit_cause(evidence, cause, name, server)
    return Finding(name, f"server-{cause}", f"the {kind} stopped: {reason}", repair, evidence=log_tail, needs=actions)


def report_port_taken(name: str, view: PollFailure, actions: tuple[RepairAction, ...]) -> Finding:
    return Finding(name, "server-port-taken", view.reason, "free the port", needs=actions)


def _advice_for_exit_cause(evidence: Evidence, cause: str, name: str, server: Server) -> str:
    """Return what to do before restarting a stopped server. `cause` is a name from `find_exit_cause`."""
    if cause == "memory" and server.memory:
        size = f"{2 * server.memory // MEGABYTE}m"
        return f"double its memory limit: `docker update --memory {size} --memory-swap {size} {server.container}`"
    if evidence.cluster and cause in (UNREADABLE_DATA, "nodes-conf"):
        # `start` replaces these files.
        return ""
    if cause == "port-taken" and not evidence.cluster_mode:
        return "free its port (`ss -ltnp` shows what is using it)"
    return {
        "port-taken": "free its port and bus port (`ss -ltnp` shows what is using them)",
        "disk-full": "free up disk space",
        "read-only": "make its directory writable",
        "permission": "grant its user write access to its directory",
        "nodes-conf-unsaved": DISK_ADVICE,
        "foreign-files": "run it with the server and modules that wrote them",
        "nodes-conf": "move its `nodes.conf` aside so that it restarts with a new node ID",
        UNREADABLE_DATA: "if another node has taken over, move its data files aside; otherwise repair them",
    }.get(cause, log_hint(name))


def check_server_binary(evidence: Evidence) -> Iterator[Finding]:
    """Check whether the server binary was replaced by one that cannot read the data files."""
    error = evidence.start_error
    if error is not None and error.code != "subnet-taken":
        yield Finding("", "server-foreign-files", error.message, error.cli_hint)
