"""What each command gives a script on real servers: its exit code, its JSON, its error code, its variables."""

from __future__ import annotations

import gzip
import shlex
import shutil
import socket
import subprocess
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path

import redis

from .session import Session
from .words import PACKAGE, Item, literal

# No other test uses the ports from 19950 to 19959, 19970, and from 19980 to 19999.
PORT = 19950
RUN_PORT = 19970
EXTERNAL_PORTS = (19980, 19981, 19982)
UNUSED_PORT = 19989
CONTAINER_PORT = 19990
CONTAINER_SENTINEL_PORT = 19995

NAME = "--name surface"
CREATE = f"create {NAME} --nodes 6 --replicas 1 --base-port {PORT}"


def describe_processes() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as folder:
        session = Session(Path(folder), VALKEY_BOOTSTRAP_RUNTIME="process")
        try:
            _create(session)
            _look(session)
            _configure(session)
            _move_data(session)
            _cause_faults(session)
            _stop_and_start(session)
            _reshape(session)
            _load_and_reset(session)
            _set_users(session)
        finally:
            session.note_json(f"delete {NAME}")
        _form(session)
        _run(session)
        _leave_default_open(session)
        yield from session.results
        yield from session.events
        yield from default_plan(session)


def describe_containers() -> Iterator[Item]:
    name = "--name surface-containers"
    with tempfile.TemporaryDirectory() as folder:
        session = Session(Path(folder), VALKEY_BOOTSTRAP_RUNTIME="docker")
        try:
            session.note_json(f"create {name} --nodes 2 --replicas 1 --base-port {CONTAINER_PORT}")
            session.note_json(f"status {name}")
            _note_client(session, "surface-containers")
            for fault in ("cut", "partition"):
                session.note_json(f"{fault} {name} --no-wait 1")
                session.note_json(f"heal {name}")
        finally:
            session.note_json(f"delete {name}")
        ports = f"--base-port {CONTAINER_PORT} --sentinel-port {CONTAINER_SENTINEL_PORT}"
        try:
            session.note_json(f"create {name} --mode sentinel --replicas 0 --sentinels 1 {ports}", case="Sentinel")
        finally:
            session.run(f"delete {name}")
        yield from session.results


def _note_client(session: Session, name: str) -> None:
    """Note the connect timeout of a blocking cluster client for containers."""
    cluster = import_module(PACKAGE).blocking.attach(name, runtime="docker", state_root=session.folder / "state")
    with cluster.client() as client:
        timeout = client.get_connection_kwargs().get("socket_connect_timeout")
        session.note_values("client()", is_RedisCluster=type(client) is redis.RedisCluster, connect_timeout=timeout)


def default_plan(session: Session, flags: str = "") -> Iterator[Item]:
    """Describe the cluster that a user gets without further flags: defaults that no signature shows."""
    plan = Session(session.folder).note_json(f"create --dry-run {flags}")
    yield "default plan", f"name={plan['name']} runtime={plan['runtime']}"
    for node in plan["nodes"]:
        subject = f"default plan, {node['name']}"
        yield subject, f"address={node['addresses']['host']}"
        yield from ((subject, f"{key}={literal(node[key])}") for key in ("role", "primary", "slots"))


def _create(session: Session) -> None:
    session.note_json(f"{CREATE} --dry-run", case="dry run")
    session.note_json(f"{CREATE} --dry-run --verbose", case="dry run with commands")
    session.note_json(f"{CREATE} --dry-run --runtime docker", case="dry run for containers")
    session.note_json("create --nodes 1 --replicas 2", case="impossible numbers")
    session.note_json("create --server ./missing", case="no server")
    session.note_json(CREATE)
    session.note_json(CREATE, case="again")
    session.note_json(f"{CREATE} --tls", case="conflict")
    session.note_text(f"{CREATE} --quiet", case="quiet")
    session.note_text(f"{CREATE} --output env", case="variables")


