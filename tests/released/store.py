"""Stores small clusters that another commit made, for `tests/integration/compatibility/test_stored_clusters.py`.

    .venv/bin/python -m tests.released.store CHECKOUT KIND...

CHECKOUT is a checkout of the release in which `scripts/run --version` has run. A KIND is a key of `KINDS`. This needs
the servers of `scripts/programs`, and for containers the engine of `scripts/engine`. Only the release touches the
cluster. At the end its servers are stopped as a reboot would do it.
"""

from __future__ import annotations

import json
import lzma
import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import docker
import redis
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption

from tests.support.certificates import CLIENT, SERVER, CertKeyPair
from tests.support.commands.real import Command
from tests.support.engine.containers import MOUNTS
from tests.support.engine.desktop import desktop_engine, laptop_rig, start_dev_container
from tests.support.prerequisites import find_server
from tests.support.server_module import build_module
from tests.support.stored_clusters import (
    CLUSTERS_DIR,
    KEYS,
    NAME,
    NEW_PASSWORD,
    ORIGINAL_ROOT,
    PASSWORD,
    READER,
    SAVED,
    SECRET_SETTING,
    SEED,
    UPGRADE,
)
from tests.support.waiting import until, wait_for_exit

ROOT = ORIGINAL_ROOT / "state"

MODULE = "/proc/self/cwd/../../../tiny.so"
"""A module next to the state root, wherever that is: the working folder of a server is STATE_ROOT/CLUSTER/NODE."""

CENTURY = 36500
"""The days for which certificates of users are valid."""

