"""Which clients keep a cluster from being reused."""

import pytest

from valkey_bootstrap.operations.reuse.fingerprint import _count_waiting_clients

CLIENT = "id=6 addr=127.0.0.1:44768 laddr=127.0.0.1:6379 fd=14 name={name} age=1 idle=1 flags={flags} db=0 cmd={cmd}\n"
"""A line of `CLIENT LIST`, without most of its counters."""


@pytest.mark.parametrize(
    ("name", "flags", "cmd", "waiting"),
    [
        ("", "b", "blpop", 1),
        ("", "P", "subscribe", 1),
        ("worker", "Pt", "ssubscribe", 1),
        ("", "N", "publish", 0),
        ("", "S", "replconf", 0),
        ("sentinel-1f0c1f0c-pubsub", "P", "subscribe", 0),
    ],
)
def test_blocked_and_subscribed_clients_count_except_sentinels(name, flags, cmd, waiting):
    own = CLIENT.format(name="", flags="N", cmd="client|list")
    assert _count_waiting_clients(CLIENT.format(name=name, flags=flags, cmd=cmd) + own) == waiting
