"""A `Site` holds the facts that a plan depends on: hosts, zones, the server, the engine, and ports in use."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Literal

from valkey_bootstrap.planning.server_versions import Version, has_bundled_modules, is_optional_setting, listed_settings
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.planning.spec_fields import DEFAULT_IMAGE, process_only_field
from valkey_bootstrap.planning.subnets import EngineNetwork

ASSUMED_SERVER: Version = (9, 1, 0)
"""The Valkey version assumed for a server that was not queried."""

ASSUMED_ENGINE = "28.0.0"
ASSUMED_NEIGHBOURS = 1024
"""The capacity of the kernel's neighbour table that a dry run assumes: the Linux default."""

_MAX_VERSION_DIGITS = 9
_TAG = r"(?P<flavor>valkey|redis)[^/:@]{0,255}+:v?(?P<version>\d+(\.\d+){0,2})"

EngineProduct = Literal["docker", "podman", "rancher-desktop"]
EngineLocation = Literal["local", "desktop", "rootless", "nested", "dev-container", "remote", "dind"]


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """A server binary or image: its flavor, its version, and its path or image name.

    Args:
        modules: the paths of the modules that the image's own entry point loads.
        build: an identifier that distinguishes builds of the same version, such as an image id; "" if unknown.
        optional_settings: the optional settings that the server accepted, None if it was not probed.
        snapshot_format: the RDB version that the server writes, 0 if it was not queried.
    """

    flavor: Literal["valkey", "redis"]
    version: Version
    path: str
    modules: tuple[str, ...] = ()
    build: str = field(default="", compare=False)
    optional_settings: frozenset[str] | None = field(default=None, compare=False)
    snapshot_format: int = field(default=0, compare=False)

    @classmethod
    def named(cls, name: str, path: str, modules: tuple[str, ...] = (), build: str = "") -> ServerInfo:
        """Build the server info from its string form, such as ``valkey 9.1.0``."""
        flavor, _, version = name.partition(" ")
        return cls("valkey" if flavor == "valkey" else "redis", parse_version(version), path, modules, build)

    def is_same(self, other: ServerInfo) -> bool:
        """Return whether both are the same binary: same version, same path as specified, and same build if known."""
        builds = {self.build, other.build} - {""}
        return (str(self), self.path) == (str(other), other.path) and len(builds) <= 1

    @property
    def program(self) -> str:
        return f"{self.flavor}-server"

    @property
    def cli(self) -> str:
        return f"{self.flavor}-cli"

    def has(self, setting: str) -> bool:
        """Return whether the server supports a setting. Only settings that older servers lack can yield False."""
        supported = listed_settings(self) if self.optional_settings is None else self.optional_settings
        return setting in supported or not is_optional_setting(setting)

    def __str__(self) -> str:
        return f"{self.flavor} {'.'.join(map(str, self.version))}"


@dataclass(frozen=True, slots=True)
class Host:
    """A failure domain, declared by the runtime: a machine and, if known, its zone."""

    name: str
    zone: str = ""


@dataclass(frozen=True, slots=True)
class ResolvedAddress:
    """The IPv4 address that a name resolves to on this machine, and whether it is loopback, local or remote."""

    address: str
    whose: Literal["loopback", "own", "elsewhere"]


@dataclass(frozen=True, slots=True)
class Engine:
    """The facts about a container engine that a plan depends on.

    Args:
        place: where the engine runs, seen from this process:

            - ``local``: on this Linux machine.
            - ``desktop``: in a virtual machine on this machine.
            - ``rootless``: without root, so that this machine cannot reach the containers' own addresses.
            - ``nested``: on the machine that runs this process in a container.
            - ``dev-container``: like ``nested``, but it publishes ports where containers cannot reach them. That is
              true of Docker Desktop and of rootless engines.
            - ``remote``: on another machine.
            - ``dind``: in another container than this process, reached over TCP (Docker in Docker).
        version: the engine's version, such as ``28.2.2``.
        machine: the host name in the engine's endpoint; this machine's own name where the endpoint is a socket.
        taken_subnets: subnets in use, by the engine's networks or by this machine's interfaces and routes.
        neighbours: how many more entries the kernel's neighbour table can take, 0 if unknown. The limit is
            `gc_thresh3` of arp(7), for all network namespaces together.
        product: the product, if it needs other choices or advice than Docker does.
        networks: the engine's networks, whose subnets are among `taken_subnets`.
    """

    place: EngineLocation
    version: str
    machine: str = ""
    taken_subnets: tuple[str, ...] = ()
    neighbours: int = 0
    product: EngineProduct = field(default="docker", repr=False)
    networks: tuple[EngineNetwork, ...] = field(default=(), repr=False)

    @property
    def version_numbers(self) -> tuple[int, ...]:
        """The numbers of a version such as ``28.5.2+dfsg4``; empty if it does not begin with three."""
        match = re.match(r"(\d+)\.(\d+)\.(\d+)", self.version)
        return tuple(map(int, match.groups())) if match else ()


