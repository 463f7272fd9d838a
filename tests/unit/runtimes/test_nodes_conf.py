"""Repairs of a server's `nodes.conf`."""

from __future__ import annotations

from valkey_bootstrap.runtimes.nodes_conf import repair_shard_ids

PRIMARY, REPLICA, ALONE = "a" * 40, "b" * 40, "c" * 40
FILE = """\
{replica} 127.0.0.1:6382@16382,,tls-port=0,shard-id={of_replica} myself,slave {primary} 0 0 2 connected
{primary} 127.0.0.1:6379@16379,shop.test,shard-id={of_primary} master - 0 1797533477305 2 connected 0-5460
{alone} 127.0.0.1:6380@16380 master - 0 1797533477305 3 disconnected 5461-10922
vars currentEpoch 6 lastVoteEpoch 0
"""


def nodes_file(of_replica: str) -> bytes:
    return FILE.format(
        primary=PRIMARY, replica=REPLICA, alone=ALONE, of_primary="1" * 40, of_replica=of_replica
    ).encode()


def test_a_replica_gets_the_shard_id_of_its_primary() -> None:
    assert repair_shard_ids(nodes_file("2" * 40)) == nodes_file("1" * 40)


def test_a_consistent_file_stays_as_it_is() -> None:
    assert repair_shard_ids(nodes_file("1" * 40)) == nodes_file("1" * 40)
    assert repair_shard_ids(b"") == b""
