"""`export` prints snippets that run unchanged, with third-party client libraries."""

from __future__ import annotations

import itertools
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import valkey_bootstrap
from tests.support.clients.libraries import CLIENTS, SNIPPETS, node_binary, run_client, snippet_command
from tests.support.commands.real import Command, kill_servers
from tests.support.commands.rigs import open_rig
from tests.support.engine.containers import ContainerRig, run_inside
from tests.support.prerequisites import find_server
from valkey_bootstrap import Address, ClientAccess, Credentials, blocking
from valkey_bootstrap.exports.clients import CLIENTS as ALL

pytestmark = pytest.mark.servers

THREE = ("--nodes", 3, "--replicas", 0)
KINDS = {
    "plain": ("valkey-9.1", ()),
    "protected": ("redis-7.0", ("--tls", "--generate-password", "--user", "app")),
}
GROUPS = [pytest.param(kind, marks=pytest.mark.xdist_group(f"export-{kind}")) for kind in KINDS]


@pytest.fixture(scope="module", params=GROUPS)
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Command]:
    """Local processes; the state root has a space in its name."""
    version, flags = KINDS[request.param]
    command = Command(tmp_path_factory.mktemp("export") / "the state", {"VALKEY_BOOTSTRAP_NAME": request.param})
    try:
        command.ok(*THREE, *flags, "--base-port", "auto", "--server", find_server(version))
        yield command
        command.ok("delete")
        command.assert_nothing_left()
    finally:
        kill_servers(command)


@pytest.mark.parametrize("library", SNIPPETS)
def test_a_snippet_runs_unchanged(cluster: Command, library: str) -> None:
    text = cluster.ok("export", "--client", library)
    assert run_client(snippet_command(library, text)) == "value\n"


async def test_snippets_name_the_files_and_never_the_password(cluster: Command) -> None:
    name = cluster.environment["VALKEY_BOOTSTRAP_NAME"]
    attached = await valkey_bootstrap.attach(name, runtime="process", state_root=str(cluster.root))
    status = await attached.status()
    credentials = status.credentials
    assert (credentials.user, credentials.tls, credentials.password) == (
        *(("app", True) if name == "protected" else (None, False)),
        None,
    )
    files = {credentials.password_file, credentials.ca_file} - {""}
    secret = attached.connection_kwargs().get("password", "no password")
    for library in ALL:
        text = valkey_bootstrap.snippet(library, status)
        assert secret not in text
        assert all(file in text for file in files)
        assert "copy or mount" not in text
        beside = valkey_bootstrap.snippet(library, status, "network")
        assert ("copy or mount" in beside) == bool(files)
    document = cluster.json("export", name, "--client", "lettuce", "--audience", "network")
    assert document == {
        "format_version": 1,
        "name": name,
        "client": "lettuce",
        "audience": "network",
        "snippet": valkey_bootstrap.snippet("lettuce", status, "network"),
    }


def test_a_cluster_by_its_addresses_with_what_was_given(cluster: Command, tmp_path: Path) -> None:
    status = cluster.json("status")
    where = status["nodes"][1]["addresses"]["host"]
    # With another state root, the servers count as external.
    other = tmp_path / "other"
    if not status["login"]:
        text = Command(other).ok("export", where)
        assert run_client(snippet_command("redis-py", text)) == "value\n"
        return
    # The password is the first line of the file.
    secret, file = Path(status["login"]["password_file"]).read_text(), tmp_path / "first line"
    file.write_text(f"{secret}\nsecond\n")
    trust = ("--tls-ca", status["tls"]["ca_file"], "--user", "app")
    for library in ("redis-py", "ioredis"):
        text = Command(other).ok("export", where, *trust, "--password-file", file, "--client", library)
        assert str(file) in text
        assert run_client(snippet_command(library, text)) == "value\n"
    # If the password comes from the environment, no file contains it. Snippets then read it from VALKEY_PASSWORD.
    text = Command(other, {"VALKEY_BOOTSTRAP_PASSWORD": secret}).ok("export", where, *trust)
    assert run_client(snippet_command("redis-py", text), VALKEY_PASSWORD=secret) == "value\n"


