"""A corrupt or missing `nodes.conf` is rebuilt from that of another node."""

from __future__ import annotations

import pytest

from valkey_bootstrap.reconcile.rules.rebuild_nodes_conf import is_valid_nodes_conf, rebuild_nodes_conf

ONE, TWO = "1" * 40, "2" * 40


def nodes_file(epoch, slots="0-99 200"):
    return (
        f"{ONE} 127.0.0.1:0@17000,,tls-port=7000 myself,master - 0 0 1 connected 100-199 [100->-{TWO}]\n"
        f"{TWO} 127.0.0.1:0@17001,,tls-port=7001 master,fail - 17 15 2 disconnected {slots}\n"
        f"vars currentEpoch {epoch} lastVoteEpoch 0\n"
    ).encode()


def test_the_server_gets_its_id_and_its_slots_but_nothing_that_only_the_other_has_seen():
    assert rebuild_nodes_conf(17001, [nodes_file(2)]).decode().splitlines() == [
        f"{ONE} 127.0.0.1:0@17000,,tls-port=7000 master - 0 0 1 connected 100-199",
        f"{TWO} 127.0.0.1:0@17001,,tls-port=7001 myself,master - 0 0 2 connected 0-99 200",
        "vars currentEpoch 2 lastVoteEpoch 2",
    ]


def test_the_latest_intact_file_counts():
    assert b"connected 7\n" in rebuild_nodes_conf(
        17001, [nodes_file(2), nodes_file(3, "7"), nodes_file(4, "8") + b"junk"]
    )


def test_a_node_that_no_other_knows_gets_no_file():
    assert rebuild_nodes_conf(17002, [nodes_file(2)]) == b""


@pytest.mark.parametrize(
    "content", [b"", b"junk\n", nodes_file(2)[:150], bytes(300), nodes_file(2).partition(b"\n")[2]]
)
def test_corrupt_files(content):
    assert not is_valid_nodes_conf(content)
