"""After a power cut, the AOF with the most writes is loaded or kept, wherever the servers last rewrote theirs."""

from hypothesis import given
from hypothesis import strategies as st

from valkey_bootstrap.reconcile.rules.choose_primary import ShardState, choose_primary, files_to_keep
from valkey_bootstrap.reconcile.rules.data_files import DataFiles

REPEATED = (b"INCR counter\r\n", b"SET large %b\r\n" % (b"x" * 2000))


@st.composite
def shards(draw):
    """Return the AOFs of two servers, and how many writes each has. Some writes repeat, but not the newest one."""
    kinds = draw(st.lists(st.sampled_from([None, *REPEATED]), min_size=2, max_size=12))
    lengths = {name: draw(st.integers(1, len(kinds))) for name in "pr"}
    writes = [
        kind if kind and number != max(lengths.values()) else b"SET key%d %b\r\n" % (number, b"y" * 400)
        for number, kind in enumerate(kinds, start=1)
    ]
    files = {}
    for name, length in lengths.items():
        rewritten = draw(st.integers(0, length))
        files[name] = DataFiles(
            ("aof",),
            has_data=True,
            tail=b"".join(writes[rewritten:length]),
            has_earlier_data=rewritten > 0,
            rewritten_at=rewritten,
            # A power cut may keep the time of a write that it loses.
            written_at=draw(st.sampled_from([length, len(writes)])),
        )
    return files, lengths


@given(shards())
def test_no_write_is_overwritten(shard):
    files, lengths = shard
    state = ShardState("p", {}, files=files, has_crashed=True)
    primary = choose_primary(state)
    survivors = [primary, *files_to_keep(state, primary, files)]
    assert max(lengths[name] for name in survivors) == max(lengths.values())
