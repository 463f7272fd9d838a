"""Builds the image of this checkout. Tests that use it are in the xdist_group "image"."""

from __future__ import annotations

import subprocess
from functools import cache
from pathlib import Path

from tests.support.engine.containers import PROJECT, docker_cli
from tests.support.prerequisites import cli_path, find_server, require_binary, require_root
from tests.support.server_module import build_module

BASE = "valkey-bootstrap-test:debian"
"""A stand-in for the official Valkey image, which cannot be pulled everywhere."""
IMAGE = "valkey-bootstrap-test:cluster"
ALPINE_BUNDLE = "valkey-bootstrap-test:alpine-bundle"


def make_base(tag: str, version: str) -> str:
    """Build a Debian image with a server, as a stand-in for its official image."""
    require_root()
    require_binary("mmdebstrap", "root")
    binaries = filter(None, (find_server(version), cli_path()))
    command = [str(PROJECT / "scripts" / "engine"), "image", "--debian", tag, *binaries]
    result = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert result.returncode == 0, result.stderr
    return tag


@cache
def build_image() -> str:
    make_base(BASE, "valkey-9.1")
    docker_cli("build", "--build-arg", f"BASE={BASE}", "--tag", IMAGE, str(PROJECT), timeout=600)
    # Remove the image that had this name before.
    docker_cli("image", "prune", "--force", "--filter", "label=org.opencontainers.image.title=valkey-bootstrap")
    return IMAGE


def build_alpine_bundle(directory: Path) -> str:
    """Build an image like valkey-bundle:alpine, with BusyBox, an entry point, and modules for it to load."""
    module = build_module(directory)
    (directory / "Dockerfile").write_text(f"""\
FROM {BASE}
RUN apt-get update && apt-get install --yes busybox && busybox --install -s /usr/local/bin
RUN touch /usr/local/bin/bundle-docker-entrypoint.sh
COPY {module.name} /usr/lib/valkey/tiny.so
""")
    docker_cli("build", "--tag", ALPINE_BUNDLE, str(directory), timeout=600)
    return ALPINE_BUNDLE
