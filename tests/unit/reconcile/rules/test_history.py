"""The incidents that the screen of `status --watch` derives from a series of polls."""

from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.rules.history import History
from valkey_bootstrap.reconcile.rules.views import ClusterView, Peer, PollFailure

ALL = ((0, 16383),)


def node(*slots, replica=False, run="first"):
    flags = frozenset({"slave" if replica else "master"})
    return ClusterView(
        "id", "valkey", (9, 1, 0), run_id=run, peers={"id": Peer("id", Address("", 1), 2, flags, None, True, 1, slots)}
    )


def incidents(*polls):
    history = History()
    for second, views in enumerate(polls):
        served = any(isinstance(view, ClusterView) and view.myself.slots for view in views.values())
        history.add(second, views, serving=served)
    return [incident.text for incident in history.incidents]


def test_a_dead_primary_is_replaced_and_comes_back():
    assert incidents(
        {"a": node(*ALL), "b": node(replica=True)},
        {"a": PollFailure(""), "b": node(replica=True)},
        {"a": PollFailure(""), "b": node(replica=True)},
        {"a": PollFailure(""), "b": node(*ALL)},
        {"a": node(*ALL), "b": node(*ALL)},
        {"a": node(replica=True), "b": node(*ALL)},
        {"a": node(*ALL), "b": node(replica=True, run="second")},
    ) == [
        "a stopped responding; b took over after 2.0 s",
        "all slots are served again after 2.0 s",
        "a is responding again after 3.0 s",
        "b has restarted",
        "b failed over to a",
    ]


def test_a_move_in_parts_is_one_incident_although_both_nodes_claim_some_slots():
    assert incidents(
        {"a": node(*ALL)},
        {"a": node(*ALL), "b": node()},
        {"a": node((10, 16383)), "b": node((0, 19))},
        {"a": node((15, 16383)), "b": node((0, 19))},
        {"b": node(*ALL)},
    ) == ["b has started", "16384 slots moved from a to b", "a left the cluster"]
