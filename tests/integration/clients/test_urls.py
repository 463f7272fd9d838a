"""The URL of a cluster works in redis-py, and names a cluster in commands."""

import shlex
from contextlib import closing

import pytest
import redis

from tests.support.commands.rigs import every_mode
from tests.support.tls import server_with_tls
from valkey_bootstrap import blocking

PASSWORD = "needle @/:%41,#?"


def write_through(url, mode):
    client_class = redis.RedisCluster if mode == "cluster" else redis.Redis
    with closing(client_class.from_url(url)) as client:
        assert client.set("key", "value")


@pytest.mark.core
@pytest.mark.sampled("process")
@every_mode
def test_the_url_has_credentials_and_tls_and_follows_a_failover(rig):
    server_with_tls("valkey-9.1")
    cluster = blocking.create(**rig.spec(nodes=2, replicas=1, tls=True, user="app"), login=PASSWORD)
    assert isinstance(cluster, blocking.ReplicationGroup) == (rig.mode != "cluster")
    write_through(cluster.url, rig.mode)
    assert cluster.sentinels == cluster.connection_kwargs().get("sentinels", [])
    lines = rig.ok("run", "--name", rig.name, "--url-env", "A_URL", "--url-env", "B_URL", "env").splitlines()
    expected = {**cluster.env, "A_URL": cluster.url, "B_URL": cluster.url}
    assert {f"{name}={value}" for name, value in expected.items()} <= set(lines)

    rig.ok("failover", 1)
    if rig.mode == "cluster":
        cluster.stop(0)
    write_through(cluster.url, rig.mode)
    assert cluster.env["VALKEY_URL"] == f"rediss://{cluster.node(1).address}"
    assert dict(word.split("=") for word in shlex.split(rig.ok("status", "-o", "env"))) == cluster.env
    status = rig.json("status", cluster.url)
    assert status["url"] == f"{cluster.env['VALKEY_URL']}?ssl_ca_certs={cluster.env['VALKEY_CA_FILE']}"
    assert "needle" not in f"{status} {cluster.env} {cluster!r}"
    assert rig.json("delete", cluster.url)["deleted"] == [rig.name]


def test_a_url_is_enough_for_an_external_cluster(processes, tmp_path):
    url = blocking.create(**processes.spec(nodes=2, tls=True), login=PASSWORD).url
    elsewhere = tmp_path / "elsewhere"
    assert blocking.attach(url, runtime="process", state_root=str(elsewhere)).url == url
    for name, *args in (["status", "--json"], ["doctor", "-vv"], ["rebalance"], ["cli", "SET", "a", "1"]):
        result = processes(name, "-c", url, "--state-root", elsewhere, *args)
        assert result.returncode == 0, result.stderr
        assert "needle" not in result.stdout + result.stderr
    wrong = url.replace("needle", "needles")
    assert "needle" not in processes.error(5, "login-failed", "status", wrong, "--state-root", elsewhere)
