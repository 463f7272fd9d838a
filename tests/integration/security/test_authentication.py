"""Clusters with a password: creation, use, and the secrecy of the password."""

from __future__ import annotations

import json
import re
import threading
from functools import partial
from pathlib import Path
from typing import Self

import psutil
import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import valkey_bootstrap
from tests.support.clients.libraries import LIBRARIES, round_trip_command, run_client
from tests.support.commands.real import Command
from tests.support.commands.rigs import KEYS, MODES, every_mode, open_rig, port_of
from tests.support.engine.containers import CLUSTER, cluster_params, run_inside
from tests.support.prerequisites import VERSIONS, find_server
from tests.support.raw_client import ask
from tests.support.waiting import until

pytestmark = pytest.mark.servers

SECRET = 'horse "battery" \\staple# ürsel'
SIX = ("--nodes", 6)
TWO = ("--nodes", 2)
FOUR = ("--nodes", 4)


@pytest.fixture(scope="module")
def password_file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("login") / "password"
    path.write_text(SECRET + "\n")
    return path


def refusal(port: int, password: str | None = None) -> str:
    # One attempt: redis-py mistakes a refusal for a lost connection, and would retry for seconds.
    with redis.Redis(port=port, password=password, protocol=2, retry=Retry(NoBackoff(), 0)) as client:
        with pytest.raises(redis.AuthenticationError) as refused:
            client.ping()
        return str(refused.value)


@pytest.fixture(scope="module", params=cluster_params("login", processes=VERSIONS, modes=MODES))
def protected(request, tmp_path_factory, password_file):
    """Four servers with a password."""
    runtime, version, _, mode = request.param
    with open_rig(runtime, tmp_path_factory.mktemp("protected") / "state", version, mode) as rig:
        rig.ok(*FOUR, "--replicas", 1 if mode == "cluster" else 3, "--password-file", password_file)
        yield rig
        rig.ok("delete")
        rig.assert_nothing_left()
        rig.command.assert_nothing_left()


# In CI, test_tls.py has containers with a password.
@pytest.mark.sampled("process-valkey-9.1-cluster", "process-valkey-9.1-sentinel")
def test_clients_without_the_password_are_refused(protected) -> None:
    for port in protected.ports():
        assert "required" in refusal(port)
        assert refusal(port, password="horse").startswith("invalid username-password")
        assert ask(port, "PING", password=SECRET)


@pytest.mark.sampled("process-valkey-9.1-cluster", "process-valkey-9.1-sentinel")
def test_every_command_uses_the_password(protected, password_file: Path) -> None:
    document = protected.json("status")
    assert document["health"] == "ok"
    kept = Path(document["login"]["password_file"])
    assert document["login"]["user"] == "default"
    assert kept.read_text() == SECRET
    assert (kept.stat().st_mode & 0o777, kept.parent.stat().st_mode & 0o777) == (0o600, 0o700)
    protected.ok("wait")
    causes = [finding["cause"] for finding in protected.json("doctor")["findings"]]
    assert causes == (["few-primaries"] if protected.mode == "cluster" else [])
    assert "nothing was changed" in protected(*FOUR).stderr
    assert "nothing was changed" in protected(*FOUR, "--password-file", password_file).stderr
    where = document["nodes"][2]["addresses"]["host"]
    protected.ok("status", where, "--exit-code")


@pytest.mark.sampled("process-valkey-9.1")
@pytest.mark.only("-cluster")
def test_external_servers_need_the_password(protected, password_file: Path, tmp_path: Path) -> None:
    where = protected.nodes()[2]["addresses"]["host"]
    # With another state root, the servers count as external.
    other = Command(tmp_path / "other")
    assert "pass the password with --password-file" in other.fails(5, "status", where)
    for subcommand in ("status", "doctor", "wait"):
        other.ok(subcommand, where, "--password-file", password_file)


@pytest.mark.sampled("process-valkey-9.1-cluster", "process-valkey-9.1-sentinel")
def test_another_password_is_refused(protected, tmp_path: Path) -> None:
    other = Command(protected.command.root, {**protected.command.environment, "VALKEY_BOOTSTRAP_PASSWORD": "battery"})
    assert "(login-differs)" in other.fails(4, *FOUR)
    done = other("status", "--exit-code")
    assert done.returncode == 7
    sentinels = {"process": 3, "docker": 1}[protected.runtime] if protected.mode == "sentinel" else 0
    assert f"{sentinels} of {4 + sentinels} nodes" in done.stdout
    assert "rejects the credentials" in done.stdout
    assert "(login-differs)" in protected.fails(4, *FOUR, "--acl-file", acl_file(tmp_path, "someone"))


