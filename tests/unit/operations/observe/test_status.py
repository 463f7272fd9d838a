"""The health of each node in a status."""

from __future__ import annotations

from dataclasses import replace

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.operations.observe.status import make_status
from valkey_bootstrap.operations.state.cluster_state import ClusterState
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Node
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.connections.resp import connector
from valkey_bootstrap.reconcile.deployment import Access, Deployment
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View

PLAN = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed(ClusterSpec(runtime="process")))
NODES = tuple(Node(node.name, node.index, node.host, node.zone, node.addresses) for node in PLAN.nodes)


def reported(name: str, *by: str) -> dict[str, View]:
    """Views of a healthy cluster in which some nodes report another one as failing."""
    views = healthy_views(PLAN)
    failing = views[name]
    assert isinstance(failing, NodeView)
    for each in by:
        view = views[each]
        assert isinstance(view, NodeView)
        peer = view.peers[failing.id]
        views[each] = replace(view, peers={**view.peers, peer.id: replace(peer, flags=peer.flags | {"fail"})})
    return views


def met_at_loopback(name: str) -> dict[str, View]:
    """Views of a healthy cluster on 10.0.0.1, in which one node sends clients to 127.0.0.1 for itself."""
    views = healthy_views(PLAN)
    for each, view in views.items():
        assert isinstance(view, NodeView)
        listed = {
            node_id: where if (each, node_id) == (name, view.id) else replace(where, host="10.0.0.1")
            for node_id, where in view.listed.items()
        }
        views[each] = replace(view, listed=listed)
    return views


def health(views: dict[str, View]) -> dict[str, str]:
    status = make_status(Deployment("valkey", None, Access(connector), NODES), ClusterState(), views)
    assert not status.healthy
    return {node.name: node.health for node in status.nodes}


def test_a_node_that_reports_another_one_as_failing_is_healthy() -> None:
    assert health(reported("valkey3", "valkey0", "valkey1")) == {
        "valkey0": "ok", "valkey1": "ok", "valkey2": "ok", "valkey3": "reported as failing by valkey0, valkey1",
    }  # fmt: skip


def test_a_node_that_does_not_respond_is_reported_once() -> None:
    views = reported("valkey3", "valkey0", "valkey1") | {"valkey3": PollFailure("stopped", state="stopped")}
    assert health(views) == {"valkey0": "ok", "valkey1": "ok", "valkey2": "ok", "valkey3": "stopped"}


def test_a_node_that_met_itself_at_loopback_is_named() -> None:
    views = met_at_loopback("valkey1")
    by_node = health(views)
    assert by_node.pop("valkey1") == "sends clients for valkey1 to 127.0.0.1:6380 instead of 10.0.0.1:6380"
    assert set(by_node.values()) == {"ok"}
    (finding,) = [each for each in diagnose(Evidence(views)) if each.level == "error"]
    assert (finding.node, finding.cause) == ("valkey1", "met-itself")
    assert "`valkey-bootstrap call --node valkey0 CLUSTER MEET " in finding.repair
