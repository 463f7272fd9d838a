"""The documentation site builds, and a broken link fails the build."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import PROJECT

pytestmark = pytest.mark.slow

REPOSITORY_URL = "https://github.com/example/valkey-bootstrap"


def build(directory):
    """Take the steps of scripts/docs in another directory."""
    options = {"cwd": directory, "env": {**os.environ, "REPOSITORY_URL": REPOSITORY_URL}, "timeout": 240}
    subprocess.run([sys.executable, PROJECT / "scripts/_site.py"], check=True, **options)
    command = [sys.executable, "-m", "zensical", "build", "--strict"]
    return subprocess.run(command, capture_output=True, text=True, check=False, **options)


def test_the_site_builds(tmp_path):
    shutil.copytree(PROJECT / "docs", tmp_path / "docs")
    shutil.copy(PROJECT / "mkdocs.yml", tmp_path)
    done = build(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    site = tmp_path / "build/site"
    assert f'href="{REPOSITORY_URL}/blob/HEAD/SECURITY.md"' in (site / "index.html").read_text()
    assert "<code>--runtime auto|docker|process</code>" in (site / "reference/commands/index.html").read_text()


@pytest.mark.parametrize("target", ["missing.md", "index.md#missing"])
def test_a_broken_link_fails_the_build(tmp_path, target):
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/index.md").write_text(f"# Start\n\n[link]({target})\n")
    (tmp_path / "mkdocs.yml").write_text((PROJECT / "mkdocs.yml").read_text().partition("\nnav:")[0])
    done = build(tmp_path)
    assert done.returncode != 0
    assert "does not exist" in done.stdout + done.stderr
