"""Clusters stored by earlier versions open intact, and clusters stored by a newer version are refused."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import redis

from tests.support.commands.real import Command
from tests.support.commands.rigs import port_of
from tests.support.engine.containers import ContainerRig, ready_engine, remove_container_rig
from tests.support.prerequisites import THOROUGH, find_server
from tests.support.raw_client import ask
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
    UPGRADE,
    has_containers,
    restore,
    unpack,
)
from valkey_bootstrap import blocking
from valkey_bootstrap.planning.server_config import CA_FILE, CERTIFICATE_FILE, KEY_FILE
from valkey_bootstrap.runtimes.engine import labels
from valkey_bootstrap.runtimes.migrations import RECORD_FORMAT

pytestmark = pytest.mark.servers


def stored(*patterns: str, record_format: int = 1) -> pytest.MarkDecorator:
    """Run a test with each stored cluster whose name fits."""
    params = []
    for archive in sorted(archive for pattern in patterns for archive in CLUSTERS_DIR.glob(f"{pattern}.*")):
        name = archive.name.partition(".")[0]
        # Clusters of one kind use the same ports, and all containers the same names.
        kind = "containers" if has_containers(archive) else name.partition("-")[2]
        marks = [pytest.mark.docker, pytest.mark.slow] if kind == "containers" else []
        marks.append(pytest.mark.xdist_group(f"stored-{kind}"))
        if name.startswith("41b2b2b") and archive.with_name(archive.name.replace("41b2b2b", "a099fa3")).exists():
            marks.append(pytest.mark.thorough)  # both releases store this kind in the same format
        params.append(pytest.param((archive, record_format), id=name, marks=marks))
    assert params, f"no stored cluster fits {patterns}"
    return pytest.mark.parametrize("cluster", params, indirect=True)


@pytest.fixture
def cluster(request: pytest.FixtureRequest, command: Command) -> Iterator[Command | ContainerRig]:
    """The command line, with a stored cluster as its default."""
    archive, record_format = request.param
    path = f"{Path(find_server('valkey-9.1')).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {"VALKEY_BOOTSTRAP_NAME": NAME, "PATH": path}
    if not has_containers(archive):
        restore(archive, command.root, record_format=record_format)
        yield replace(command, environment=environment)
        return
    command = replace(command, environment={**environment, "VALKEY_BOOTSTRAP_RUNTIME": "docker"})
    containers = ContainerRig(command, NAME, ready_engine())
    try:
        restore(archive, command.root, record_format=record_format)
        yield containers
    finally:
        remove_container_rig(containers)


def keys_of(cluster: Command | ContainerRig, **credentials: str) -> dict[str, bytes]:
    """Return the stored cluster's keys, read with these credentials or else with the stored ones."""
    runtime, root = ("docker", cluster.command.root) if isinstance(cluster, ContainerRig) else ("process", cluster.root)
    with blocking.attach(NAME, runtime=runtime, state_root=str(root)).client(**credentials) as client:
        values = {key: client.get(key) for key in KEYS}
    return {key: value for key, value in values.items() if value is not None}


def unpack_saved(release: str, directory: Path) -> Path:
    unpack(SAVED / f"{release}.tar.xz", directory)
    return directory


@pytest.mark.core("6cdf782-plain")
@pytest.mark.sampled("6cdf782-plain", "f1dcc97-protected", "e9f1d8c-containers", "e9f1d8c-tls", "a099fa3-protected")
@stored("*-plain", "*-protected", "*-containers", "*-tls", "*-acl-file")
def test_a_cluster_of_an_earlier_version_opens_intact(cluster: Command | ContainerRig) -> None:
    (listed,) = [entry for entry in cluster.json("list")["clusters"] if entry["name"] == NAME]
    assert listed["running"] == 0
    assert "is stopped" in cluster.ok("status")
    grow = f"scale --nodes {len(listed['nodes']) + 1}"
    # Containers keep their files as processes do, and take much longer to start.
    again = () if isinstance(cluster, ContainerRig) and not THOROUGH else ("stop", "start")
    for step in ("start", *again, grow):
        answer = cluster.json(*step.split())
        if step != "stop":
            assert answer["health"] == "ok"
            assert keys_of(cluster) == KEYS
    cluster.ok("delete")
    cluster.assert_nothing_left()