@pytest.mark.sampled("process-valkey-9.1-cluster", "process-valkey-9.1-sentinel")
def test_a_server_that_exited_is_started_with_the_password(protected) -> None:
    protected.kill(protected.node(2))
    protected.ok(*FOUR)
    assert protected.json("status")["health"] == "ok"


@pytest.mark.sampled("process-valkey-9.1-cluster", "process-valkey-9.1-sentinel")
@pytest.mark.only("process")
def test_a_lost_password_can_be_given_again(protected, password_file: Path) -> None:
    kept = Path(protected.json("status")["login"]["password_file"])
    kept.unlink()
    protected.error(2, "password-missing", *FOUR)
    assert protected("status").stdout.count("rejects the credentials") + protected("status").stdout.count("NOAUTH") > 0
    done = protected("doctor")
    assert done.returncode == 7
    title = "no node accepts the credentials" if protected.mode == "cluster" else "the servers require a password"
    assert done.stdout.count(f"{title} (login-refused)") == 1
    assert done.stdout.count("✗") == 1
    protected.ok("status", "--exit-code", "--password-file", password_file)
    protected.ok(*FOUR, "--password-file", password_file)
    assert kept.read_text() == SECRET


@pytest.mark.sampled("process-valkey-9.1")
@pytest.mark.only("-cluster")
@pytest.mark.parametrize("library", LIBRARIES)
def test_clients_authenticate(protected, library: str) -> None:
    address = "127.0.0.1", port_of(protected.json("status")["nodes"][0])
    argv = round_trip_command(library, address, library, KEYS)
    assert run_client(argv, KEYS_PASSWORD=SECRET) == f"{KEYS}\n"


@pytest.mark.thorough
@pytest.mark.only("address-valkey-9.1-cluster")
@pytest.mark.parametrize("library", ["redis-py", "valkey-py", "ioredis"])
def test_clients_in_containers_authenticate(protected, library):
    argv = round_trip_command(library, (protected.node(0), protected.ports()[0]), f"{library}-inside", KEYS)
    printed = run_inside(protected, argv, network=protected.network_name, variables={"KEYS_PASSWORD": SECRET})
    assert printed == f"{KEYS}\n"


# Users.


def acl_file(directory: Path, *users: str) -> Path:
    path = directory / "users.acl"
    path.write_text("user default off\n" + "".join(f"user {name} on >{name}-secret ~* &* +@all\n" for name in users))
    return path


@pytest.mark.sampled("cluster-valkey-9.1")
@pytest.mark.parametrize("version", VERSIONS)
@every_mode
def test_a_user_with_a_name(command: Command, version: str, mode: str) -> None:
    command.ok(
        "--mode",
        mode,
        *SIX,
        "--user",
        "app",
        "--generate-password",
        "--base-port",
        "auto",
        "--server",
        find_server(version),
    )
    document = command.json("status")
    secret = Path(document["login"]["password_file"]).read_text()
    assert document["login"]["user"] == "app"
    assert len(secret) >= 32
    first = port_of(document["nodes"][0])
    assert "required" in refusal(first)
    assert refusal(first, password=secret).startswith("invalid username-password")
    with redis.Redis(port=first, username="app", password=secret) as client:
        assert client.ping()
    if mode == "cluster":
        argv = round_trip_command("ioredis", ("127.0.0.1", first), "app", KEYS)
        assert run_client(argv, KEYS_PASSWORD=secret, KEYS_USER="app") == f"{KEYS}\n"
    assert command.json("doctor")["findings"] == []
    assert "`user` is app, not web" in command.fails(4, *SIX, "--user", "web", "--generate-password")


