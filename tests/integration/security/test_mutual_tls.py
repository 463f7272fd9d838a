"""Client certificates, and server certificates without subjectAltName, like those that projects commit for tests."""

import subprocess
import sys

import pytest
import redis

from tests.support.certificates import CLIENT, SERVER, CertKeyPair
from tests.support.clients.libraries import run_client, snippet_command
from tests.support.commands.real import Command
from tests.support.commands.rigs import every_mode
from tests.support.paths import PROJECT
from tests.support.prerequisites import PROGRAMS, not_installed
from valkey_bootstrap import blocking

pytestmark = pytest.mark.servers

SMALL = ("--nodes", 2, "--replicas", 1)
MUTUAL = ("--tls", "--set", "tls-auth-clients=yes")

USE_CLIENTS = """
import asyncio, sys, redis
from valkey_bootstrap import blocking

cluster = blocking.attach(sys.argv[1], state_root=sys.argv[2], runtime=sys.argv[3])
with cluster.client() as client:
    client.set("visits", 1)
with redis.Redis.from_url(cluster.url) as client:
    client.incr("visits")

async def main():
    async with cluster.async_client() as client:
        print(await client.incr("visits"))

asyncio.run(main())
"""


def certificate_flags(directory, *, usage=(SERVER, CLIENT), names=()):
    """Write a new CA without key usage, and a certificate that it has signed. Return the flags for them."""
    ca = CertKeyPair("authority")
    node = CertKeyPair("tests", ca, usage=usage, names=names)
    flags = []
    for name, content in {"ca": ca.certificate, "cert": node.certificate, "key": node.key}.items():
        (directory / name).write_bytes(content)
        flags += [f"--tls-{name}", directory / name]
    return flags


def assert_clients_work(rig, *, with_glide):
    assert run_client([sys.executable, "-c", USE_CLIENTS, rig.name, str(rig.command.root), rig.runtime]) == "3\n"
    cluster = blocking.attach(rig.name, **rig.where)
    libraries = ["redis-py", "valkey-py", "node-redis", "ioredis"]
    if with_glide:
        libraries.append("glide")
    for library in libraries:
        assert run_client(snippet_command(library, cluster.snippet(library))) == "value\n", library


@pytest.mark.sampled("process-cluster", "process-sentinel", "docker-standalone")
@every_mode
def test_every_node_requires_a_client_certificate(rig, mode):
    rig.ok("create", *SMALL, *MUTUAL, "--generate-password")
    assert_clients_work(rig, with_glide=mode != "sentinel")
    status = rig.json("status")
    for node in status["nodes"]:
        host, _, port = node["addresses"]["host"].rpartition(":")
        client = redis.Redis(host, port, ssl=True, ssl_ca_certs=status["tls"]["ca_file"], retry=None)
        with client, pytest.raises(redis.ConnectionError) as caught:
            client.ping()
        assert not isinstance(caught.value, redis.AuthenticationError)
    rig.ok("kill", rig.node(0), "--promote")
    rig.ok("heal")
    rig.ok("doctor")

    rig.ok("call", "--node", rig.node(1), "CONFIG", "SET", "tls-auth-clients", "no")
    assert f"{rig.node(1)} without a certificate" in rig.error(5, "client-auth-off", "start")
    assert "(client-auth-off)" in rig.ok("doctor")


@pytest.mark.sampled("sentinel")
@every_mode
def test_a_certificate_from_another_ca_is_not_a_fault_of_the_nodes(processes, tmp_path):
    processes.ok("create", *SMALL, *MUTUAL)
    wrong = ["--tls-ca", processes.json("status")["tls"]["ca_file"], *certificate_flags(tmp_path)[2:]]
    commands = {"doctor": [], "status": [], "call": ["PING"], "wait": ["--timeout", 2], "save": [tmp_path / "backup"]}
    for command, args in commands.items():
        done = processes.command(command, *wrong, *args)
        assert "pass a valid client certificate" in done.stdout + done.stderr, command
        assert "restart" not in done.stdout + done.stderr


def test_optional_certificates_and_the_variables_of_run(processes):
    processes.ok("create", "--mode", "standalone", "--tls", "--set", "tls-auth-clients=optional")
    snippet = processes.ok("export", "--no-files")
    assert 'os.environ["VALKEY_KEY_FILE"]' in snippet
    assert processes.ok("run", "--name", processes.name, "--", sys.executable, "-c", snippet) == "value\n"
    without_certificate = processes.json("status")["url"].partition("&")[0]
    with redis.Redis.from_url(without_certificate) as client:
        assert client.get("key") == b"value"
    assert "when you create" in processes.error(2, "bad-setting", "set", "tls-auth-clients=no")


