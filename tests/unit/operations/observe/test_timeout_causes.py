"""The error after a timeout."""

from __future__ import annotations

from tests.support.simulated_formation import settle
from tests.support.step_simulation import simulation_of
from valkey_bootstrap import ClusterSpec, Site
from valkey_bootstrap.operations.observe.timeout_causes import not_converged_error
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.testing.simulation import Simulation


def planned() -> tuple[Plan, Simulation]:
    spec = ClusterSpec(nodes=3, replicas=0, runtime="process")
    plan = build_plan(spec, Site.assumed(spec))
    return plan, simulation_of(plan.nodes)


def test_the_error_says_for_each_node_what_is_missing() -> None:
    plan, simulation = planned()
    error = not_converged_error(
        plan, simulation.views(), seconds=1.5, causes={"valkey1": "its bus port is shut"}, hint="open it"
    )
    assert str(error) == '"valkey" was not ready after 1.5 s: valkey1: its bus port is shut'
    assert error.nodes["valkey1"].startswith("its bus port is shut; ")
    assert error.cli_hint == "open it"


def test_the_error_says_if_the_cluster_is_ready_by_now() -> None:
    plan, simulation = planned()
    settle(plan, simulation)
    error = not_converged_error(plan, simulation.views(), seconds=1.5, causes={}, hint="")
    assert str(error) == '"valkey" was not ready after 1.5 s: it needed slightly more time'
    assert "--timeout" in error.cli_hint
