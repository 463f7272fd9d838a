"""Judges whether clients can write to every slot now. Lost replicas do not matter for that."""

from __future__ import annotations

from collections.abc import Mapping

from valkey_bootstrap.planning.slots import expand, gaps, slots_text
from valkey_bootstrap.reconcile.rules.views import NO_NAME, Views, answering_nodes, nameless


def unserved(views: Views, refused: Mapping[str, str]) -> str:
    """Return why some slots take no writes, "" if every slot has a primary that accepts them. See `refused_writes`."""
    if refused:
        name, reason = next(iter(refused.items()))
        return f"{name} refuses writes: {reason}"
    answers = answering_nodes(views)
    nodes = [view for view in answers.values() if view.myself.role == "primary" and view.state == "ok"]
    # One that has moved reports ok for a while, and sends clients to the old addresses of the others.
    serving = [view.myself for view in nodes if view.links or view.alone]
    free = gaps([pair for node in serving for pair in node.slots])
    if free:
        return f"no primary accepts writes for {slots_text(expand(free))}"
    lost = [name for name in nameless(answers) if answers[name].myself.slots]
    if lost:
        return f"clients of {lost[0]} are sent to the host `{NO_NAME}`"
    return ""
