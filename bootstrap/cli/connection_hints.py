"""Builds the ready-to-paste commands that are printed below a new cluster."""

from __future__ import annotations

import shlex
from collections.abc import Iterable
from dataclasses import replace

from valkey_bootstrap.cli.style import columns
from valkey_bootstrap.operations.observe.status import Status
from valkey_bootstrap.planning.addressing import Address, NodeAddresses
from valkey_bootstrap.planning.configuration import CA_FILE, DATA_FOLDER
from valkey_bootstrap.planning.modes import contacts_of
from valkey_bootstrap.planning.plan import Plan, PlannedNode
from valkey_bootstrap.planning.slots import key_slot
from valkey_bootstrap.planning.spec import DEFAULT_USER, PASSWORD_VARIABLE
from valkey_bootstrap.reconcile.nodes import Credentials

# Printed commands read the password from its file or from the environment, and never contain it.


def _python_client(status: Status, server: NodeAddresses) -> str:
    """Return the expression that creates a redis-py client. `server` is its startup node."""
    login = status.credentials
    discovery = status.discovery
    if discovery.mode == "sentinel":
        return _python_sentinel_client(status)
    host, port = server.host.host, server.host.port
    arguments = [f'host="{host}"', f"port={port}", *_python_login(login), *_python_tls(login)]
    if not discovery.has_slots:
        return f"redis.Redis({', '.join(arguments)})"
    if not server.routed:
        # Ports are the same inside and outside of containers.
        arguments.append(f'address_remap=lambda node: ("{host}", node[1])')
    return f"redis.cluster.RedisCluster({', '.join(arguments)})"


def _python_sentinel_client(status: Status) -> str:
    login = status.credentials
    first = contacts_of(status.nodes)[0].addresses.host
    for_sentinels = _python_tls(login)
    if status.discovery.sentinel_auth:
        for_sentinels += _python_login(replace(login, user=DEFAULT_USER))
    arguments = [f'[("{first.host}", {first.port})]', *_python_login(login), *_python_tls(login)]
    if for_sentinels:
        arguments.append(f"sentinel_kwargs=dict({', '.join(for_sentinels)})")
    return f'redis.Sentinel({", ".join(arguments)}).master_for("{status.discovery.primary_name}")'


def _python_login(login: Credentials) -> list[str]:
    arguments = []
    if login.username:
        arguments.append(f'username="{login.username}"')
    if login.user and login.password_file:
        arguments.append(f"password=open({login.password_file!r}).readline().rstrip('\\n')")
    elif login.user:
        arguments.append(f"password=os.environ[{PASSWORD_VARIABLE!r}]")
    return arguments


def _python_tls(login: Credentials) -> list[str]:
    if not login.tls:
        return []
    files = {"ssl_ca_certs": login.ca_file, "ssl_certfile": login.certificate, "ssl_keyfile": login.key}
    return ["ssl=True", *(f"{name}={file!r}" for name, file in files.items() if file)]


def command_lines(status: Status, plan: Plan, *, program: str, where: str) -> Iterable[str]:
    """Yield a table of commands for a cluster that is ready.

    Args:
        lookup_flags: the flags that this tool needs to find the cluster again, or "" if it needs none.
    """
    leader = status.primary or status.nodes[0]
    first = leader.addresses
    login = status.credentials
    cli = f"{login.cli_variable}{plan.server.cli} {login.cli_flags()}"
    commands = {
        "python": _python_client(status, first),
        "shell": f"{cli}{_following(plan)}-h {first.host.host} -p {first.host.port}",
    }
    for node in plan.nodes:
        if node.name == leader.name:
            commands |= _container_commands(plan, node, login)
    if status.discovery.primary_name:
        commands["sentinel"] = _ask_sentinel(status, plan)
    replica = _replica_with("key", status)
    if replica:
        commands["replica"] = f"(echo READONLY; echo GET key) | {cli}-h {replica.host} -p {replica.port}"
    if status.runtime != "none":
        if login.password_file:
            commands["password"] = f"cat {shlex.quote(login.password_file)}"
        commands["status"] = f"{program} status {status.name}{where}"
        commands["delete"] = f"{program} delete {status.name}{where}"
    yield from columns(list(commands.items()), headed=False)


def _following(plan: Plan) -> str:
    """Return the flag that makes the command-line client follow redirections, if the servers send any."""
    return "-c " if plan.spec.discovery.has_slots else ""


def _ask_sentinel(status: Status, plan: Plan) -> str:
    """Return the command that queries a Sentinel for the primary's address."""
    discovery = status.discovery
    login = replace(status.credentials, user=DEFAULT_USER if discovery.sentinel_auth else None)
    first = contacts_of(status.nodes)[0].addresses.host
    cli = f"{login.cli_variable}{plan.server.cli} {login.cli_flags()}-h {first.host} -p {first.port}"
    return f"{cli} SENTINEL GET-MASTER-ADDR-BY-NAME {discovery.primary_name}"


def _container_commands(plan: Plan, node: PlannedNode, login: Credentials) -> dict[str, str]:
    """Return a command for a client in a node's container, and one for a client in a new container."""
    if plan.network is None or plan.announcement is None:
        return {}
    commands = {"exec": _docker_exec(plan, node, login)}
    inside = node.addresses.network
    if inside is None:
        return commands
    options = []
    if plan.announcement.strategy != "gateway":
        options.append(f"--network {plan.network.name}")
    options += [f"--add-host {name}:{address}" for name, address in plan.announcement.mapping]
    if login.ca_file:
        options.append(f"-v {shlex.quote(login.ca_file)}:/{CA_FILE}:ro")
    login_flags = login.cli_flags(f"/{CA_FILE}")
    if login.user:
        # Prompt for the password, since `docker inspect` would reveal it in the container's environment.
        login_flags += "--askpass "
    docker_run = " ".join(["docker run --rm -it", *options])
    cli = f"{plan.server.cli} {login_flags}{_following(plan)}-h {inside.host} -p {inside.port}"
    commands["network"] = f"{docker_run} {plan.server.path} {cli}"
    return commands


def _docker_exec(plan: Plan, node: PlannedNode, login: Credentials) -> str:
    options = "-e REDISCLI_AUTH -it" if login.user else "-it"
    flags = login.cli_flags(f"{DATA_FOLDER}/{CA_FILE}")
    # A client in a container cannot follow redirections to addresses that only work on this machine.
    if node.addresses.network:
        flags += _following(plan)
    return f"{login.cli_variable}docker exec {options} {node.name} {plan.server.cli} {flags}-p {node.port}"


def _replica_with(key: str, status: Status) -> Address | None:
    """Return the address of a replica that serves a key. Replicas of other primaries would reply with MOVED."""
    slot = key_slot(key)
    owners = [node.name for node in status.nodes if any(first <= slot <= last for first, last in node.slots)]
    if not owners:
        return None
    return next((node.addresses.host for node in status.nodes if node.primary == owners[0]), None)
