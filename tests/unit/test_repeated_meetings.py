"""Two nodes that were introduced again get time to open their links, before they are introduced once more."""

from __future__ import annotations

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.loop import MEETING_SECONDS, Loop
from valkey_bootstrap.reconcile.rules.commands import Meet


def meet(node: str, peer: str, *, again: bool = True) -> Meet:
    return Meet(node, peer, Address("127.0.0.1", 7000), 17000, again=again)


def test_a_pair_is_left_alone_in_both_directions(monkeypatch):
    now = 100.0
    monkeypatch.setattr("anyio.current_time", lambda: now)
    loop = Loop(None, None, None)
    loop._note_meetings([meet("a", "b"), meet("a", "c", again=False)])
    wanted = [meet("a", "b"), meet("b", "a"), meet("c", "a")]
    assert [step.node for step in loop._due(wanted)] == ["c"]
    now += MEETING_SECONDS
    assert loop._due(wanted) == wanted
