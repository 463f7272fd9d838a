"""A dry run does the checks of its command, says what would happen, and changes nothing."""

import pytest

from tests.support.commands.rigs import MODES, open_rig
from tests.support.engine.containers import cluster_params

pytestmark = pytest.mark.sampled("process-valkey-9.1-cluster", "redis-7.0-sentinel", "address-valkey-9.1-standalone")


@pytest.fixture(scope="module", params=cluster_params("dry-runs", processes=["valkey-9.1", "redis-7.0"], modes=MODES))
def shared(request, tmp_path_factory):
    runtime, version, _, mode = request.param
    with open_rig(runtime, tmp_path_factory.mktemp("state"), version, mode) as rig:
        rig.ok("--nodes", 2, "--replicas", 1)
        rig.fill()
        rig.ok("call", "CONFIG", "SET", "timeout", 77)
        rig.ok("call", "ACL", "SETUSER", "by-hand")
        yield rig


@pytest.fixture
def cluster(shared):
    def state():
        return shared.running(), shared.nodes(), shared.json("set"), shared.json("status")["unfinished"]

    before = state()
    yield shared
    assert state() == before
    assert shared.kept()


def steps(cluster, *args):
    return {step["subject"]: step["text"] for step in cluster.json(*args, "--dry-run")["steps"]}


def test_restart(cluster):
    primary, replica = cluster.node(0), cluster.node(1)
    assert list(steps(cluster, "restart").items()) == [
        (replica, "restarts"),
        *((node["name"], "restarts") for node in cluster.nodes() if node["role"] == "sentinel"),
        (primary, f"fails over to {replica}, then restarts"),
    ]
    warnings = cluster.stderr("restart", "--dry-run")
    assert "timeout was set manually" in warnings
    assert "by-hand was added manually" in warnings


def test_settings(cluster):
    assert steps(cluster, "set", "maxmemory=100mb") == {"maxmemory": "becomes 100mb; currently 0"}
    assert list(steps(cluster, "set", "tcp-backlog=300")) == ["tcp-backlog", cluster.node(1), cluster.node(0)]
    cluster.error(2, "bad-setting", "set", "maxmemory-policy=banana", "--dry-run")
    cluster.error(2, "bad-setting", "set", "no-such=1", "--dry-run")
    cluster.error(4, "data-loss", "set", "maxmemory=100", "maxmemory-policy=allkeys-lru", "--dry-run")


def test_users_and_passwords(cluster, tmp_path):
    (tmp_path / "acl").write_text("user app on >secret ~* +@read\n")
    assert steps(cluster, "set", "--acl-file", tmp_path / "acl") == {"app": "is added", "by-hand": "is deleted"}
    assert list(steps(cluster, "set", "--keep-users")) == ["by-hand"]
    assert list(steps(cluster, "set", "--generate-password")) == ["default"]
    assert steps(cluster, "set", "--retire-old") == {}
    (tmp_path / "acl").write_text("user app on +no-such-command\n")
    cluster.error(2, "bad-acl-file", "set", "--acl-file", tmp_path / "acl", "--dry-run")


def test_data(cluster, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text("FLUSHALL\nSET a 1\n")
    cluster.ok("save", cluster.name, tmp_path / "saved")
    loading = steps(cluster, "load", tmp_path / "saved", seed)
    assert [text.split()[0] for text in loading.values()] == ["load", "run"]
    assert list(steps(cluster, "reset", cluster.name, "--from", seed)) == [cluster.node(0), str(seed)]


def test_a_mistake_in_the_data_is_found_before_a_key_is_deleted(cluster, tmp_path):
    (tmp_path / "seed.txt").write_text("SETT a 1\n")
    cluster.error(5, "refused", "load", tmp_path / "seed.txt", "--dry-run")
    cluster.error(5, "refused", "reset", cluster.name, "--from", tmp_path / "seed.txt")


def test_delete(cluster):
    assert cluster.json("delete", "--dry-run") == {
        "format_version": 1,
        "deleted": [],
        "dry_run": True,
        "would_delete": [cluster.name],
    }