def test_there_is_no_cluster(command: Command) -> None:
    assert "(no-such-cluster)" in command.fails(2, "export")
    assert "'phpredis' is not one of" in command.fails(2, "export", "--client", "phpredis")


def test_node_js_can_parse_every_snippet() -> None:
    """All combinations of options are checked, since the tests have no cluster for some of them."""
    here, announced = Address("::1", 7001), Address("172.28.0.2", 6379)
    credentials: dict[str, Any] = {"user": "app", "password_file": '/a "place"/password'}
    accesses = [
        ClientAccess((here, announced), remap, Credentials(**user, tls=tls, ca_file=ca), planned, elsewhere=planned)
        for remap, user, (tls, ca), planned in itertools.product(
            ({}, {announced: here}),
            (credentials, {"user": "default"}),
            ((False, ""), (True, ""), (True, "/ca.crt")),
            (True, False),
        )
    ]
    libraries = ("node-redis", "ioredis", "iovalkey")
    texts = [valkey_bootstrap.snippet(library, access) for library in libraries for access in accesses]
    reader = "for (const text of JSON.parse(require('fs').readFileSync(0))) new (require('vm').Script)(text);"
    subprocess.run([node_binary(), "-e", reader], input=json.dumps(texts), text=True, check=True, timeout=60)


# Without cluster mode.

PROTECTED = ("--tls", "--generate-password", "--user", "app")


def test_snippets_for_plain_servers_name_the_primary(processes) -> None:
    processes.ok("--mode", "standalone", "--replicas", 1, *PROTECTED)
    cluster = blocking.attach(processes.name, **processes.where)
    cluster.failover(1)
    for library in SNIPPETS:
        assert run_client(snippet_command(library, processes.ok("export", "--client", library))) == "value\n"
    text = processes.ok("export")
    assert valkey_bootstrap.snippet("redis-py", cluster.status()) == text
    cluster.stop()
    assert processes.ok("export") == text


@pytest.mark.parametrize(
    "flags",
    [(*PROTECTED, "--sentinel-auth"), ("--generate-password",), pytest.param((), marks=pytest.mark.thorough)],
    ids=["all", "password-of-servers", "plain"],
)
def test_snippets_query_the_sentinels(processes, flags: tuple[str, ...]) -> None:
    processes.ok("--mode", "sentinel", "--replicas", 0, "--sentinels", 1, "--primary-name", "queue", *flags)
    for library in SNIPPETS:
        if library != "glide":
            assert run_client(snippet_command(library, processes.ok("export", "--client", library))) == "value\n"


# Containers.


@pytest.fixture(scope="module")
def contained(tmp_path_factory):
    with open_rig("docker", tmp_path_factory.mktemp("export-contained") / "state", "redis-7.0") as containers:
        containers.ok(*THREE, "--tls", "--generate-password")
        yield containers


# In CI, test_tls.py runs the snippets that `export` prints for its containers.
@pytest.mark.thorough
@pytest.mark.docker
@pytest.mark.xdist_group("export-contained")
@pytest.mark.parametrize("library", ["redis-py", "ioredis"])
def test_both_audiences_of_containers(contained: ContainerRig, library: str) -> None:
    status = contained.json("status")
    inside: dict[str, Any] = {
        "network": contained.network_name,
        # Its files are where the comment asks for them.
        "mounts": [str(Path(status["tls"]["ca_file"]).parent)],
        "variables": {"NODE_PATH": str(CLIENTS / "node_modules")},
    }
    text = contained.ok("export", "--client", library)
    assert run_client(snippet_command(library, text)) == "value\n"
    text = contained.ok("export", "--client", library, "--audience", "network")
    assert f'"{status["nodes"][0]["name"]}"' in text
    assert "127.0.0.1" not in text
    assert "copy or mount" in text
    assert run_inside(contained, snippet_command(library, text), **inside) == "value\n"
