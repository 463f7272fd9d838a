#!/usr/bin/env python3
"""Builds the images of a release, one for each server release line.

scripts/release_image.py lines
    Prints the release lines as JSON, for a workflow matrix.
scripts/release_image.py build TAG IMAGE [BASE]
    Builds the image of release line TAG as IMAGE, and verifies it with a cluster. BASE replaces the official image.
"""
# ruff: noqa: T201, S607 - it prints what a workflow needs, and runs the `docker` of the PATH

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]


class ReleaseLine(NamedTuple):
    """The releases of a server that share a version prefix."""

    server: str
    version: str

    @property
    def tag(self) -> str:
        """The tag of the cluster image."""
        return self.version if self.server == "valkey" else f"{self.server}-{self.version}"

    @property
    def base(self) -> str:
        """The official image."""
        repository = "valkey/valkey" if self.server == "valkey" else self.server
        return f"{repository}:{self.version}"

    @property
    def needs_consent(self) -> bool:
        """Whether the owner must opt in to publishing, on which the Redis licences place conditions."""
        return self.server == "redis"


LINES = (
    ReleaseLine("valkey", "7.2"),
    ReleaseLine("valkey", "8.0"),
    ReleaseLine("valkey", "8.1"),
    ReleaseLine("valkey", "9.0"),
    ReleaseLine("valkey", "9.1"),
    ReleaseLine("valkey", "9.2"),
    ReleaseLine("redis", "7"),
    ReleaseLine("redis", "7.0"),
    ReleaseLine("redis", "7.2"),
    ReleaseLine("redis", "7.4"),
    ReleaseLine("redis", "8"),
    ReleaseLine("redis", "8.0"),
    ReleaseLine("redis", "8.2"),
    ReleaseLine("redis", "8.4"),
    ReleaseLine("redis", "8.6"),
    ReleaseLine("redis", "8.8"),
    ReleaseLine("redis", "8.10"),
)

COMMAND_SECONDS = 180
BUILD_SECONDS = 1800


def build(line: ReleaseLine, image: str, base: str) -> None:
    """Build the image of a line from this checkout."""
    labels = []
    if "GITHUB_REPOSITORY" in os.environ:
        labels = ["--label", f"org.opencontainers.image.source=https://github.com/{os.environ['GITHUB_REPOSITORY']}"]
    command = ["docker", "build", "--build-arg", f"BASE={base or line.base}", "--tag", image, *labels, str(ROOT)]
    subprocess.run(command, check=True, timeout=BUILD_SECONDS)


def verify_image(line: ReleaseLine, image: str) -> None:
    """Start the image as users do, and check that its cluster has the right server, and keeps a key in a failover."""
    container = f"valkey-bootstrap-proof-{secrets.token_hex(4)}"

    def in_container(*args: str) -> str:
        return docker("exec", container, "valkey-bootstrap", *args)

    try:
        docker("run", "--detach", "--name", container, image, "--set", "cluster-node-timeout=2000")
        docker("exec", container, "sh", "-c", 'until [ -e "$VALKEY_BOOTSTRAP_HEALTHY_FILE" ]; do sleep 0.2; done')
        status = json.loads(in_container("wait", "--json"))
        (server,) = {node["server"] for node in status["nodes"]}
        if not server.startswith(f"{line.server} {line.version}."):
            sys.exit(f"error: {image} has {server}, and no server of the line {line.tag}")
        in_container("call", "SET", "key", "value")
        in_container("kill", "--key", "key")
        (result,) = json.loads(in_container("call", "--json", "GET", "key"))["nodes"]
        if result["reply"] != "value":
            sys.exit(f"error: the cluster of {image} has lost a key in a failover")
        in_container("heal")
    except subprocess.SubprocessError:
        subprocess.run(["docker", "logs", "--tail", "50", container], check=False)
        raise
    finally:
        subprocess.run(["docker", "rm", "--force", "--volumes", container], check=False, stdout=subprocess.DEVNULL)
    print(f"{image} is proven: {len(status['nodes'])} nodes of {server} kept a key in a failover")


def docker(*args: str) -> str:
    """Run a `docker` command, and return its output."""
    result = subprocess.run(["docker", *args], check=True, stdout=subprocess.PIPE, text=True, timeout=COMMAND_SECONDS)
    return result.stdout


def build_and_verify(tag: str, image: str, base: str = "") -> None:
    """Run the `build` subcommand."""
    lines = {line.tag: line for line in LINES}
    if tag not in lines:
        sys.exit(f"error: there is no line {tag}\n\nhint: use one of {', '.join(lines)}")
    try:
        build(lines[tag], image, base)
        verify_image(lines[tag], image)
    except subprocess.SubprocessError as error:
        sys.exit(f"error: the image of the line {tag} is not proven: {error}")


match sys.argv[1:]:
    case ["lines"]:
        print(json.dumps([{"tag": line.tag, "needs_consent": line.needs_consent} for line in LINES]))
    case ["build", *args] if len(args) in (2, 3):
        build_and_verify(*args)
    case _:
        sys.exit(__doc__)
