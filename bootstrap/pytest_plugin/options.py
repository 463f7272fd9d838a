"""Declares and reads the plugin's flags and ini options."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

SERVER_FIELDS = ("runtime", "image", "server")
"""The fields that select the server."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add the plugin's flags. Each of them can be set in the ini file as well."""
    group = parser.getgroup("valkey-bootstrap", "clusters for tests (valkey-bootstrap)")
    for name, description in (
        ("runtime", "where servers run: auto, docker or process"),
        ("image", "the container image"),
        ("server", "the server binary for local processes"),
        ("mode", "the mode of `valkey_cluster`: cluster, standalone or sentinel"),
        ("config", "a config file for `valkey_cluster`, instead of [tool.valkey-bootstrap] in pyproject.toml"),
    ):
        group.addoption(f"--valkey-{name}", metavar=name.upper(), help=description)
        parser.addini(f"valkey_{name}", description)
    for name, description in (
        ("reuse", "keep the clusters with the last test's data, and reuse them in this project's next session"),
        ("shared", "one cluster for all pytest-xdist workers: tests that use `valkey_clean_cluster` take turns"),
        ("skip", "skip tests if no server can be started, instead of failing them"),
    ):
        group.addoption(f"--valkey-{name}", action="store_true", default=None, help=description)
        parser.addini(f"valkey_{name}", description, type="bool", default=False)
    parser.addini("valkey_timeout", "seconds to wait for a cluster to be ready", default="60")


def get_option(config: pytest.Config, name: str) -> Any:
    value = config.getoption(f"valkey_{name}")
    return config.getini(f"valkey_{name}") if value is None else value


def get_spec_options(config: pytest.Config) -> dict[str, str]:
    """Return the fields that the plugin's options override."""
    options = {name: get_option(config, name) for name in SERVER_FIELDS}
    return {name: value for name, value in options.items() if value}


def get_timeout(config: pytest.Config) -> float:
    return float(config.getini("valkey_timeout"))


def get_project_directory(config: pytest.Config) -> Path:
    """Return where pytest was started, or else its rootdir if that was outside of it."""
    directory = config.invocation_params.dir
    return directory if directory.is_relative_to(config.rootpath) else config.rootpath