FIRST_HALF = dict(list(KEYS.items())[: len(KEYS) // 2])


class Release:
    """The command line of a released version, and the one cluster that it makes."""

    def __init__(self, checkout: Path, port: int) -> None:
        self.commit = subprocess.check_output(["git", "-C", checkout, "rev-parse", "--short=7", "HEAD"], text=True)[:7]
        self.name = NAME
        self.prefix: tuple[str, ...] = ()
        """The words before each command line, such as `docker exec CONTAINER`."""
        self._program, self._port = checkout / ".venv/bin/valkey-bootstrap", port
        self._environment = os.environ | {
            "PATH": f"{ORIGINAL_ROOT}:{os.environ['PATH']}",
            "VALKEY_BOOTSTRAP_NAME": NAME,
            "VALKEY_BOOTSTRAP_BASE_PORT": str(port),
            "VALKEY_BOOTSTRAP_RUNTIME": "process",
            "VALKEY_BOOTSTRAP_STATE_ROOT": str(ROOT),
        }

    def start(self, line: str, **streams: Any) -> subprocess.Popen[str]:
        words = [*self.prefix, self._program, *shlex.split(line)]
        return subprocess.Popen(words, cwd=ORIGINAL_ROOT, env=self._environment, text=True, **streams)

    def run(self, line: str) -> None:
        assert self.start(line).wait() == 0, line

    @contextmanager
    def killed_afterwards(self, line: str) -> Iterator[Iterator[dict[str, Any]]]:
        """Start a command, provide its events, and kill it at the end of the block."""
        with self.start(f"{line} --progress json", stderr=subprocess.PIPE) as command:
            yield map(json.loads, command.stderr)
            assert command.poll() is None, f"{line} has ended by itself"
            command.kill()

    def run_tests(self, tests: str, *flags: str) -> None:
        """Run a test file with the plugin, whose `valkey_cluster` has one node."""
        spec = {"nodes": 1, "runtime": "process", "base_port": self._port, "state_root": str(ROOT)}
        marker = f"import pytest\npytestmark = pytest.mark.valkey_cluster(**{spec!r})\n"
        give(**{"test_it.py": marker + tests})
        argv = [self._program.with_name("python"), "-m", "pytest", *flags]
        subprocess.run(argv, cwd=ORIGINAL_ROOT, env=self._environment, check=True)

    def client(self, **login: Any) -> redis.RedisCluster:
        return redis.RedisCluster("127.0.0.1", self._port, **login)

    def write_keys(self, **login: Any) -> None:
        with self.client(**login) as client:
            for key, value in KEYS.items():
                client.set(key, value)

    def write_to_primary(self, index: int, keys: dict[str, bytes], **login: Any) -> None:
        """Write keys to a server without cluster mode, and wait for its connected replicas."""
        with redis.Redis("127.0.0.1", self._port + index, **login) as client:
            client.mset(keys)
            client.wait(client.info("replication")["connected_slaves"], 20_000)

    @property
    def sentinel_port(self) -> int:
        return self._port + 2


def give(**files: str | bytes) -> None:
    """Write files that the command lines name."""
    for name, content in files.items():
        (ORIGINAL_ROOT / name).write_bytes(content if isinstance(content, bytes) else content.encode())


def plain(release: Release) -> None:
    release.run("create --nodes 4 --replicas 1")
    release.write_keys()


def protected(release: Release) -> None:
    module = f"--set loadmodule={MODULE}" if release.commit == "6cdf782" else f"--module {MODULE}"
    release.run(f"create --nodes 3 --replicas 0 --user app --generate-password --set maxmemory=64mb {module}")
    release.write_keys(username="app", password=(ROOT / NAME / "secrets" / "password").read_text())


def containers(release: Release) -> None:
    announce = "--announce same-port" if release.commit == "6cdf782" else ""
    release.run(f"create --runtime docker --nodes 3 --replicas 0 {announce}")
    release.write_keys()


def tls(release: Release) -> None:
    """The authority that the release creates is valid for ten years. Then this cluster has to be stored again."""
    release.run("create --nodes 2 --replicas 1 --tls")
    release.write_keys(ssl=True, ssl_ca_certs=ROOT / NAME / "secrets" / "ca.crt")


def acl_file(release: Release) -> None:
    reader, password = READER
    users = f"user default off\nuser app on >{PASSWORD} ~* &* +@all\nuser {reader} on >{password} ~* +@read\n"
    give(users=users, password=PASSWORD)
    release.run("create --nodes 2 --replicas 1 --user app --password-file password --acl-file users")
    release.write_keys(username="app", password=PASSWORD)


def two_passwords(release: Release) -> None:
    give(old=PASSWORD, new=NEW_PASSWORD)
    release.run("create --nodes 2 --replicas 1 --password-file old")
    release.write_keys(password=PASSWORD)
    release.run("set --password-file new")


def lasting_fault(release: Release) -> None:
    release.run("create --nodes 6 --replicas 1")
    release.write_keys()
    release.run("kill 0")
    release.run("fill-memory 1")


def interrupted_upgrade(release: Release) -> None:
    """The replica has run the new server, and its primary has not."""
    old, new = (ORIGINAL_ROOT / version / "valkey-server" for version in UPGRADE)
    release.run(f"create --nodes 2 --replicas 1 --server {old}")
    release.write_keys()
    with release.killed_afterwards(f"upgrade --server {new}") as events:
        next(event for event in events if event["event"] == "phase.finished" and event["phase"] == "trial")


def half_loaded(release: Release) -> None:
    """The command is killed while it waits for a list that never comes."""
    lines = [f"SET {key} {value.decode()}" for key, value in FIRST_HALF.items()]
    give(commands="\n".join([*lines, "BLPOP never 0", "SET late value"]))
    with release.killed_afterwards("create --nodes 2 --replicas 0 --from commands") as events:
        next(event for event in events if event.get("phase") == "run")
        with release.client() as client:
            until(lambda: all(map(client.exists, FIRST_HALF)))


def _with_certificate(
    release: Release, flags: str, *, usage=(SERVER, CLIENT), comment="", passphrase="", mark=""
) -> None:
    authority = CertKeyPair("authority", days=CENTURY)
    node = CertKeyPair("node", authority, usage=usage, days=CENTURY, names=["127.0.0.1", "localhost"])
    key = node.key_with(BestAvailableEncryption(passphrase.encode())) if passphrase else node.key
    give(ca=comment.encode() + authority.certificate, certificate=node.certificate, key=mark.encode() + key)
    release.run(f"create --tls-ca ca --tls-cert certificate --tls-key key {flags}")
    release.write_keys(ssl=True, ssl_ca_certs=ORIGINAL_ROOT / "ca")


def tls_comment(release: Release) -> None:
    _with_certificate(release, "--nodes 2 --replicas 1", comment="# Főtanúsítvány\n")


def tls_locked_key(release: Release) -> None:
    _with_certificate(release, f"--nodes 2 --replicas 1 --set tls-key-file-pass={PASSWORD}", passphrase=PASSWORD)


def tls_marked_key(release: Release) -> None:
    _with_certificate(release, "--nodes 2 --replicas 1", mark="\N{BYTE ORDER MARK}")


def tls_only_for_servers(release: Release) -> None:
    """A single node shows its certificate to no other node."""
    _with_certificate(release, "--nodes 1 --replicas 0", usage=[SERVER])


def password_with_mark(release: Release) -> None:
    give(password=f"\N{BYTE ORDER MARK}{PASSWORD}\r\n")
    release.run("create --nodes 2 --replicas 1 --password-file password")
    release.write_keys(password=f"\N{BYTE ORDER MARK}{PASSWORD}")


def seeded(release: Release) -> None:
    """The record names its seed data, and the users come from `set`."""
    reader, password = READER
    give(seed=SEED, users=f"user {reader} on >{password} ~* +@read\n")
    release.run("create --nodes 2 --replicas 1 --generate-password --from seed")
    release.run("set --acl-file users")


def standalone(release: Release) -> None:
    """Node 1 is the primary after a manual failover. Node 0 was stopped before the last writes."""
    release.run("create --mode standalone --replicas 1")
    release.write_to_primary(0, FIRST_HALF)
    release.run("failover 1")
    release.run("stop --node 0")
    release.write_to_primary(1, KEYS)


def _create_sentinels(release: Release, flags: str = "") -> None:
    release.run(f"create --mode sentinel --replicas 1 --sentinel-port {release.sentinel_port} {flags}")


def sentinel_auth(release: Release) -> None:
    """See `tls` for how long the certificates are valid."""
    give(password=PASSWORD)
    _create_sentinels(release, "--tls --user app --password-file password --sentinel-auth --primary-name jobs")
    tls = {"ssl": True, "ssl_ca_certs": ROOT / NAME / "secrets" / "ca.crt"}
    release.write_to_primary(0, KEYS, username="app", password=PASSWORD, **tls)


def sentinel_failover(release: Release) -> None:
    """Node 0 has crashed. No command has run since, so only the Sentinels' files say that node 1 is the primary."""
    _create_sentinels(release)
    release.write_to_primary(0, FIRST_HALF)
    with redis.Redis("127.0.0.1", release.sentinel_port) as sentinel:
        old_port = sentinel.sentinel_master("mymaster")["port"]
        Command(ROOT).server(f"{NAME}0").kill()
        until(lambda: sentinel.sentinel_master("mymaster")["port"] != old_port)
    release.write_to_primary(1, KEYS)


def standalone_docker(release: Release) -> None:
    """Node 1 is the primary after a manual failover."""
    release.run("create --mode standalone --replicas 1 --runtime docker")
    release.run("failover 1 --runtime docker")
    release.write_to_primary(1, KEYS)


def sentinel_docker(release: Release) -> None:
    """Node 1 is the primary after `kill`, and that fault is still active."""
    _create_sentinels(release, "--runtime docker --sentinels 1")
    release.write_to_primary(0, FIRST_HALF)
    release.run("kill 0 --runtime docker")
    release.write_to_primary(1, KEYS)


def mutual_tls(release: Release) -> None:
    """See `tls` for how long the certificates are valid."""
    release.run("create --nodes 2 --replicas 1 --tls --set tls-auth-clients=yes --generate-password")
    _load_keys(release)


def sentinel_mtls(release: Release) -> None:
    """Clients present the user's own certificate, which has no subjectAltName."""
    ca = CertKeyPair("authority", days=CENTURY)
    node = CertKeyPair("node", ca, usage=(SERVER, CLIENT), days=CENTURY, names=())
    give(ca=ca.certificate, certificate=node.certificate, key=node.key)
    _create_sentinels(release, "--tls-ca ca --tls-cert certificate --tls-key key --set tls-auth-clients=yes")
    _load_keys(release)


def sentinel_infra(release: Release) -> None:
    """Record format 4: the nodes share the network namespace of an infra container. Node 1 is the primary."""
    _create_sentinels(release, "--runtime docker --sentinels 1 --announce client-address")
    release.run("failover 1 --runtime docker")
    release.write_to_primary(1, KEYS)


def sentinel_secret(release: Release) -> None:
    """The record has only a placeholder for the secret in a Sentinel setting."""
    _create_sentinels(release, f"--sentinel-set {SECRET_SETTING}")
    release.write_to_primary(0, KEYS)


def emptied(release: Release) -> None:
    """Only the replica's AOF mentions the deleted keys. A marker says that the primary's AOF was empty at the stop."""
    release.run("create --nodes 2 --replicas 1")
    release.write_keys()
    for line in ("cli FLUSHALL", "kill --promote", "heal", "stop"):
        release.run(line)


def kept(release: Release) -> None:
    """The name is generated, and the record has an owner that has released it. The checkout's `.venv` needs pytest."""
    release.run_tests("def test_it(valkey_cluster): ...", "--valkey-reuse")
    _fill_kept_cluster(release)


def run_kept(release: Release) -> None:
    """The owner is a `run`, and the fingerprint has a second file."""
    release.prefix = ("env", "-u", "VALKEY_BOOTSTRAP_NAME")
    release.run("run --reuse --nodes 1 true")
    _fill_kept_cluster(release)


def _fill_kept_cluster(release: Release) -> None:
    (directory,) = ROOT.glob("kept-*")
    release.name = directory.name
    release.write_keys()


def dev_container(release: Release) -> None:
    """Record format 4: the cluster belongs to a dev container."""
    release.run(f"create {NAME} --nodes 2 --replicas 1")
    _load_keys(release)


def _load_keys(release: Release) -> None:
    give(seed=SEED)
    release.run(f"load {NAME} {ORIGINAL_ROOT / 'seed'}")


def saved(release: Release) -> None:
    """A folder of `save`, instead of a cluster."""
    release.run("create --nodes 3 --replicas 0")
    release.write_keys()
    release.run("save saved")


KINDS: dict[str, tuple[Callable[[Release], None], int]] = {
    # Kind -> how the cluster is made, and its first port. No other test uses the ports from 19800 to 19939.
    "plain": (plain, 19800),
    "protected": (protected, 19820),
    "containers": (containers, 19840),
    "tls": (tls, 19850),
    "acl-file": (acl_file, 19855),
    "two-passwords": (two_passwords, 19860),
    "interrupted-upgrade": (interrupted_upgrade, 19865),
    "half-loaded": (half_loaded, 19870),
    "tls-comment": (tls_comment, 19875),
    "tls-locked-key": (tls_locked_key, 19880),
    "tls-only-for-servers": (tls_only_for_servers, 19885),
    "password-with-mark": (password_with_mark, 19890),
    "saved": (saved, 19895),
    "lasting-fault": (lasting_fault, 19900),
    "tls-marked-key": (tls_marked_key, 19910),
    "seeded": (seeded, 19912),
    "standalone": (standalone, 19917),
    "sentinel-auth": (sentinel_auth, 19920),
    "sentinel-failover": (sentinel_failover, 19925),
    "standalone-docker": (standalone_docker, 19845),
    "sentinel-docker": (sentinel_docker, 19930),
    "sentinel-infra": (sentinel_infra, 19935),
    "dev-container": (dev_container, 19938),
    "mutual-tls": (mutual_tls, 19810),
    "sentinel-mtls": (sentinel_mtls, 19815),
    "sentinel-secret": (sentinel_secret, 19830),
    "emptied": (emptied, 19835),
    "kept": (kept, 19808),
    "run-kept": (run_kept, 19809),
}

CONTAINER_KINDS = ("containers", "standalone-docker", "sentinel-docker", "sentinel-infra", "dev-container")


def store(checkout: Path, kind: str) -> None:
    make, port = KINDS[kind]
    release = Release(checkout, port)
    name = f"{release.commit}-{kind}"
    with _working_folder(), ExitStack() as stack:
        engine = docker.from_env() if kind in CONTAINER_KINDS else None
        if kind == "dev-container":
            desktop = stack.enter_context(desktop_engine(engine))
            engine = desktop.client
            container, _ = start_dev_container(
                desktop, laptop_rig(desktop, ROOT, "cluster"), [*MOUNTS, checkout, ORIGINAL_ROOT]
            )
            release.prefix = ("docker", "--host", desktop.host, "exec", container.id)
        try:
            make(release)
            if kind == "saved":
                shutil.make_archive(str(SAVED / release.commit), "xztar", ORIGINAL_ROOT / "saved")
            elif engine:
                (CLUSTERS_DIR / f"{name}.json.xz").write_bytes(
                    lzma.compress(json.dumps(_stopped_containers(engine.api)).encode())
                )
            else:
                _stop_processes(release.name)
                shutil.make_archive(str(CLUSTERS_DIR / name), "xztar", ROOT, release.name)
        finally:
            release.run(f"delete {release.name} --runtime auto")


@contextmanager
def _working_folder() -> Iterator[None]:
    """Provide the programs under paths that say nothing about this machine, since the clusters contain them."""
    ORIGINAL_ROOT.mkdir()
    try:
        build_module(ORIGINAL_ROOT)
        (ORIGINAL_ROOT / "valkey-server").symlink_to(find_server("valkey-9.1"))
        for version in UPGRADE:
            (ORIGINAL_ROOT / version).mkdir()
            (ORIGINAL_ROOT / version / "valkey-server").symlink_to(find_server(version))
        yield
    finally:
        shutil.rmtree(ORIGINAL_ROOT)


def _stop_processes(name: str) -> None:
    servers = Command(ROOT).processes()
    for server in servers:
        server.send_signal(signal.SIGTERM)
    wait_for_exit(servers)
    for log in (ROOT / name).glob("*/server.log"):
        log.unlink()


def _stopped_containers(api: docker.APIClient) -> dict[str, Any]:
    """Stop the containers. Return the network, volumes and containers as the engine describes them, with their data."""
    wanted = {"label": f"valkey-bootstrap.cluster={NAME}"}
    for running in api.containers(filters=wanted):
        api.stop(running["Id"])
    found = [api.inspect_container(each["Id"]) for each in api.containers(all=True, filters=wanted)]
    return {
        "network": api.inspect_network(f"{NAME}-net"),
        "volumes": api.volumes(filters=wanted)["Volumes"],
        "containers": [
            {key: each[key] for key in ("Id", "Name", "Config", "HostConfig", "NetworkSettings")}
            | {"Data": b"".join(api.get_archive(each["Id"], "/data/.")[0]).decode("latin-1")}
            for each in found
        ],
    }


if __name__ == "__main__":
    for each in sys.argv[2:]:
        store(Path(sys.argv[1]).resolve(), each)