@pytest.mark.sampled("cluster-valkey-9.1")
@pytest.mark.parametrize("version", VERSIONS)
@every_mode
def test_an_acl_file_with_saved_changes(command: Command, tmp_path: Path, version: str, mode: str) -> None:
    flags = ("--user", "ops", "--acl-file", acl_file(tmp_path, "ops", "app"), "--server", find_server(version))
    own = Command(command.root, {"VALKEY_BOOTSTRAP_PASSWORD": "ops-secret"})
    own.ok("--mode", mode, *SIX, *flags, "--base-port", "auto")
    nodes = [node for node in command.json("status")["nodes"] if node["role"] != "sentinel"]
    for node in nodes:
        with redis.Redis(port=port_of(node), username="ops", password="ops-secret", decode_responses=True) as client:
            assert sorted(client.acl_users()) == ["app", "default", "ops"]
    command.server("valkey5").kill()
    until(lambda: command("status", "--exit-code").returncode == 7)
    command.ok(*SIX)
    assert command.json("doctor")["findings"] == []
    # `ACL SAVE` changes the password of the tool's own user.
    for node in nodes:
        with redis.Redis(port=port_of(node), username="ops", password="ops-secret") as client:
            client.execute_command("ACL", "SETUSER", "ops", "resetpass", ">new")
            client.execute_command("ACL", "SAVE")
    command.ok("stop")
    assert "the password from the ACL file" in command.fails(5, "start")
    Command(command.root, {"VALKEY_BOOTSTRAP_PASSWORD": "new"}).ok("create")
    command.ok("status", "--exit-code")


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("All users\nuser default on >x ~* &* +@all\n", "line 1 should start with user keyword"),
        ("user default on >x ~* &* +@all\nuser app on needle\n", "line 2: Syntax error"),
    ],
)
@pytest.mark.sampled("cluster-valkey-9.1", "sentinel-redis-7.0")
@pytest.mark.parametrize("version", VERSIONS)
@every_mode
def test_an_acl_file_that_servers_refuse(
    command: Command, tmp_path: Path, version: str, text: str, words: str, mode: str
) -> None:
    file = tmp_path / "users.acl"
    file.write_text(text)
    own = Command(command.root, {"VALKEY_BOOTSTRAP_PASSWORD": "x", "TMPDIR": str(tmp_path)})
    flags = ("--acl-file", file, "--base-port", "auto", "--server", find_server(version))
    stderr = own.fails(5, "--mode", mode, "--nodes", 1, *flags)
    assert f"it rejected its ACL file: {words}" in stderr
    assert "needle" not in stderr
    command.assert_nothing_left()


@every_mode
def test_a_user_that_the_acl_file_disables(command: Command, tmp_path: Path, mode: str) -> None:
    own = Command(command.root, {"VALKEY_BOOTSTRAP_PASSWORD": "x", "TMPDIR": str(tmp_path)})
    stderr = own.fails(5, "--mode", mode, *TWO, "--acl-file", acl_file(tmp_path, "ops"), "--base-port", "auto")
    assert "the ACL file disables the user default" in stderr
    command.assert_nothing_left()


@pytest.mark.parametrize(
    ("flags", "variables", "code", "words"),
    [
        (
            ("--generate-password",),
            {"VALKEY_BOOTSTRAP_PASSWORD": "x"},
            2,
            "--generate-password: cannot be combined with your own password",
        ),
        (("--user", "app"), {}, 2, "the user app needs a password, but none was specified"),
        (("--user", "a b"), {}, 2, "'a b' is not a valid username"),
        ((), {"VALKEY_BOOTSTRAP_PASSWORD": "a\nrequirepass x"}, 2, "control characters"),
        (("--acl-file", "/nonexistent/acl"), {}, 2, "`/nonexistent/acl` cannot be read"),
        (("--acl-file", "/dev/null"), {}, 2, "needs a password"),
        (("--set", "requirepass=x"), {}, 2, "omit the setting requirepass: use --password-file"),
    ],
)
def test_invalid_options(
    command: Command, flags: tuple[str, ...], variables: dict[str, str], code: int, words: str
) -> None:
    assert words in Command(command.root, variables).fails(code, *SIX, *flags)
    command.assert_nothing_left()


async def test_as_a_library(tmp_path: Path) -> None:
    cluster = partial(valkey_bootstrap.cluster, nodes=3, replicas=0, runtime="process", state_root=str(tmp_path))
    async with cluster(login=valkey_bootstrap.Login(generate=True)) as handle:
        assert handle.connection_kwargs().keys() == {"host", "port", "password"}
        client = handle.client(decode_responses=True)
        assert await client.set("key", "value")
        await client.aclose()
        assert (await handle.status()).healthy
        again = await valkey_bootstrap.attach(handle.name, state_root=str(tmp_path))
        assert again.connection_kwargs() == handle.connection_kwargs()
        assert (await again.doctor()).healthy
    async with cluster(login="x y", user="app") as handle:
        assert handle.connection_kwargs() | {"host": "", "port": 0} == {
            "host": "", "port": 0, "username": "app", "password": "x y"
        }  # fmt: skip