@pytest.mark.sampled("process-cluster", "process-sentinel")
@every_mode
def test_a_certificate_without_names(rig, mode, tmp_path):
    assert "has no subjectAltName" in rig.stderr("create", *SMALL, *MUTUAL, *certificate_flags(tmp_path))
    assert_clients_work(rig, with_glide=mode == "standalone")
    if mode != "standalone":
        rig.error(2, "no-such-client", "export", "--client", "glide")
    other = certificate_flags(tmp_path)
    assert rig("cli", *other[:2], "PING").returncode == 5, "the CA is still verified"
    rig.ok("create", *other)
    rig.ok("doctor")
    rig.ok("stop")
    rig.ok("start")
    assert rig.ok("cli", "GET", "key") == "value\n"


def test_other_certificates_are_still_refused(processes, tmp_path):
    create = ("create", "--mode", "standalone")
    processes.error(2, "certificate-names", *create, *certificate_flags(tmp_path, names=["other.example"]))
    name_only = certificate_flags(tmp_path, names=["localhost"])
    assert "add IP:127.0.0.1 to its subjectAltName;" in processes.error(2, "certificate-names", *create, *name_only)
    server_only = certificate_flags(tmp_path, usage=[SERVER])
    assert "clientAuth" in processes.error(2, "bad-certificates", *create, *MUTUAL, *server_only)
    processes.ok(*create, "--tls")
    processes.error(2, "certificate-names", *create, *certificate_flags(tmp_path))


@pytest.mark.docker
def test_the_hint_makes_a_certificate_for_localhost_work_in_containers(containers, tmp_path):
    create = ("create", *SMALL, *certificate_flags(tmp_path, names=["localhost", "127.0.0.1"]))
    assert "with --announce client-address" in containers.error(2, "certificate-names", *create)
    containers.ok(*create, "--announce", "client-address")
    assert containers.ok("cli", "SET", "key", "value") == "OK\n"


def test_the_names_of_external_servers_are_verified_unless_the_url_says_otherwise(processes, tmp_path):
    flags = certificate_flags(tmp_path)
    url = processes.json("create", "--nodes", 1, *flags)["url"]
    other = Command(tmp_path / "other")
    bare_url = url.partition("?")[0]
    assert "?ssl_check_hostname=False" in other.fails(5, "status", bare_url, *flags[:2])
    assert "?ssl_check_hostname=False" in processes.fails(5, "load", bare_url, "--from-tls-ca", flags[1])
    for subcommand in ("status", "form"):
        refusal = other.fails(5, subcommand, f"{bare_url}?ssl_cert_reqs=none")
        assert "`ssl_cert_reqs=none` in the URL is ignored" in refusal
        assert "--tls-ca FILE" in refusal
    other.ok("status", url)
    assert run_client(snippet_command("glide", other.ok("export", url, "--client", "glide"))) == "value\n"


@pytest.fixture(scope="module")
def newer_python(tmp_path_factory):
    """Python 3.13 or newer, with this package and valkey-py."""
    python = PROGRAMS / "python/bin/python"
    if not python.exists():
        not_installed("Python of conda-forge", "further")
    venv = tmp_path_factory.mktemp("venv")
    subprocess.run([python, "-m", "venv", venv], check=True, timeout=120)
    install = [venv / "bin/python", "-I", "-m", "pip", "install", "--quiet", PROJECT, "valkey"]
    subprocess.run(install, check=True, timeout=300)
    return [str(venv / "bin/python"), "-I", "-c"]


@pytest.mark.thorough
@every_mode
def test_a_python_with_strict_verification(processes, mode, newer_python, tmp_path):
    run_client([*newer_python, "import ssl; assert ssl.create_default_context().verify_flags & ssl.VERIFY_X509_STRICT"])
    assert "Python 3.13" in processes.stderr("create", *SMALL, *MUTUAL, *certificate_flags(tmp_path))
    assert run_client([*newer_python, USE_CLIENTS, processes.name, str(processes.command.root), "process"]) == "3\n"
    for library in ("redis-py", "valkey-py"):
        assert run_client([*newer_python, processes.ok("export", "--client", library)]) == "value\n"


USE_FACTORY = """
from pathlib import Path
from valkey_bootstrap import Certificates

def test_own_certificates(valkey_cluster_factory):
    own = Certificates(*(Path(__file__).with_name(name).read_text() for name in ("ca", "cert", "key")))
    server = valkey_cluster_factory(mode="standalone", tls=True, certificates=own, settings={"tls-auth-clients": True})
    assert Path(server.env["VALKEY_CERT_FILE"]).read_text() == own.certificate
    with server.client() as client:
        assert client.ping()
"""


def test_the_pytest_factory_takes_certificates(processes, tmp_path):
    certificate_flags(tmp_path)
    (tmp_path / "test_it.py").write_text(USE_FACTORY)
    command = [sys.executable, "-m", "pytest", "-p", "no:valkey", "--valkey-runtime=process", tmp_path / "test_it.py"]
    assert "1 passed" in run_client(command, **processes.command.env())