@pytest.mark.sampled("8255966-plain", "8255966-standalone", "be420fa-sentinel-failover", "be420fa-containers")
@stored("8255966-*", "be420fa-*")
def test_every_mode_and_runtime_keeps_its_keys_and_gets_the_current_format(cluster: Command | ContainerRig) -> None:
    stopped = cluster.json("status")
    assert stopped["health"] == "not ok"
    change = "add-node" if stopped["mode"] == "cluster" else "set maxmemory=64mb"
    for step in ("start", change, "restart"):
        cluster.ok(*step.split())
        assert cluster.json("status")["health"] == "ok"
        assert keys_of(cluster) == KEYS
    assert recorded_format(cluster) == RECORD_FORMAT
    cluster.ok("delete")
    cluster.assert_nothing_left()


def recorded_format(cluster: Command | ContainerRig) -> int:
    if isinstance(cluster, ContainerRig):
        (volume,) = cluster.engine.volumes.list(filters={"label": [f"{labels.CLUSTER}={NAME}", labels.GENERATION]})
        text = volume.attrs["Labels"][labels.RECORD]
    else:
        text = (cluster.root / NAME / "cluster.json").read_text()
    return json.loads(text)["format_version"]


@pytest.mark.sampled("tls-comment", "locked-key")
@stored("*-tls-comment", "*-tls-locked-key", "*-tls-marked-key", "*-tls-only-for-servers")
def test_a_certificate_that_was_accepted_is_not_refused_later(cluster: Command) -> None:
    for step in ("start", "restart"):
        assert cluster.json(step)["health"] == "ok"
    secrets = cluster.root / NAME / "secrets"
    files = ("--tls-ca", secrets / CA_FILE, "--tls-cert", secrets / CERTIFICATE_FILE, "--tls-key", secrets / KEY_FILE)
    assert cluster.json("create", *files)["health"] == "ok"
    assert keys_of(cluster) == KEYS


@stored("*-tls-only-for-servers")
def test_a_certificate_only_for_servers_is_refused_for_a_second_node(cluster: Command) -> None:
    cluster.ok("start")
    assert "serverAuth, clientAuth" in cluster.fails(2, "add-node", "--dry-run")
    assert "serverAuth, clientAuth" in cluster.fails(2, "add-node")
    status = cluster.json("status")
    assert (status["health"], status["unfinished"], len(status["nodes"])) == ("ok", None, 1)


@stored("*-password-with-mark")
def test_a_password_file_with_a_byte_order_mark_stays_right(cluster: Command, tmp_path: Path) -> None:
    file = tmp_path / "password"
    file.write_text(f"{PASSWORD}\r\n", encoding="utf-8-sig")
    for subcommand in ("create", "wait", "add-node"):
        assert cluster.json(subcommand, "--password-file", file)["health"] == "ok"
    assert keys_of(cluster, password=f"\N{BYTE ORDER MARK}{PASSWORD}") == KEYS


@stored("*-acl-file", "*-seeded")
def test_the_users_of_an_acl_file_stay(cluster: Command) -> None:
    cluster.ok("start")
    cluster.ok("add-node")
    assert cluster.ok("call", "ACL", "USERS").count(READER[0]) == 3
    with redis.Redis(port=first_port(cluster), username=READER[0], password=READER[1]) as reader:
        assert reader.dbsize() == len(KEYS)
        with pytest.raises(redis.exceptions.NoPermissionError):
            reader.set("key0", "other")


def first_port(cluster: Command) -> int:
    return port_of(cluster.json("status")["nodes"][0])