# Where the password must not appear.


class ProcessMonitor:
    """Records the command lines of new processes, and the environments of servers, while the `with` block runs."""

    def __init__(self) -> None:
        self.seen: set[str] = set()
        self._done = threading.Event()
        self._thread = threading.Thread(target=self._scan)

    def _scan(self) -> None:
        earlier = set(psutil.process_iter())
        while not self._done.is_set():
            for process in set(psutil.process_iter()) - earlier:
                try:
                    line = "\0".join(process.cmdline())
                    self.seen.add(line)
                    if "server" in line:
                        self.seen.add("\0".join(f"{k}={v}" for k, v in process.environ().items()))
                except psutil.Error:
                    continue
            # Commands run longer than this pause, which leaves processor time for them.
            self._done.wait(0.03)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._done.set()
        self._thread.join()


MARK = "needle-in-the-haystack"


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_the_password_is_never_exposed(rig, tmp_path):
    secret_file, outputs = tmp_path / "secret", []
    secret_file.write_text(MARK)
    # One runtime gets the password from a file, and the other from the environment.
    auth_flags = ("--password-file", secret_file) if rig.runtime == "docker" else ()
    given = {} if auth_flags else {"VALKEY_BOOTSTRAP_PASSWORD": MARK}
    command = Command(rig.command.root, {**rig.command.environment, **given})

    def run(*args):
        done = command(*args)
        outputs.extend((done.stdout, done.stderr))
        return done

    with ProcessMonitor() as watch:
        run(*TWO, *auth_flags, "--dry-run", "-v")
        run(*TWO, *auth_flags, "--dry-run", "-o", "json")
        assert run(*TWO, *auth_flags, "--progress", "json", "-vv").returncode == 0
        for subcommand in (("status", "-o", "json"), ("status",), ("doctor", "-o", "json"), ("list", "-o", "json"),
                     ("wait", "-vv"), (*TWO, "-o", "env"), (*TWO, "-o", "json"), ("logs",)):  # fmt: skip
            assert run(*subcommand).returncode == 0, subcommand
        # Errors with all details.
        port = rig.ports()[0]
        ask(port, "CONFIG", "SET", "requirepass", "other", password=MARK)
        run("doctor", "-vv")
        run(*TWO, "-vv", "--timeout", 3)
        ask(port, "CONFIG", "SET", "requirepass", MARK, password="other")
    outputs += map(rig.log, rig.running())
    if rig.runtime == "docker":
        api = rig.engine.api
        outputs += [json.dumps(container.attrs) for container in rig.containers()]
        outputs.append(json.dumps(api.inspect_network(rig.network_name)))
        outputs.append(json.dumps(api.volumes(filters={"label": f"{CLUSTER}={rig.name}"})))
    assert any(re.search(rf"-server \S+:{port}\b", line) for line in watch.seen), "the servers were not watched"
    assert [text for text in (*outputs, *watch.seen) if MARK in text] == []
    kept = {path for path in command.root.rglob("*") if path.is_file() and MARK.encode() in path.read_bytes()}
    names = {re.sub(r".*secrets", "secrets", str(path.relative_to(command.root))) for path in kept}
    configured = {f"{rig.name}/{rig.node(index)}/valkey.conf" for index in range(2)}
    configured |= {f"{rig.name}/{name}/sentinel.conf" for name in rig.running() if "sentinel" in name}
    assert names == {"secrets/password"} | (configured if rig.runtime == "process" else set())
    assert {path.stat().st_mode & 0o777 for path in kept} == {0o600}
    rig.ok("delete")
    rig.assert_nothing_left()
    command.assert_nothing_left()


@pytest.mark.sampled("standalone")
@every_mode
def test_a_dry_run_promises_no_third_password(processes):
    processes.ok("--nodes", 1, "--generate-password")
    processes.ok("set", "--generate-password")
    [step] = processes.json("set", "--generate-password", "--dry-run")["steps"]
    assert step["text"] == "keeps its password"
    assert "not generating another password" in processes.stderr("set", "--generate-password")