def _look(session: Session) -> None:
    session.note_json("list")
    session.note_text("list --quiet", case="quiet")
    session.note_json(f"status {NAME}")
    session.note_json("status --name other", case="no such cluster")
    session.note_json(f"status 127.0.0.1:{UNUSED_PORT}", case="no server")
    session.note_json(f"wait {NAME}")
    session.note_json(f"doctor {NAME}")
    session.note_json(f"call {NAME} PING")
    session.note_json(f"call {NAME} NONSENSE", case="refused")
    session.note_text(f"cli {NAME} PING", case="one command")
    if session.knows("batch"):
        session.note_output("batch", case="one command", stdin='["cli", "--name", "surface", "PING"]\n')
    session.note_json(f"delete {NAME} --dry-run", case="dry run")
    session.note_json(f"export {NAME}")
    session.note_json("export --format compose", case="compose")
    session.note_json("export --format kubernetes --single-machine", case="kubernetes")
    session.note_text(f"logs {NAME} --tail 0", case="no lines")


def _configure(session: Session) -> None:
    # The same server under another path counts as another build.
    server = shutil.which("valkey-server")
    rebuilt = session.folder / "valkey-server"
    rebuilt.write_text(f'#!/bin/sh\nexec "{server}" "$@"\n')
    rebuilt.chmod(0o755)
    session.note_json(f"upgrade {NAME} --server {rebuilt} --dry-run", case="dry run")
    session.note_json(f"upgrade {NAME} --server {shlex.quote(server)}")
    session.note_json(f"set {NAME} maxmemory=64mb tcp-backlog=400 --dry-run", case="dry run")
    session.note_json(f"set {NAME} maxmemory=64mb")
    session.note_json(f"set {NAME} nonsense=1", case="refused")
    session.run(f"call {NAME} --node 0 CONFIG SET slowlog-max-len 7")
    session.note_json(f"set {NAME}", case="list")
    session.note_json(f"set {NAME} --generate-password", case="password")


def _move_data(session: Session) -> None:
    (session.folder / "commands.txt").write_text("SET key value\n")
    session.note_json(f"load {NAME} commands.txt", case="commands")
    session.note_json(f"save {NAME} --same-moment saved")
    session.note_json(f"save {NAME} saved", case="folder has files")
    session.note_json(f"load {NAME} saved")
    session.note_json(f"load {NAME} missing.rdb", case="no source")


def _load_and_reset(session: Session) -> None:
    if not session.knows("reset"):
        return  # these forms of `load` came with it
    (session.folder / "failing.txt").write_text("SET key value\nINCR key\n")
    (session.folder / "packed.gz").write_bytes(gzip.compress(b"SET key value\n"))
    session.note_json("load surface packed.gz", case="cluster as a word, and gzip")
    session.note_json(f"load {NAME} saved commands.txt --dry-run", case="dry run")
    session.note_json(f"load {NAME} failing.txt --keep-going", case="keep going")
    with _external_servers(session.folder, EXTERNAL_PORTS[:1], "--repl-diskless-sync-delay 0"):
        session.note_json(f"load {NAME} redis://127.0.0.1:{EXTERNAL_PORTS[0]}/0", case="URL")
    session.note_json("reset", case="no name")
    session.note_json("reset surface --from missing.rdb", case="no source")
    session.note_json("reset surface --from saved --dry-run", case="dry run")
    session.note_json("reset surface --from saved", case="other data")
    session.note_json("reset surface --empty", case="empty")
    session.note_json("reset surface")


def _set_users(session: Session) -> None:
    if not session.knows("set --keep-users"):
        return
    (session.folder / "users.acl").write_text("user reader on >secret ~* +@read\n")
    (session.folder / "off.acl").write_text("user default off\n")
    session.note_json("set surface --acl-file users.acl --dry-run", case="users in a dry run")
    session.note_json("set surface --acl-file users.acl", case="users")
    session.note_json("set surface --acl-file off.acl", case="own user disabled")
    session.run(f"call {NAME} --node 0 ACL SETUSER manual on nopass")
    session.note_json("set surface", case="list of users")
    session.note_json("set surface --keep-users --node 0", case="keep users")
    session.note_json("set surface --unset maxmemory", case="unset")


