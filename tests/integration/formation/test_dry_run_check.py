"""`create --dry-run` says on stderr whether its assumptions hold on this machine."""

import socket
import subprocess
import sys
from dataclasses import replace

import pytest

from tests.support.commands.rigs import every_mode
from tests.support.engine.containers import docker_cli
from tests.support.network.free_ports import free_block

pytestmark = pytest.mark.servers

# On a busy machine, the check may need more than its usual time. And Docker may give a concurrent test's network
# the address range of the assumed subnet.
PATIENT_CLI = """
import sys
from valkey_bootstrap.cli import dry_run_check, main
from valkey_bootstrap.operations.lifecycle import create_preview
dry_run_check.CHECK_SECONDS = 60
describe = create_preview.describe_differences
create_preview.describe_differences = lambda *plans: [line for line in describe(*plans) if "the subnet" not in line]
sys.exit(main())
"""
SURVEY = "hint: add --survey to see the plan for this machine"


def checked(rig, *args, **environment):
    """Run a dry run, which must succeed and store nothing. Return the lines of its check."""
    had_state = rig.command.root.exists()
    argv = [sys.executable, "-c", PATIENT_CLI, "--dry-run", *map(str, args)]
    done = subprocess.run(argv, env=rig.command.env() | environment, capture_output=True, text=True, check=True)
    assert done.stdout.endswith("to create. Nothing was changed.\n")
    assert rig.command.root.exists() == had_state
    return done.stderr.splitlines()


@pytest.mark.sampled("process-cluster", "docker-sentinel")
@every_mode
def test_from_a_free_name_to_a_stopped_cluster(rig):
    (line,) = checked(rig, "--nodes", 1)
    assert line.endswith("and the ports and the name are free")
    rig.ok("--nodes", 1)
    (port,) = rig.ports()
    assert checked(rig) == [f'checked: "{rig.name}" exists and is running, so `create` would reuse it', SURVEY]
    assert checked(rig, "--nodes", 2)[0].endswith("(spec-differs)")
    rig.ok("stop")
    stopped = f'"{rig.name}" exists but is stopped, so `create` would start it'
    assert checked(rig) == [f"checked: {stopped}", SURVEY]
    assert stopped in rig.json("--dry-run", "--survey")["notes"]
    with socket.create_server(("127.0.0.1", port)):
        assert checked(rig)[0].endswith("(port-taken)")
        rig.error(4, "port-taken", "create")
    assert not rig.running()


@pytest.mark.core
def test_a_requested_port_is_taken(processes):
    port = free_block(1)
    with socket.create_server(("127.0.0.1", port)):
        error, hint = checked(processes, "--nodes", 1, "--base-port", port)
    assert error.startswith(f"checked: `create` would fail: port {port} is held by ")
    assert hint.startswith("hint: free the port, choose another --base-port")


def test_another_directory_has_the_name(processes):
    (processes.command.root / processes.name).mkdir(parents=True)
    assert checked(processes)[0].endswith("(folder-taken)")


@pytest.mark.docker
def test_another_volume_has_a_planned_name(containers):
    volume = f"{containers.node(0)}-data"
    docker_cli("volume", "create", volume)
    try:
        assert checked(containers)[0].endswith("(volume-taken)")
    finally:
        docker_cli("volume", "rm", volume)


def test_an_existing_cluster_has_another_password(processes):
    processes.ok("--nodes", 1, "--generate-password")
    assert checked(processes)[0].endswith("would reuse it")
    assert checked(processes, VALKEY_BOOTSTRAP_PASSWORD="another")[0].endswith("(login-differs)")


def test_without_docker(processes):
    lines = checked(processes.without("SERVER"), "--runtime", "auto", DOCKER_HOST="unix:///nonexistent")
    assert lines == ["checked: Docker is not available, so `create` would use local processes", SURVEY]


def test_the_binary_must_exist_but_is_not_run(processes, tmp_path):
    server = tmp_path / "server"
    assert checked(processes, "--server", server)[0].endswith("(no-server)")
    server.write_text(f"#!/bin/sh\ntouch {tmp_path}/ran\n")
    server.chmod(0o755)
    assert checked(processes, "--server", server)[0].startswith("checked: the server binary exists")
    assert not (tmp_path / "ran").exists()


@pytest.mark.docker
def test_a_missing_image(containers):
    image = ("--image", "valkey-bootstrap-test:absent")
    assert checked(containers, *image, "--pull", "missing")[0] == f"checked: `create` would first pull {image[1]}"
    assert checked(containers, *image, "--pull", "never")[0].endswith("(no-image)")
    containers.error(3, "no-image", *image, "--pull", "never", "--dry-run", "--survey")


@pytest.mark.docker
def test_no_container_is_run(containers, tmp_path):
    """This image has no server, which only running it would reveal."""
    image = f"valkey-bootstrap-test:{containers.name}"
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /\n")
    docker_cli("build", "--tag", image, str(tmp_path))
    try:
        assert checked(containers, "--image", image)[0].startswith("checked: Docker runs and has the image")
        containers.fails(3, "--image", image, "--dry-run", "--survey")
    finally:
        docker_cli("rmi", image)


def test_a_slow_engine_is_not_reported_as_absent(command, short_dir):
    with socket.socket(socket.AF_UNIX) as engine:
        engine.bind(f"{short_dir}/socket")
        engine.listen()
        slow = replace(command, environment={"DOCKER_HOST": f"unix://{short_dir}/socket"})
        done = slow("--dry-run", "--runtime", "auto")
    assert done.returncode == 0
    (line,) = done.stderr.splitlines()
    assert line.startswith("not checked: Docker")


@pytest.mark.parametrize(
    ("flags", "ending"),
    [
        ("--user app", "(password-missing)"),
        ("--bind 203.0.113.9 --insecure", "(server-no-address)"),
        ("--state-root /dev/null/state", "(state-root)"),
        ("--from /nonexistent.rdb", "(bad-source)"),
        ("--set maxmemmory=1 --tls", "are free; only --survey checks the configuration (settings, TLS support)"),
    ],
)
def test_mistakes_in_the_input(processes, flags, ending):
    (line,) = [line for line in checked(processes, *flags.split()) if line.startswith("checked:")]
    assert line.endswith(ending)