@dataclass(frozen=True, slots=True)
class Site:
    """The environment in which servers will run. To describe one, change `assumed` with `dataclasses.replace`.

    Args:
        runtime: the kind of runtime, ``docker`` or ``process``.
        hosts: the machines where nodes can run, assigned round-robin.
        server: the server binary or image that the nodes run.
        taken_ports: maps each port in use to a description of its holder.
        reserved_ports: maps each port recorded for a managed cluster, running or stopped, to a description of that
            cluster. New clusters avoid these ports, but a user may explicitly request those of a stopped cluster.
        ephemeral_ports: the first and last port of the range that the system takes source ports from.
        seed: the random seed that determines which block ``base_port="auto"`` selects.
        assumptions: messages about what was assumed rather than checked.
        engine: the container engine, None if servers are local processes.
        names: the resolved addresses of the names that a plan may announce. Unresolvable names are omitted.
    """

    runtime: str
    hosts: tuple[Host, ...]
    server: ServerInfo
    taken_ports: Mapping[int, str] = field(default_factory=dict)
    reserved_ports: Mapping[int, str] = field(default_factory=dict)
    ephemeral_ports: tuple[int, int] = (32768, 60999)
    seed: int = 0
    assumptions: tuple[str, ...] = ()
    engine: Engine | None = None
    names: Mapping[str, ResolvedAddress] = field(default_factory=dict)

    @classmethod
    def assumed(cls, spec: ClusterSpec | None = None) -> Site:
        """Return the site that a dry run assumes: one host, a current server, every port free. Nothing is checked.

        Servers run in containers of an engine on this Linux machine, unless the specification asks for local processes.
        """
        spec = spec or ClusterSpec()
        major, minor, _ = ASSUMED_SERVER
        assumed = f"Valkey {major}.{minor}"
        free = "all ports are free and no cluster with this name exists"
        if spec.runtime == "process" or process_only_field(spec):
            return cls(
                runtime="process",
                hosts=(Host("localhost"),),
                server=ServerInfo("valkey", ASSUMED_SERVER, spec.server or "valkey-server"),
                assumptions=("servers are local processes on one host", f"the server is {assumed}", free),
            )
        image = spec.image or DEFAULT_IMAGE
        server = server_from_tag(image) or ServerInfo("valkey", ASSUMED_SERVER, image)
        names: dict[str, ResolvedAddress] = {}
        if spec.announce_host:
            names[spec.announce_host] = ResolvedAddress("127.0.0.1", "loopback")
        if spec.expose:
            names[spec.expose] = ResolvedAddress(spec.expose, "own")
        return cls(
            runtime="docker",
            hosts=(Host("localhost"),),
            server=server,
            assumptions=(
                "servers are containers on a local Docker Engine on Linux",
                f"the server in {image} is {server}",
                *module_assumptions(image),
                *(f"{name} resolves to this machine" for name in names),
                free,
            ),
            engine=Engine("local", ASSUMED_ENGINE, neighbours=ASSUMED_NEIGHBOURS),
            names=names,
        )


def module_assumptions(image: str) -> tuple[str, ...]:
    """Return what is assumed about the modules of an image that was not inspected."""
    server = server_from_tag(image)
    if "valkey-bundle" not in image and not (server and has_bundled_modules(server)):
        return ()
    return (f"all nodes load the modules in {image}; once it is pulled, `create --dry-run --survey` lists them",)


def parse_version(text: str) -> Version:
    """Return a version such as ``9.1.2`` as numbers; missing parts are 0, suffixes (``-rc1``) are dropped."""
    without_suffix = text.partition("-")[0]
    major, minor, patch, *_ = [*without_suffix.split("."), "0", "0"]
    return (_version_number(major), _version_number(minor), _version_number(patch))


def _version_number(part: str) -> int:
    digits = "".join(char for char in part if char in "0123456789")
    return int(digits[:_MAX_VERSION_DIGITS] or 0)


def server_from_tag(image: str) -> ServerInfo | None:
    """Infer the server from an image name such as ``valkey/valkey:8.1-alpine``. Return None if that is not possible."""
    # Search after the last slash only: a registry's port (`valkey:5000/...`) looks like a version.
    match = re.search(_TAG, image.rpartition("/")[2])
    if match is None:
        return None
    flavor: Literal["valkey", "redis"] = "redis" if match["flavor"] == "redis" else "valkey"
    return ServerInfo(flavor, parse_version(match["version"]), image)