def _cause_faults(session: Session) -> None:
    if not session.knows("heal"):
        return
    session.note_json(f"cut {NAME} 0", case="local processes")
    session.note_json(f"kill {NAME} 0")
    session.note_json(f"status {NAME} --exit-code", case="fault")
    session.note_json(f"doctor {NAME}", case="fault")
    session.note_json(f"heal {NAME}")
    session.note_json(f"hold-slot {NAME} --key key")
    session.note_json(f"heal {NAME}")
    session.note_json(f"fill-memory {NAME} 1")
    session.note_json(f"freeze {NAME} --no-wait 5")
    session.note_json(f"heal {NAME}")


def _reshape(session: Session) -> None:
    for line in (
        f"reshard {NAME} --from 0 --to 1 --count 10",
        f"rebalance {NAME} --threshold 0",
        f"add-node {NAME}",
        f"remove-node {NAME} 6",
        f"scale {NAME} --nodes 8",
    ):
        session.note_json(f"{line} --dry-run", case="dry run")
        session.note_json(line)
    session.note_json(f"failover {NAME} 3")


def _stop_and_start(session: Session) -> None:
    if not session.knows("stop"):
        return
    session.note_json(f"restart {NAME} --dry-run", case="dry run")
    session.note_json(f"restart {NAME} --node 4")
    session.note_json(f"stop {NAME} --node 4", case="one node")
    session.note_json(f"doctor {NAME}", case="stopped node")
    session.note_json(f"wait {NAME} --timeout 1", case="stopped node")
    session.note_json(f"stop {NAME}")
    session.note_json(f"status {NAME}", case="stopped")
    session.note_json(f"call {NAME} --primaries PING", case="no primary responds")
    session.note_json(f"start {NAME}")
    session.note_json(f"announce {NAME} {' '.join(str(port) for port in range(PORT, PORT + 6))}")


def _form(session: Session) -> None:
    servers = " ".join(f"127.0.0.1:{port}" for port in EXTERNAL_PORTS)
    session.note_json(f"form {servers} --replicas 0 --dry-run", case="dry run")
    with _external_servers(session.folder, EXTERNAL_PORTS, "--cluster-enabled yes"):
        session.note_json(f"form {servers} --replicas 0")
        session.note_json(f"status {servers}", case="external servers")


@contextmanager
def _external_servers(folder: Path, ports: Sequence[int], flags: str) -> Iterator[None]:
    servers = []
    for port in ports:
        settings = f"--port {port} --bind 127.0.0.1 --cluster-config-file {port}.conf {flags}"
        servers.append(subprocess.Popen(["valkey-server", *settings.split()], cwd=folder, stdout=subprocess.DEVNULL))
    try:
        for port in ports:
            _await_port(port)
        yield
    finally:
        for server in servers:
            server.kill()
            server.wait()


def _await_port(port: int) -> None:
    deadline = time.monotonic() + 60
    while True:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)) == 0:
                return
        assert time.monotonic() < deadline, f"no server listens at port {port}"
        time.sleep(0.05)


def _leave_default_open(session: Session) -> None:
    """Since 0875f195, an ACL file needs no password if it leaves `default` open."""
    (session.folder / "open.acl").write_text("user default on nopass ~* &* +@all\nuser reader on >secret ~* +@read\n")
    flags = f"--name surface-run --mode standalone --base-port {RUN_PORT} --acl-file open.acl"
    session.note_output(f"run {flags} -- printenv VALKEY_URL", case="open default user")


def _run(session: Session) -> None:
    run = f"run --name surface-run --nodes 1 --replicas 0 --base-port {RUN_PORT}"
    session.note_text(f"{run} -- env", case="variables")
    session.note_text(f"{run} --tls --user app --generate-password -- env", case="variables with a login and TLS")
    session.note_text(f"{run} -- sh -c 'exit 42'", case="the command fails")
    session.note_text(f"{run} -- ./missing", case="no such command")
    session.note_text(f"{run} -- ./commands.txt", case="not executable")