@stored("*-two-passwords")
def test_both_passwords_work_until_the_old_one_is_retired(cluster: Command, tmp_path: Path) -> None:
    assert cluster.json("start")["health"] == "ok"
    assert keys_of(cluster, password=PASSWORD) == keys_of(cluster, password=NEW_PASSWORD) == KEYS
    (tmp_path / "third").write_text("third")
    assert "(two-passwords)" in cluster.fails(4, "set", "--password-file", tmp_path / "third")
    cluster.ok("set", "--retire-old")
    assert keys_of(cluster) == keys_of(cluster, password=NEW_PASSWORD) == KEYS
    with pytest.raises(redis.AuthenticationError):
        ask(first_port(cluster), "PING", password=PASSWORD)


@stored("*-lasting-fault")
def test_a_lasting_fault_is_known_and_healed(cluster: Command) -> None:
    killed, full = cluster.json("status")["faults"]
    assert killed.startswith("stored0: stopped by `kill`")
    assert full.startswith("stored1: out of memory by `fill-memory`")
    healed = cluster.json("heal")
    assert (healed["health"], healed["faults"]) == ("ok", [])
    assert [node["name"] for node in healed["nodes"] if node["slots"]] == ["stored0", "stored1", "stored2"]
    assert keys_of(cluster) == KEYS


@stored("*-interrupted-upgrade")
def test_an_interrupted_upgrade_is_finished_by_the_printed_command(cluster: Command) -> None:
    finishing = f"upgrade --server {shlex.quote(find_server(UPGRADE[1]))} -c {NAME}"
    assert finishing in cluster.json("status")["unfinished"]
    assert finishing in cluster.fails(4, "start")
    done = cluster.json(*shlex.split(finishing))
    assert (done["health"], done["unfinished"]) == ("ok", None)
    assert cluster.ok("call", "INFO", "server").count("valkey_version:9.1") == 2
    assert keys_of(cluster) == KEYS


@pytest.mark.sampled("e9f1d8c")
@stored("*-interrupted-upgrade")
def test_serve_finishes_an_interrupted_upgrade(cluster: Command) -> None:
    with cluster.start("serve", NAME) as process:
        try:
            assert process.stdout.readline().startswith("NODE")
            assert cluster.json("status")["unfinished"] is None
            assert cluster.ok("call", "INFO", "server").count("valkey_version:9.1") == 2
            assert keys_of(cluster) == KEYS
        finally:
            process.send_signal(signal.SIGTERM)
            process.communicate(timeout=60)


@stored("e9f1d8c-half-loaded")
def test_half_loaded_data_is_known_and_completed(cluster: Command, tmp_path: Path) -> None:
    assert "not fully loaded" in cluster.json("status")["unfinished"]
    cluster.ok("create", "--from", unpack_saved("e9f1d8c", tmp_path / "saved"))
    assert cluster.json("wait")["unfinished"] is None
    assert cluster.json("status")["unfinished"] is None
    assert keys_of(cluster) == KEYS


@stored("a099fa3-half-loaded", "41b2b2b-half-loaded")
def test_half_loaded_commands_are_known_by_their_source_and_reset(cluster: Command, tmp_path: Path) -> None:
    assert f"--from={ORIGINAL_ROOT / 'commands'}" in cluster.json("status")["unfinished"]
    cluster.ok("reset", NAME, "--from", unpack_saved("a099fa3", tmp_path / "saved"))
    assert cluster.json("status")["unfinished"] is None
    assert keys_of(cluster) == KEYS


@stored("*-seeded")
def test_reset_loads_the_recorded_seed_data(cluster: Command) -> None:
    cluster.ok("start")
    cluster.ok("call", "SET", "key0", "other")
    cluster.ok("reset", NAME)
    assert keys_of(cluster) == KEYS


