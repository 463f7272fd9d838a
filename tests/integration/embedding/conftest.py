"""Fixtures for the tests of the pytest plugin."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.commands.real import Command
from tests.support.suites import Suite


@pytest.fixture
def suite(command: Command, tmp_path: Path) -> Suite:
    directory = tmp_path / "suite"
    directory.mkdir()
    project = Suite(directory, command)
    project.spec()
    return project
