"""Short versions of `scripts/bench churn` and `scripts/bench cancel`, which exit with 1 if anything is left behind."""

from __future__ import annotations

from pathlib import Path

import docker
import pytest

from tests.support.bench import bench
from tests.support.engine.containers import image_of
from tests.support.prerequisites import find_server

pytestmark = [pytest.mark.servers, pytest.mark.slow]

SEED = 3673


@pytest.mark.thorough
def test_clusters_made_and_deleted_concurrently(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    find_server("valkey-9.1")  # the default of `scripts/bench`
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    printed = bench("churn", "--clusters", "6", "--processes", "2", "--seed", str(SEED), "--runtime", "process")
    assert "6 clusters from 2 processes" in printed
    assert "0 failed or collided, 0 left" in printed
    assert list(tmp_path.iterdir()) == []


@pytest.mark.thorough
@pytest.mark.docker
def test_containers_and_processes_concurrently(engine: docker.DockerClient) -> None:
    find_server("valkey-9.1")
    image = image_of("valkey-9.1")
    printed = bench("churn", "--clusters", "6", "--processes", "2", "--seed", str(SEED), "--image", image)
    assert [line.split()[:3] for line in printed.splitlines()[1:3]] == [["process", "3", "0"], ["docker", "3", "0"]]


@pytest.mark.thorough
def test_cancelling_leaves_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    find_server("valkey-9.1")
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    printed = bench("cancel", "--moments", "12", "--seed", str(SEED), "--nodes", "3", "--at-once", "4")
    lines = [line.split() for line in printed.splitlines()[1:]]
    assert sum(int(line[3]) for line in lines) == 12
    assert [line[-2:] for line in lines] == [["0", "0"]] * len(lines)
    assert list(tmp_path.iterdir()) == []
