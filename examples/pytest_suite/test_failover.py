"""Stops a primary, and checks that its replica takes over. The next test gets a complete cluster again."""

import time

import redis
from redis.backoff import NoBackoff
from redis.cluster import RedisCluster
from redis.retry import Retry

from valkey_bootstrap.blocking import Cluster


def test_a_replica_takes_over_with_the_data(valkey_clean_cluster: Cluster, valkey_cluster_client: RedisCluster) -> None:
    node = valkey_cluster_client.get_node_from_key("key")
    assert node is not None
    (lost,) = (each.name for each in valkey_clean_cluster.nodes if each.addresses.host.port == node.port)
    (heir,) = (each.index for each in valkey_clean_cluster.status().nodes if each.primary == lost)

    # No retries, since the server does not answer after its shutdown.
    with redis.Redis(host=node.host, port=node.port, retry=Retry(NoBackoff(), 0)) as primary:
        # WAIT only waits for the writes of its own connection.
        primary.set("key", "before")
        assert primary.wait(1, 5000) == 1, "the replica does not have the key"
        primary.shutdown(nosave=True)
    deadline = time.monotonic() + 30
    while valkey_clean_cluster.status().nodes[heir].role != "primary":
        assert time.monotonic() < deadline, "no replica took over"

    assert valkey_cluster_client.get("key") == b"before"
    assert valkey_cluster_client.set("key", "after")
