"""The pure rules also work if nodes were polled at different moments, or contradict each other."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from hypothesis import assume, given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from tests.support.simulated_formation import settle
from tests.support.step_simulation import run_step, simulation_of
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.commands import AdvanceOffset, FirstWrite, Step
from valkey_bootstrap.reconcile.rules.convergence import check_converged, layout_mismatches, summarize
from valkey_bootstrap.reconcile.rules.next_steps import Goal, next_steps
from valkey_bootstrap.reconcile.rules.ping_interval import is_overloaded, nodes_awaiting_timeout, select_pingers
from valkey_bootstrap.reconcile.rules.views import NodeView, Peer, PollFailure, View, Views
from valkey_bootstrap.testing.simulation import Refused, Simulation

quick = examples(30)

HARMLESS = (
    "Unknown node", "Node config epoch is already non-zero", "The user can assign a config epoch only",
    "Can't replicate", "I can only replicate", "To set a master the node must be empty",
)  # fmt: skip
"""Prefixes of the errors with which servers refuse a step that has already been done."""


@st.composite
def plans(draw: st.DrawFn, *, least: int = 1) -> Plan:
    share = draw(st.integers(0, 2))
    nodes = draw(st.integers(max(least, share + 1), 6))
    return build_plan(ClusterSpec(nodes=nodes, replicas=share), Site.assumed())


def history(plan: Plan) -> list[Views]:
    """Return the nodes' views after each step of their formation."""
    simulation = simulation_of(plan.nodes)
    moments = [simulation.views()]
    for _ in range(20):
        steps = next_steps(Goal(plan.nodes), simulation.views()).steps
        for step in steps:
            run_step(simulation, step)
            moments.append(simulation.views())
        moments.append(simulation.views())
        if not steps and check_converged(moments[-1]).healthy:
            return moments
    raise AssertionError("it does not end")


def lagging(draw: st.DataObject, plan: Plan, moments: Sequence[Views]) -> Views:
    """Draw views in which each node responded at a different moment. One may not have responded at all."""
    views: dict[str, View] = {}
    for node in plan.nodes:
        at = draw.draw(st.integers(0, len(moments) - 1), label=node.name)
        views[node.name] = moments[at][node.name]
    for name in draw.draw(st.sets(st.sampled_from([node.name for node in plan.nodes]), max_size=1), label="silent"):
        views[name] = PollFailure("does not respond in time")
    return views


def run_all_rules(plan: Plan, views: Views) -> None:
    """Check that every rule can deal with these views."""
    report = check_converged(views, plan.announced)
    summarize(report, len(plan.nodes))
    for text in report.by_node().values():
        assert text
    if report.layout is not None:
        layout_mismatches(report.layout, plan.layout)
    named = {*select_pingers(views, report), *nodes_awaiting_timeout(views, report)}
    assert named <= views.keys()
    is_overloaded(report, 0.0)


@quick
@given(plans(), st.data())
def test_views_of_different_moments_are_healthy_only_if_they_could_be_of_one(plan: Plan, data: st.DataObject) -> None:
    moments = history(plan)
    views = lagging(data, plan, moments)
    run_all_rules(plan, views)
    if check_converged(views).healthy:
        # Then there was one moment at which the nodes reported these peers, states and links.
        assert any(all(map(same, views.values(), moment.values())) for moment in moments)


def same(one: View, other: View) -> bool:
    assert isinstance(one, NodeView)
    assert isinstance(other, NodeView)
    return (one.peers, one.state, one.link) == (other.peers, other.state, other.link)


@quick
@given(plans(), st.data())
def test_steps_based_on_stale_views_do_no_harm(plan: Plan, data: st.DataObject) -> None:
    """Servers refuse these steps, or the steps have no effect. The next poll leads to the planned cluster."""
    moments = history(plan)
    now = data.draw(st.integers(0, len(moments) - 1), label="now")
    simulation = at_moment(plan, now)
    stale = lagging(data, plan, moments[: now + 1])
    for step in next_steps(Goal(plan.nodes), stale).steps:
        run_refusable(simulation, step)
    settle(plan, simulation)
    simulation.views()
    report = check_converged(simulation.views())
    assert report.healthy, report.by_node()
    assert report.layout is not None
    assert not layout_mismatches(report.layout, plan.layout)


def at_moment(plan: Plan, now: int) -> Simulation:
    """Return the servers as they were at a moment of `history`."""
    simulation = simulation_of(plan.nodes)
    done = 0
    while done < now:
        steps = next_steps(Goal(plan.nodes), simulation.views()).steps
        if not steps:
            break
        for step in steps[: now - done]:
            run_step(simulation, step)
            simulation.views()
        done += len(steps) + 1
    return simulation


def run_refusable(simulation: Simulation, step: Step) -> None:
    text = HARMLESS[0]
    try:
        run_step(simulation, step)
    except Refused as refused:
        text = str(refused)
    assert text.startswith(HARMLESS) or "is already busy" in text, (step, text)


@quick
@given(plans(least=2), st.data())
def test_a_contradiction_between_two_nodes_is_an_issue(plan: Plan, data: st.DataObject) -> None:
    views = dict(history(plan)[-1])
    name = data.draw(st.sampled_from(sorted(views)), label="who")
    view = views[name]
    assert isinstance(view, NodeView)
    about = data.draw(st.sampled_from(sorted(view.peers)), label="about")
    peer = view.peers[about]
    wrong = data.draw(st.sampled_from(contradictions(peer, view)), label="wrong")
    assume(wrong != peer)
    views[name] = replace(view, peers={**view.peers, about: wrong})
    assert not check_converged(views).healthy
    run_all_rules(plan, views)


def contradictions(peer: Peer, view: NodeView) -> list[Peer]:
    other = next((key for key in view.peers if key != peer.id), None)
    role = "slave" if peer.role == "primary" else "master"
    kept = peer.flags - {"master", "slave"}
    return [
        replace(peer, slots=() if peer.slots else ((0, 5),)),
        replace(peer, flags=kept | {role}, primary=other if role == "slave" else None, slots=()),
        *([replace(peer, connected=False), replace(peer, flags=peer.flags | {"fail?"})] if peer.id != view.id else []),
    ]


@quick
@given(plans())
def test_external_servers_keep_their_functions_and_advance_their_offset_only_before_their_first_write(
    plan: Plan,
) -> None:
    for views in history(plan):
        for step in next_steps(Goal(plan.nodes), views).steps:
            view = views[step.node]
            assert isinstance(view, NodeView)
            assert not isinstance(step, FirstWrite)
            if isinstance(step, AdvanceOffset):
                assert view.offset == 0
