"""A separate container engine for tests, which they may kill, and whose disk they may fill.

The engine runs in its own namespaces: a second engine on this machine's network would delete the bridge and firewall
rules of the first one. Killing the first process of the namespaces ends the engine and all of its containers.
"""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_network
from pathlib import Path

import docker
import psutil
from docker.errors import DockerException
from docker.models.networks import Network

from tests.support.commands.real import Command
from tests.support.engine.containers import ContainerRig, image_of, make_container_rig
from tests.support.prerequisites import require_binary, require_root
from tests.support.waiting import until

_SETUP = """
set -e
ip link set lo up
hostname "$3"
mkdir -p /run/containerd
mount -t tmpfs tmpfs /run/containerd
mount -t tmpfs -o "size=$2" tmpfs "$1/data"
echo ready
# Wait for the end of the tests, also if they are killed. Meanwhile, the shell reaps orphaned processes.
read -r _ || true
"""


PORT = 2375
"""The TCP port of the engine's API."""
HOSTNAME = "b1946ac92492"
"""The engine's host name. With Docker in Docker, this is the id of the container."""


def netns_prefix(pid: int) -> tuple[str, ...]:
    """Return the command prefix that enters a process's network namespace."""
    return ("nsenter", "--target", str(pid), "--net")


@dataclass(frozen=True, slots=True)
class NetnsCommand(Command):
    """Runs the CLI in a process's network namespace."""

    pid: int = 0

    def argv(self, *args: str | float | Path) -> list[str]:
        """The whole command line."""
        return [*netns_prefix(self.pid), *super(NetnsCommand, self).argv(*args)]