def assert_intact_with_primary(primary: str, status: dict, cluster: Command | ContainerRig) -> None:
    """Check a deployment without cluster mode: it has this primary, and both servers have all keys."""
    assert (status["health"], status["faults"]) == ("ok", [])
    assert [node["name"] for node in status["nodes"] if node["role"] == "primary"] == [primary]
    assert keys_of(cluster) == KEYS
    sizes = json.loads(cluster.ok("call", "--json", "DBSIZE"))
    assert [node["reply"] for node in sizes["nodes"]] == [len(KEYS)] * 2


@stored("*-standalone", "*-sentinel-failover")
def test_the_promoted_replica_is_still_the_primary(cluster: Command) -> None:
    """The files of the old primary have only half of the keys. They look newer, as they may in a copy."""
    for file in (cluster.root / NAME / "stored0").rglob("*"):
        file.touch()
    assert_intact_with_primary("stored1", cluster.json("start"), cluster)
    assert_intact_with_primary("stored0", cluster.json("failover", 0), cluster)
    cluster.ok("delete")
    cluster.assert_nothing_left()


@stored("*-sentinel-auth")
def test_sentinels_keep_their_credentials_certificates_and_primary_name(cluster: Command) -> None:
    status = cluster.json("start")
    assert_intact_with_primary("stored0", status, cluster)
    address = {"port": port_of(status["nodes"][-1]), "ssl": True, "ssl_ca_certs": status["tls"]["ca_file"]}
    with redis.Redis(**address, password=PASSWORD) as sentinel:
        assert sentinel.sentinel_master("jobs")["num-other-sentinels"] == 2
    with redis.Redis(**address, retry=None) as sentinel, pytest.raises(redis.AuthenticationError):
        sentinel.sentinel_master("jobs")


@stored("*-sentinel-secret")
def test_the_secret_of_a_sentinel_setting_stays(cluster: Command) -> None:
    """The Sentinel has lost its files, so its configuration comes from the record and the stored secrets."""
    sentinel = cluster.root / NAME / f"{NAME}-sentinel0"
    shutil.rmtree(sentinel)
    assert_intact_with_primary("stored0", cluster.json("start"), cluster)
    _, value = SECRET_SETTING.split("=")
    assert any(value in file.read_text() for file in sentinel.glob("*.conf"))
    assert not cluster.json("create", "--mode", "sentinel", "--sentinel-set", SECRET_SETTING)["changed"]


@stored("*-emptied")
def test_an_aof_that_was_empty_at_the_stop_is_not_taken_for_truncated(cluster: Command) -> None:
    started = cluster("start")
    assert started.returncode == 0, started.stderr
    assert "over from" not in started.stderr
    assert keys_of(cluster) == {}


@stored("52357af-plain")
def test_a_cluster_stays_in_the_project_in_which_it_was_created(cluster: Command, tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "pyproject.toml").write_text('[tool.valkey-bootstrap]\nname = "shop"\n')
    monkeypatch.chdir(tmp_path)
    without_name = replace(cluster, environment={"PATH": cluster.environment["PATH"]})
    assert without_name.json("start")["name"] == NAME
    assert keys_of(cluster) == KEYS
    assert without_name.json("delete")["deleted"] == [NAME]


@stored("*-kept")
def test_a_kept_cluster_opens_intact_and_is_still_an_orphan(cluster: Command) -> None:
    (listed,) = cluster.json("list")["clusters"]
    assert (listed["kept"], listed["orphan"]) == (True, True)
    assert cluster.json("start", listed["name"])["health"] == "ok"
    with blocking.attach(listed["name"], runtime="process", state_root=cluster.root).client() as client:
        assert {key: client.get(key) for key in KEYS} == KEYS
    without_name = replace(cluster, environment={})
    assert without_name.json("delete", "--orphans")["deleted"] == [listed["name"]]
    cluster.assert_nothing_left()


