"""Keys that a snapshot protects from eviction are protected again. The replies were recorded from Redis 8.12.2."""

import pytest

from valkey_bootstrap.data.snapshot import Key
from valkey_bootstrap.data.snapshot_summary import SnapshotSummary
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.transfer.restore import protect_keys
from valkey_bootstrap.planning.slots import SLOTS
from valkey_bootstrap.reconcile.connections.base import ServerError

SUMMARY = SnapshotSummary(
    no_evict=[Key(database, name, 0, 0, 0, 0, b"", no_evict=True) for database, name in ((0, b"a"), (2, b"b"))]
)


class RecordedPrimaries:
    """Two primaries that give `reply` to each `BLESS`. `b` belongs to the first one, and `a` to the second."""

    def __init__(self, reply):
        self.owner_of = ["first"] * (SLOTS // 2) + ["second"] * (SLOTS // 2)
        self.reply = reply
        self.received = {}

    async def send(self, commands):
        self.received.update(commands)
        return {name: [b"OK", self.reply] for name in commands}


@pytest.mark.parametrize("reply", [1, 0, ServerError("ERR no such key")], ids=["new", "repeated", "expired"])
async def test_each_key_is_protected_on_its_primary_and_in_its_database(reply):
    primaries = RecordedPrimaries(reply)
    await protect_keys(primaries, SUMMARY)
    assert primaries.received == {
        "first": [("SELECT", "2"), ("BLESS", "SET", b"b", "NO-EVICT")],
        "second": [("SELECT", "0"), ("BLESS", "SET", b"a", "NO-EVICT")],
    }


async def test_a_key_that_stays_unprotected_fails_the_load():
    primaries = RecordedPrimaries(ServerError("NOPERM User app has no permissions to run the 'bless|set' command"))
    with pytest.raises(NodeFailed, match="did not protect a key from eviction: NOPERM"):
        await protect_keys(primaries, SUMMARY)
