"""A stand-in for Docker Desktop: an engine in a "virtual machine", and a "laptop" that reaches only published ports.

Both are network namespaces without a link to any other. The laptop's host name does not resolve.
"""

import secrets
import shlex
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path

from tests.support.commands.real import Command
from tests.support.engine.containers import CLIENT, MOUNTS, image_of, make_container_rig
from tests.support.engine.isolated_engine import isolated_engine

_LAPTOP_SETUP = """
set -e
echo 'PRETTY_NAME="Docker Desktop"' >"$0/os-release"
mount --bind "$0/os-release" /etc/os-release
touch "$0/laptop-net" "$0/laptop-uts"
unshare --net="$0/laptop-net" --uts="$0/laptop-uts" sh -ec 'ip link set lo up; hostname laptop.invalid'
"""


def _prepare(isolated):
    directory = isolated.directory
    enter = ["nsenter", "--target", str(isolated.pid), "--mount", "--pid"]
    subprocess.run([*enter, "sh", "-c", _LAPTOP_SETUP, directory], check=True, timeout=60)
    forwarder = [sys.executable, "-IS", str(Path(__file__).with_name("port_forwarder.py")), f"{directory}/laptop-net"]
    proxy = directory / "proxy"
    proxy.write_text(f'#!/bin/sh\nexec {shlex.join(forwarder)} "$@"\n')
    proxy.chmod(0o755)
    isolated.flags += ["--userland-proxy-path", str(proxy)]


def desktop_engine(engine):
    """Return a context manager for the stand-in; see `isolated_engine`."""
    return isolated_engine(engine, prepare=_prepare)


@dataclass(frozen=True, slots=True)
class PrefixedCommand(Command):
    """Runs the command line and other commands behind a prefix, such as `nsenter` or `docker exec`."""

    prefix: tuple[str, ...] = ()

    def argv(self, *args):
        return [*self.prefix, sys.executable, "-m", "bootstrap", *map(str, args)]

    def run(self, *argv):
        """Run another command there, and return its output. It must exit with 0."""
        result = subprocess.run(
            [*self.prefix, *argv], env=self.env(), capture_output=True, text=True, timeout=300, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout


def laptop_rig(desktop, root, mode):
    """Return a rig whose commands run on the laptop."""
    rig = make_container_rig(desktop.client, root, DOCKER_HOST=desktop.host).in_mode(mode)
    namespaces = f"/proc/{desktop.pid}/root{desktop.directory}/laptop"
    prefix = ("nsenter", f"--net={namespaces}-net", f"--uts={namespaces}-uts")
    return replace(rig, command=PrefixedCommand(root, rig.command.environment, prefix))


def start_dev_container(desktop, laptop, mounts=MOUNTS):
    """Start a container that has the engine's socket. Return it, and a rig whose commands run in it."""
    environment = {**laptop.command.environment, "HOME": "/tmp", "DOCKER_HOST": "unix:///var/run/docker.sock"}
    container = desktop.client.containers.run(
        image_of("valkey-9.1"),
        entrypoint=["sleep", "infinity"],
        # Of several networks, the one whose name is sorted first gets the default route.
        network=desktop.client.networks.create(f"z{secrets.token_hex(4)}", labels={CLIENT: laptop.name}).name,
        volumes=[f"{desktop.directory}/sock:/var/run/docker.sock", *(f"{path}:{path}:ro" for path in mounts)],
        environment=environment,
        labels={CLIENT: laptop.name},
        detach=True,
    )
    return container, replace(laptop, command=replace(laptop.command, prefix=("docker", "exec", container.id)))
