"""What is installed from a source distribution, and from a checkout that Git for Windows made."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from zipfile import ZipFile

import pytest
from hatchling import build

from tests.support.paths import PROJECT


def test_a_wheel_from_the_source_distribution_has_the_whole_package(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(PROJECT)
    source = build.build_sdist(str(tmp_path))
    subprocess.run(["tar", "--extract", "--file", source], cwd=tmp_path, check=True)
    monkeypatch.chdir(tmp_path / source.removesuffix(".tar.gz"))
    wheel = tmp_path / build.build_wheel(str(tmp_path))
    package = {str(path.relative_to(PROJECT)) for path in (PROJECT / "valkey_bootstrap").rglob("*.py")}
    packed = {name for name in ZipFile(wheel).namelist() if name.endswith(".py")}
    assert packed == package | {"bootstrap/__init__.py", "bootstrap/__main__.py", "pytest_valkey_bootstrap.py"}
    # Python imports from a wheel, too.
    monkeypatch.setenv("PYTHONPATH", str(wheel))
    command = [sys.executable, "-m", "bootstrap", "--version"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stdout == f"valkey-bootstrap {wheel.name.split('-')[1]}\n"


def test_scripts_refuse_a_checkout_without_links(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    script = shutil.copy(PROJECT / "scripts" / "_venv", tmp_path / "scripts")
    # Git for Windows writes the target of a link into a text file.
    (tmp_path / "valkey_bootstrap").write_text("bootstrap")
    command = ["bash", "-c", '. "$1" && install_venv', "bash", script]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 1
    assert "hint: on Windows, clone the repository inside WSL 2" in done.stderr
    assert not (tmp_path / ".venv").exists()