@stored("8255966-standalone-docker")
def test_containers_are_replaced_once_where_they_need_a_ttl(cluster: ContainerRig) -> None:
    cluster.ok("start")
    replaced = {each.id: each.attrs["HostConfig"].get("Sysctls") for each in cluster.containers()}
    is_old = int(cluster.engine.version()["Version"].partition(".")[0]) < 28
    assert all(sysctls == ({"net.ipv4.ip_default_ttl": "1"} if is_old else None) for sysctls in replaced.values())
    cluster.ok("restart")
    assert {each.id for each in cluster.containers()} == replaced.keys()
    assert keys_of(cluster) == KEYS


@stored("*-sentinel-docker")
def test_a_killed_primary_in_a_container_is_known_and_healed(cluster: ContainerRig) -> None:
    (fault,) = cluster.json("status")["faults"]
    assert fault.startswith("stored0: stopped by `kill`")
    assert_intact_with_primary("stored0", cluster.json("heal"), cluster)
    cluster.ok("delete")
    cluster.assert_nothing_left()


@stored("*-sentinel-infra")
def test_a_sentinel_group_keeps_its_infra_container(cluster: ContainerRig) -> None:
    infra = cluster.engine.containers.get(f"{NAME}-infra")
    assert_intact_with_primary("stored1", cluster.json("start"), cluster)
    assert cluster.container(0).attrs["HostConfig"]["NetworkMode"] == f"container:{infra.id}"
    cluster.ok("delete")
    cluster.assert_nothing_left()


@stored("*-mutual-tls", "*-sentinel-mtls")
def test_client_certificates_stay_valid_and_required(cluster: Command) -> None:
    secrets = {file: file.read_bytes() for file in (cluster.root / NAME / "secrets").iterdir()}
    status = cluster.json("start")
    assert status["health"] == "ok"
    assert keys_of(cluster) == KEYS
    assert Path(status["tls"]["cert_file"]) in secrets
    assert {file: file.read_bytes() for file in secrets} == secrets
    for node in status["nodes"]:
        anonymous = redis.Redis("127.0.0.1", port_of(node), ssl=True, ssl_cert_reqs="none", retry=None)
        with anonymous, pytest.raises(redis.ConnectionError) as caught:
            anonymous.ping()
        assert not isinstance(caught.value, redis.AuthenticationError)


@pytest.mark.parametrize("release", sorted(path.name.partition(".")[0] for path in SAVED.iterdir()))
def test_a_saved_folder_of_an_earlier_version_loads_whole(processes, release: str, tmp_path: Path) -> None:
    processes.ok("create", NAME, "--nodes", 2, "--from", unpack_saved(release, tmp_path / "saved"))
    assert keys_of(processes.command) == KEYS


COMMANDS = (
    "create --nodes 3", "start", "stop", "restart", "status", "wait", "logs", "call PING", "doctor", "export",
    "failover 0", "scale --nodes 6", "add-node", "remove-node 0", "rebalance",
)  # fmt: skip


NEWER = "cannot be read: a newer valkey-bootstrap wrote it"


def state(cluster: Command | ContainerRig) -> object:
    if isinstance(cluster, ContainerRig):
        return cluster.left(), [(container.id, container.status) for container in cluster.containers()]
    return {path: path.read_bytes() for path in cluster.root.rglob("*") if path.is_file()}


@pytest.mark.sampled("plain")
@stored("f1dcc97-plain", "f1dcc97-protected", "f1dcc97-containers", record_format=99)
def test_a_cluster_of_a_newer_version_is_refused_and_stays(cluster: Command | ContainerRig) -> None:
    before = state(cluster)
    for line in COMMANDS:
        assert NEWER in cluster.fails(4, *line.split()), line
    assert NEWER in cluster("list").stderr
    stderr = cluster.fails(4, "delete")
    assert NEWER in stderr
    assert state(cluster) == before
    # The hint has a command that removes the cluster nevertheless.
    subprocess.run(stderr.split("`")[1], shell=True, check=True)
    assert NEWER not in cluster("list").stderr
