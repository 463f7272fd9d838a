"""Which causes end a command before its deadline, and when waiting may still help."""

from __future__ import annotations

from dataclasses import replace

import pytest

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.doctor.evidence import Evidence, Finding
from valkey_bootstrap.doctor.rules.permanent_failures import find_permanent_failures
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure, View

PLAN = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed())
AUTH_FAILURE = Finding("valkey2", "replica-login", "cannot authenticate to its primary", setting="masterauth")
PORT = Finding("valkey0", "data-port-blocked", "its data port refuses connections")


def without_link(*, copies: bool = False) -> dict[str, View]:
    """The views of a cluster in which valkey2 lacks the data of its primary, valkey1."""
    views = dict(healthy_views(PLAN))
    replica = views["valkey2"]
    assert isinstance(replica, NodeView)
    views["valkey2"] = replace(replica, link="down")
    for name, view in views.items():
        if isinstance(view, NodeView):
            views[name] = replace(view, attached=(replica.myself.address.port,) if copies else ())
    return views


def primary_of(views: dict[str, View], name: str) -> str:
    view = views[name]
    assert isinstance(view, NodeView)
    return next(each for each, other in views.items() if getattr(other, "id", "") == view.myself.primary)


def test_a_cause_that_keeps_nodes_apart_is_certain() -> None:
    views = without_link()
    port = replace(PORT, node=primary_of(views, "valkey2"))
    assert find_permanent_failures(Evidence(views), [AUTH_FAILURE, port]) == [AUTH_FAILURE, port]


@pytest.mark.parametrize(
    "views",
    [
        pytest.param(dict(healthy_views(PLAN)), id="the nodes work together"),
        pytest.param(without_link(copies=True), id="the replica copies data"),
        pytest.param(without_link() | {"valkey3": PollFailure.busy("LOADING")}, id="a server loads its data"),
    ],
)
def test_waiting_may_help(views: dict[str, View]) -> None:
    assert find_permanent_failures(Evidence(views), [AUTH_FAILURE, PORT]) == []


def test_findings_that_keep_no_nodes_apart_do_not_count() -> None:
    views = without_link()
    name = Finding("valkey2", "announce-host-unresolvable", "for clients", setting="cluster-announce-hostname")
    warning = replace(AUTH_FAILURE, level="warning")
    other = replace(PORT, node="valkey3")
    unknown = replace(AUTH_FAILURE, cause="replication-down")
    assert find_permanent_failures(Evidence(views), [name, warning, other, unknown]) == []
