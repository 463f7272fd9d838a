"""Kills a primary, and checks that its replica takes over. The next test gets a complete cluster again."""

from redis.cluster import RedisCluster

from valkey_bootstrap.blocking import Cluster


def test_a_replica_takes_over_with_the_data(valkey_cluster: Cluster, valkey_cluster_client: RedisCluster) -> None:
    valkey_cluster_client.set("key", "before")
    primary = valkey_cluster.node_for_key("key")

    with valkey_cluster.killed(primary):  # waits until the servers have elected a replica
        assert valkey_cluster.node_for_key("key").name != primary.name
        assert valkey_cluster_client.get("key") == b"before"
        assert valkey_cluster_client.set("key", "after")

    assert valkey_cluster_client.get("key") == b"after"