class IsolatedEngine:
    """An engine that keeps its data in memory.

    Args:
        directory: for its socket and its log; a short path.
        pid: the first process of its namespaces.
    """

    def __init__(self, directory: Path, pid: int) -> None:
        self.directory, self.pid = directory, pid
        self.host = f"unix://{directory}/sock"
        self.client = docker.DockerClient(self.host, version="1.41", timeout=60)
        self.flags: list[str] = []
        self._process: subprocess.Popen[bytes] | None = None

    @property
    def cgroup(self) -> str:
        """The parent of its containers' control groups."""
        return f"valkey-bootstrap-{self.directory.name}"

    def start(self) -> None:
        """Start the engine once the previous process has exited, and wait until it responds."""
        if self._process is not None:
            self._process.wait(60)
        # On this machine's network, it would delete the bridge and rules of the machine's own engine.
        assert not Path(f"/proc/{self.pid}/ns/net").samefile("/proc/self/ns/net")
        (self.directory / "daemon.json").write_text("{}")
        argv = [
            "dockerd",
            *("--config-file", f"{self.directory}/daemon.json"),
            *("--data-root", f"{self.directory}/data"),
            *("--exec-root", f"{self.directory}/exec"),
            *("--pidfile", f"{self.directory}/pid"),
            *("--host", self.host),
            # For clients on the network of `attach_to_network`. Otherwise only the loopback interface exists.
            *("--host", f"tcp://0.0.0.0:{PORT}", "--tls=false"),
            *("--cgroup-parent", f"/{self.cgroup}"),
            # With the systemd driver, the parent would have to be a slice.
            *("--exec-opt", "native.cgroupdriver=cgroupfs"),
            *self.flags,
        ]
        with (self.directory / "log").open("ab") as log:
            # A session of its own: a Ctrl-C is meant for the tests.
            self._process = subprocess.Popen(
                ["nsenter", "--target", str(self.pid), "--net", "--uts", "--mount", "--pid", *argv],
                stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip
        until(self._responds)

    def _responds(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, (self.directory / "log").read_text()[-2000:]
        # The SDK leaves a socket open that it could not connect.
        with socket.socket(socket.AF_UNIX) as probe:
            if probe.connect_ex(f"{self.directory}/sock") != 0:
                return False
        with suppress(DockerException, OSError):
            return self.client.ping()
        return False

    def set_hostname(self, name: str) -> None:
        """Change the engine's host name."""
        subprocess.run(["nsenter", "--target", str(self.pid), "--uts", "hostname", name], check=True, timeout=60)

    def end(self, signum: signal.Signals = signal.SIGKILL) -> None:
        """Signal the engine. By default it is killed, as in a crash: its containers keep running."""
        assert self._process is not None
        (dockerd,) = psutil.Process(self._process.pid).children()
        dockerd.send_signal(signum)

    def ensure(self) -> None:
        """Restart the engine if it has exited."""
        assert self._process is not None
        if self._process.poll() is not None:
            self.start()

    def fill(self, left: int) -> None:
        """Fill the engine's file system, except for this many KiB."""
        filler = f"{self.directory}/data/filler"
        # dd stops when the file system is full.
        script = f"dd if=/dev/zero of={filler} bs=64k 2>&-; truncate -s -{left}K {filler}"
        self.in_its_mounts("sh", "-c", script)

    def fill_up(self) -> None:
        """Fill the engine's file system, and keep it full for a second.

        A file that is replaced frees the pages of the old one. With a single free page, a server could save its
        nodes.conf for ever.
        """
        self.fill(0)
        refill = f"cat /dev/zero 2>&- >>{self.directory}/data/filler"
        self.in_its_mounts("sh", "-c", f"for _ in $(seq 100); do {refill}; sleep 0.01; done")

    def free_disk_space(self) -> None:
        """Free the space again."""
        self.in_its_mounts("rm", "-f", f"{self.directory}/data/filler")

    def close(self) -> None:
        """Remove what is left of the engine after its namespaces have ended."""
        self.client.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        # The control groups of its containers are empty, and would stay.
        groups = Path("/sys/fs/cgroup")
        # cgroup v2 has one hierarchy, and v1 has one for each controller.
        for top in (groups / self.cgroup, *groups.glob(f"*/{self.cgroup}")):
            for group in sorted((top, *(path for path in top.rglob("*") if path.is_dir())), reverse=True):
                with suppress(FileNotFoundError):
                    group.rmdir()

    def in_its_mounts(self, *argv: str) -> str:
        """Run a command in the engine's mount namespace, and return its output."""
        return subprocess.run(
            ["nsenter", "--target", str(self.pid), "--mount", *argv], check=True, capture_output=True, text=True
        ).stdout

    def containers(self, root: Path) -> ContainerRig:
        """Return a rig that uses this engine, from within its network namespace."""
        rig = make_container_rig(self.client, root, DOCKER_HOST=self.host)
        return ContainerRig(NetnsCommand(root, rig.command.environment, self.pid), rig.name, self.client)


@contextmanager
def isolated_engine(engine: docker.DockerClient, *, size: str = "300m", prepare=None) -> Iterator[IsolatedEngine]:
    """Yield an engine that has the Valkey 9.1 image. Requires root.

    Args:
        engine: the host's engine, from which the image is copied.
        size: the size of its data file system, in the syntax of `mount`.
        prepare: called with the engine before it starts.
    """
    require_root()
    for name in ("dockerd", "unshare", "nsenter"):
        require_binary(name, "docker")
    # Socket paths are limited to 108 characters, and the engine creates some in subdirectories.
    directory = Path(tempfile.mkdtemp(prefix="vb", dir="/tmp"))
    for name in ("data", "exec"):
        (directory / name).mkdir()
    namespaces = ["--net", "--uts", "--mount", "--pid", "--fork", "--mount-proc"]
    with subprocess.Popen(
        ["unshare", *namespaces, "bash", "-c", _SETUP, "own-engine", str(directory), size, HOSTNAME],
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, start_new_session=True,
    ) as first:  # fmt: skip
        assert first.stdin is not None
        assert first.stdout is not None
        try:
            assert first.stdout.readline() == b"ready\n"
            (child,) = psutil.Process(first.pid).children()
            isolated = IsolatedEngine(directory, child.pid)
            try:
                if prepare:
                    prepare(isolated)
                isolated.start()
                saved = engine.images.get(image_of("valkey-9.1")).save(named=image_of("valkey-9.1"))
                isolated.client.images.load(b"".join(saved))
                yield isolated
            finally:
                child.kill()
                # The init process of a namespace exits last. Until then, the cgroups are busy.
                first.wait(60)
                isolated.close()
        finally:
            first.stdin.close()
            shutil.rmtree(directory)


@contextmanager
def attach_to_network(isolated: IsolatedEngine, network: Network) -> Iterator[str]:
    """Attach the engine to a network of the host's engine, as with Docker in Docker. Yield its address there."""
    network.reload()
    subnet = ip_network(network.attrs["IPAM"]["Config"][0]["Subnet"])
    # The machine's engine gives its containers the lowest addresses.
    address, host_veth = str(subnet[-2]), f"vbe{isolated.pid}"
    try:
        for argv in (
            ("ip", "link", "add", host_veth, "type", "veth", "peer", "name", "eth0", "netns", str(isolated.pid)),
            ("ip", "link", "set", host_veth, "master", f"br-{str(network.id)[:12]}", "up"),
            (*netns_prefix(isolated.pid), "ip", "address", "add", f"{address}/{subnet.prefixlen}", "dev", "eth0"),
            (*netns_prefix(isolated.pid), "ip", "link", "set", "eth0", "up"),
            (*netns_prefix(isolated.pid), "ip", "route", "add", "default", "via", str(subnet[1])),
        ):
            subprocess.run(argv, check=True, capture_output=True, timeout=60)
        yield address
    finally:
        subprocess.run(["ip", "link", "delete", host_veth], check=False, capture_output=True, timeout=60)
