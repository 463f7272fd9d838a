"""Builds the image of this checkout. Tests that use it are in the xdist_group "image"."""

from __future__ import annotations

import subprocess
from functools import cache

from tests.support.engine.containers import PROJECT, docker_cli
from tests.support.needs import cli_path, find_server, require_root

BASE = "valkey-bootstrap-test:debian"
"""Stands for the official image of Valkey, which cannot be pulled everywhere."""
IMAGE = "valkey-bootstrap-test:cluster"


@cache
def build_image() -> str:
    require_root()
    programs = filter(None, (find_server("valkey-9.1"), cli_path()))
    command = [str(PROJECT / "scripts" / "engine"), "image", "--debian", BASE, *programs]
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    docker_cli("build", "--build-arg", f"BASE={BASE}", "--tag", IMAGE, str(PROJECT), timeout=600)
    # Remove the image that had this name before.
    docker_cli("image", "prune", "--force", "--filter", "label=org.opencontainers.image.title=valkey-bootstrap")
    return IMAGE
