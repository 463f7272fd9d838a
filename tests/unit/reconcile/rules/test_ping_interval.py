"""How often nodes ping each other while a cluster forms, and which ones have to ping now."""

from __future__ import annotations

from dataclasses import replace

from tests.support.simulated_formation import settle
from tests.support.step_simulation import simulation_of
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.ping_interval import (
    FAST_GOSSIP,
    MAX_FAST_CONTAINERS,
    MAX_FAST_NODES,
    SLOW_GOSSIP,
    SLOW_SECONDS,
    GossipTiming,
    initial_timing,
    is_overloaded,
    nodes_awaiting_timeout,
    select_pingers,
)
from valkey_bootstrap.reconcile.rules.views import NodeView

PLAN = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed())


def formed() -> dict[str, NodeView]:
    simulation = simulation_of(PLAN.nodes)
    settle(PLAN, simulation)
    views = simulation.views()
    return {name: view for name, view in views.items() if isinstance(view, NodeView)}


def with_wrong_line(views: dict[str, NodeView], by: str, about: str, **wrong: object) -> dict[str, NodeView]:
    """Return the views with one wrong line: what one node says about another."""
    peers = dict(views[by].peers)
    peer = peers[views[about].id]
    peers[peer.id] = replace(peer, **wrong)  # type: ignore[arg-type]
    return {**views, by: replace(views[by], peers=peers)}


def test_small_clusters_ping_fast_and_large_ones_slowly() -> None:
    assert [initial_timing(count) for count in (3, 24, MAX_FAST_NODES + 1, 200)] == [
        FAST_GOSSIP,
        FAST_GOSSIP,
        SLOW_GOSSIP,
        SLOW_GOSSIP,
    ]
    assert initial_timing(MAX_FAST_NODES) == GossipTiming(FAST_GOSSIP.ping, 2 * FAST_GOSSIP.timeout)


def test_servers_that_cannot_be_told_to_ping_slow_down_sooner() -> None:
    paces = [
        initial_timing(count, has_ping_interval=False)
        for count in (MAX_FAST_NODES // 4, MAX_FAST_NODES // 2, MAX_FAST_NODES // 2 + 1)
    ]
    assert paces == [FAST_GOSSIP, GossipTiming(FAST_GOSSIP.ping, 2 * FAST_GOSSIP.timeout), SLOW_GOSSIP]


def test_slow_replies_and_failing_peers_indicate_overload() -> None:
    views = formed()
    assert not is_overloaded(check_converged(views), SLOW_SECONDS)
    assert is_overloaded(check_converged(views), SLOW_SECONDS + 0.01)
    flags = frozenset({"master", "fail?"})
    assert is_overloaded(check_converged(with_wrong_line(views, "valkey1", "valkey0", flags=flags)), 0.0)


def test_no_node_has_to_ping_if_all_agree() -> None:
    assert select_pingers(formed(), check_converged(formed())) == ()


def test_a_node_that_another_one_shows_wrong_has_to_ping() -> None:
    views = with_wrong_line(formed(), "valkey1", "valkey0", slots=())
    views = with_wrong_line(views, "valkey3", "valkey2", primary=None, flags=frozenset({"master"}))
    assert select_pingers(views, check_converged(views)) == ("valkey0", "valkey2")


def test_a_node_that_does_not_know_all_others_has_to_ping() -> None:
    views = formed()
    peers = {key: peer for key, peer in views["valkey3"].peers.items() if key != views["valkey1"].id}
    views = {**views, "valkey3": replace(views["valkey3"], peers=peers)}
    assert select_pingers(views, check_converged(views)) == ("valkey3",)


def test_a_hidden_replica_has_to_ping_as_soon_as_its_link_is_up() -> None:
    views = formed()
    hidden = views["valkey2"].id
    listed = {key: where for key, where in views["valkey0"].listed.items() if key != hidden}
    views = {**views, "valkey0": replace(views["valkey0"], listed=listed)}
    assert select_pingers(views, check_converged(views)) == ("valkey2",)
    views = {**views, "valkey2": replace(views["valkey2"], offset=0)}
    also_misjudged = with_wrong_line(views, "valkey1", "valkey3", primary=None, flags=frozenset({"master"}))
    assert select_pingers(also_misjudged, check_converged(also_misjudged)) == ("valkey3", "valkey2"), (
        "it needs time to get an offset"
    )
    views = {**views, "valkey2": replace(views["valkey2"], link="down")}
    assert select_pingers(views, check_converged(views)) == ()


def test_no_node_has_to_ping_while_links_are_missing() -> None:
    views = with_wrong_line(formed(), "valkey1", "valkey0", slots=())
    views = with_wrong_line(views, "valkey2", "valkey3", connected=False)
    assert select_pingers(views, check_converged(views)) == ()
    assert nodes_awaiting_timeout(views, check_converged(views)) == ()


def test_primaries_get_a_low_timeout_if_only_their_own_ok_is_missing() -> None:
    views = formed()
    late = {name: replace(view, state="fail") for name, view in views.items() if name in ("valkey0", "valkey2")}
    views = {**views, **late}
    assert nodes_awaiting_timeout(views, check_converged(views)) == ("valkey0",)
    views = with_wrong_line(views, "valkey1", "valkey3", primary=None, flags=frozenset({"master"}))
    assert nodes_awaiting_timeout(views, check_converged(views)) == ()


def test_a_node_that_still_flags_one_that_responds_gets_a_low_timeout() -> None:
    views = with_wrong_line(formed(), "valkey1", "valkey0", flags=frozenset({"master", "fail"}))
    assert select_pingers(views, check_converged(views)) == ("valkey1",)
    assert nodes_awaiting_timeout(views, check_converged(views)) == ("valkey1",)
    suspected = with_wrong_line(views, "valkey3", "valkey0", flags=frozenset({"master", "fail?"}))
    assert nodes_awaiting_timeout(suspected, check_converged(suspected)) == (), "the low timeout would make it worse"


def test_containers_slow_down_sooner() -> None:
    assert initial_timing(MAX_FAST_CONTAINERS, containers=True) == FAST_GOSSIP
    assert initial_timing(MAX_FAST_CONTAINERS + 1, containers=True) == SLOW_GOSSIP
