"""The fixture `valkey_run_cluster`, in a pytest that `run` has started."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.suites import Suite

pytestmark = pytest.mark.servers


def test_the_cluster_of_run_has_its_own_fixture(suite: Suite, tmp_path: Path) -> None:
    (tmp_path / "seed.txt").write_text("SET seed 1\n")
    suite.write(
        "test_it.py",
        """
        import os
        import pickle
        import pytest
        from redis.cluster import RedisCluster
        from valkey_bootstrap import blocking

        application = RedisCluster.from_url(os.environ["VALKEY_URL"])

        def test_handles_can_go_to_another_process(valkey_run_cluster, valkey_cluster):
            for cluster in (valkey_run_cluster, valkey_cluster):
                assert pickle.loads(pickle.dumps(cluster)).url == cluster.url

        def test_other_fixtures_leave_it_alone(valkey_run_cluster, valkey_clean_cluster):
            assert valkey_run_cluster.name == os.environ["VALKEY_CLUSTER_NAME"] != valkey_clean_cluster.name
            assert application.incr("seed") == 2

        def test_only_its_own_reset_brings_back_its_data(valkey_run_cluster):
            assert application.get("seed") == b"2"
            valkey_run_cluster.reset()
            assert application.get("seed") == b"1"

        def test_the_right_cluster(valkey_run_cluster):
            with valkey_run_cluster.memory_full(0), pytest.raises(Exception, match="maxmemory"):
                application.set("key", "value")

        def test_the_wrong_cluster(valkey_cluster):
            with valkey_cluster.memory_full(0):
                assert application.set("key", "value")

        def test_the_wrong_cluster_through_the_api(valkey_cluster, valkey_cluster_spec):
            state_root = valkey_cluster_spec["state_root"]
            with blocking.attach(valkey_cluster.name, runtime="process", state_root=state_root).memory_full(0):
                assert application.set("key", "value")
        """,
    )
    elsewhere = ("--state-root", tmp_path / "elsewhere", "--runtime", "process")
    run = suite.command.argv("run", *elsewhere, "--nodes", 1, "--from", tmp_path / "seed.txt", "--")
    argv = [*run, *suite.argv("-W", "error::pytest.PytestWarning")]
    done = subprocess.run(argv, cwd=suite.directory, env=suite.env(), capture_output=True, text=True, check=False)
    assert "6 passed, 2 warnings" in done.stdout, done.stdout + done.stderr
    warning = done.stdout.partition("warnings summary")[2]
    assert re.search(r"test_the_wrong_cluster\n.*_through_the_api\n.*use the `valkey_run_cluster` fixture", warning)


def test_the_fixture_of_run_does_not_empty_a_cluster_whose_data_it_cannot_bring_back(suite: Suite) -> None:
    suite.write(
        "test_it.py",
        """
        import pytest
        from valkey_bootstrap import UsageError

        def test_it(valkey_run_cluster):
            with pytest.raises(UsageError, match="created from a pipe"):
                valkey_run_cluster.reset()
            assert valkey_run_cluster.call("GET", "seed")[0].reply == "1"
        """,
    )
    where = ("--state-root", suite.command.root, "--runtime", "process")
    argv = [*suite.command.argv("run", *where, "--nodes", 1, "--from", "-", "--"), *suite.argv()]
    done = subprocess.run(
        argv, input="SET seed 1\n", cwd=suite.directory, env=suite.env(), capture_output=True, text=True, check=False
    )
    assert "1 passed" in done.stdout, done.stdout + done.stderr


def test_without_run_its_fixture_says_what_to_do(suite: Suite) -> None:
    suite.write("test_it.py", "def test_it(valkey_run_cluster): pass")
    output = suite(code=1)
    assert "hint: start the tests with `valkey-bootstrap run -- pytest`" in output
    assert "pass_env" in output
