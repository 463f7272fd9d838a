"""Queries the failover prerequisites that Sentinel views lack: the Sentinels' ids and their access to the servers."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial

import anyio

from valkey_bootstrap.concurrency import run_per_node
from valkey_bootstrap.doctor.replication_evidence import ReplicationEvidence, SentinelAccess
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.spec_fields import DEFAULT_USER
from valkey_bootstrap.reconcile.connections.all_nodes import Clients
from valkey_bootstrap.reconcile.rules.client_list import ClientInfo, parse_client_list
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.sentinel_commands import (
    HELLO_CHANNEL,
    MANAGED_SENTINEL_COMMANDS,
    SENTINEL_COMMANDS,
    forbidden_commands,
)

_CONNECTION_NAME = re.compile(r"sentinel-(?P<id>\w{8})-cmd")

_MAX_IDLE_SECONDS = 2
"""A Sentinel pings every second, so a connection that is idle for longer than this belongs to a dead one."""

_CONTAINER_COMMANDS = ("CONFIG", "CLIENT")
"""The commands whose subcommands have their own ACL rules."""

DISCOVERY_SECONDS = 12.0
"""How long a Sentinel may take to discover a node. It sends INFO every 10 s and a hello message every 2 s."""

_POLL_SECONDS = 0.25


async def with_sentinel_access(clients: Clients, evidence: ReplicationEvidence) -> ReplicationEvidence:
    """Add the ids of the Sentinels and their permissions on each server."""
    if not evidence.responding_sentinels:
        return evidence
    replies, _ = await run_per_node(evidence.responding_sentinels, lambda name: clients.run(name, ("SENTINEL", "MYID")))
    ids = {name: reply for name, [reply] in sorted(replies.items()) if isinstance(reply, str)}
    connected, _ = await run_per_node(evidence.responding_servers, partial(_read_active_clients, clients))
    users = _sentinel_users(evidence, connected)
    access, _ = await run_per_node(
        connected, lambda name: _read_access(clients, evidence, name, connected[name], users)
    )
    skipped = evidence.skipped_checks
    if access and not any(entry.missing_rules for entry in access.values()):
        skipped += ("Sentinel permissions: `CLIENT LIST` and `ACL DRYRUN` did not show them",)
    return replace(evidence, sentinel_ids=ids, sentinel_access=access, skipped_checks=skipped)


async def _read_active_clients(clients: Clients, server: str) -> list[ClientInfo]:
    [reply] = await clients.run(server, ("CLIENT", "LIST", "TYPE", "normal"))
    entries = parse_client_list(reply)
    return [entry for entry in entries if entry.get("idle", "").isdecimal() and int(entry["idle"]) <= _MAX_IDLE_SECONDS]


def _sentinel_users(evidence: ReplicationEvidence, connected: Mapping[str, Sequence[ClientInfo]]) -> set[str]:
    """Return the users that the Sentinels authenticated as. A Sentinel does not expose its `auth-user`."""
    if evidence.cluster and not evidence.monitor_user:
        return {evidence.user}
    all_clients = [client for clients in connected.values() for client in clients if "user" in client]
    sentinel_users = {client["user"] for client in all_clients if _CONNECTION_NAME.fullmatch(client.get("name", ""))}
    if sentinel_users:
        return sentinel_users
    # If CLIENT SETNAME is denied, Sentinels are recognizable only by their commands, which other clients send too.
    reports = [report for name in connected for report in evidence.sentinel_reports(name).values()]
    is_connected = any(not report.refused and "s_down" not in report.faults for report in reports)
    pinging_users = {client["user"] for client in all_clients if client.get("cmd") in ("ping", "info", "publish")}
    return pinging_users if is_connected and len(pinging_users) == 1 else set()


async def _read_access(
    clients: Clients,
    evidence: ReplicationEvidence,
    server: str,
    connected: Sequence[ClientInfo],
    users: Collection[str],
) -> SentinelAccess:
    names = (_CONNECTION_NAME.fullmatch(client.get("name", "")) for client in connected)
    commands = MANAGED_SENTINEL_COMMANDS if evidence.cluster else SENTINEL_COMMANDS
    missing_rules = {}
    for user in sorted(users):
        forbidden = await forbidden_commands(clients, server, user, commands)
        if forbidden is not None:
            rules = (_acl_rule(command, reason) for command, reason in forbidden.items())
            missing_rules[user] = list(dict.fromkeys(rules))
    renamed, disabled = await _read_unknown_commands(clients, server)
    own_user = evidence.node_credentials[server].user or DEFAULT_USER
    [reply] = await clients.run(server, ("ACL", "DRYRUN", own_user, "REPLICAOF", "NO", "ONE"))
    refuses_replicaof = reply != "OK" if isinstance(reply, str) else "not found" in str(reply)
    return SentinelAccess([name["id"] for name in names if name], missing_rules, renamed, disabled, refuses_replicaof)


def _acl_rule(command: Command, reason: str) -> str:
    """Return the rule that allows a command. A server checks the channel only if the command itself is allowed."""
    if "channel" in reason:
        return f"&{HELLO_CHANNEL}"
    parts = command[:2] if command[0] in _CONTAINER_COMMANDS else command[:1]
    return f"+{'|'.join(parts).lower()}"


async def _read_unknown_commands(clients: Clients, server: str) -> tuple[list[str], list[str]]:
    """Return the commands used by Sentinels that `rename-command` has renamed, and those that it has disabled."""
    names = list(dict.fromkeys(command[0] for command in SENTINEL_COMMANDS))
    [infos] = await clients.run(server, ("COMMAND", "INFO", *names))
    if not isinstance(infos, list) or all(infos):
        return [], []
    unknown = [name for name, info in zip(names, infos, strict=False) if not info]
    # COMMAND LIST shows a renamed command under its original name.
    [listed] = await clients.run(server, ("COMMAND", "LIST"))
    disabled = [name for name in unknown if isinstance(listed, list) and name.lower() not in listed]
    return [name for name in unknown if name not in disabled], disabled


async def wait_for_sentinel_discovery(
    clients: Clients, evidence: ReplicationEvidence, reporter: Reporter
) -> ReplicationEvidence:
    """Poll until the Sentinels discover all nodes or time runs out. There is no other way to tell if they will."""
    with reporter.phase("watch", "Watching the Sentinels", "Watched the Sentinels"):
        with anyio.move_on_after(DISCOVERY_SECONDS):
            while evidence.check_health().issues_of("sentinel"):
                await anyio.sleep(_POLL_SECONDS)
                evidence = replace(evidence, views=await clients.poll())
        return replace(evidence, waited_for_sentinels=True)
