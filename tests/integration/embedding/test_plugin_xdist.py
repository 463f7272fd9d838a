"""The pytest plugin with the workers of pytest-xdist."""

from __future__ import annotations

import pytest

from tests.support.suites import Suite

pytestmark = pytest.mark.servers

NAMES = """
import os, pathlib, pytest

@pytest.mark.parametrize("number", range(12))
def test_alone(valkey_cluster_client, valkey_cluster, number):
    assert len(valkey_cluster.status().nodes) == 1
    for key in range(20):
        assert valkey_cluster_client.incr(f"key{key}") == 1
    worker = os.environ.get("PYTEST_XDIST_WORKER", "")
    with open(pathlib.Path(__file__).parent / f"names-{worker}", "a") as file:
        file.write(f"{valkey_cluster.name}\\n")
"""


def names(suite: Suite) -> dict[str, set[str]]:
    return {path.name: set(path.read_text().split()) for path in suite.directory.glob("names-*")}


def test_each_worker_has_a_cluster(suite: Suite) -> None:
    suite.write("test_it.py", NAMES)
    assert "12 passed" in suite("-n", "2")
    first, second = names(suite).values()
    assert len(first) == len(second) == 1
    assert first != second


def test_workers_share_a_cluster_and_take_turns(suite: Suite) -> None:
    # The first test of each worker leaves another node, which the other worker must not find.
    suite.write("test_it.py", f"{NAMES}    if number in (0, 2):\n        valkey_cluster.add_node(primary=True)\n")
    suite.write("pytest.ini", "[pytest]\nvalkey_shared = true\n")
    assert "12 passed" in suite("-n", "2")
    clusters = names(suite)
    assert len(clusters) == 2
    assert len(set.union(*clusters.values())) == 1


def test_a_worker_that_crashes_leaves_nothing(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import os

        def test_crashes(valkey_cluster):
            os._exit(1)
        """,
    )
    assert "crashed" in suite("-n", "1", code=1)
