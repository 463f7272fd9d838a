"""`status` and `wait`: which clusters they call healthy, and how `status` names an unfinished change."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import pytest

import valkey_bootstrap
from tests.support.commands.in_memory import InMemoryCli
from valkey_bootstrap import Event, Finding
from valkey_bootstrap.reconcile.rules.views import NodeView, View
from valkey_bootstrap.testing import FakeClient


def change_views(monkeypatch: pytest.MonkeyPatch, change: Callable[[NodeView], NodeView]) -> None:
    """Change what every server reports from now on."""
    real = FakeClient.poll

    async def poll(client: FakeClient) -> View:
        view = await real(client)
        assert isinstance(view, NodeView)
        return change(view)

    monkeypatch.setattr(FakeClient, "poll", poll)


def test_a_cluster_whose_new_replicas_are_syncing_is_healthy_but_not_ready(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    command.ok("--nodes", 6, "--replicas", 1)
    assert command.json("wait")["health"] == "ok"
    change_views(monkeypatch, lambda view: replace(view, link=view.link and "down"))
    assert command.json("status")["health"] == "ok"
    stderr = command.fails(6, "wait", "--timeout", 1)
    assert "link down" in stderr
    assert "valkey3, valkey4, valkey5: replication link is down" in stderr


def test_a_cluster_that_sends_clients_to_loopback_is_not_healthy(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each node sends clients to 127.0.0.1 for itself, and to 10.0.0.1 for the others."""

    def met_itself(view: NodeView) -> NodeView:
        others = {node_id: replace(where, host="10.0.0.1") for node_id, where in view.listed.items()}
        return replace(view, listed={**others, view.id: view.listed[view.id]})

    command.ok("--nodes", 6, "--replicas", 1)
    change_views(monkeypatch, met_itself)
    assert command.json("status")["health"] == "not ok"
    assert "instead of 10.0.0.1:6379" in command.fails(6, "wait", "--timeout", 1)


async def test_an_interrupted_change_is_named_until_it_is_finished(command: InMemoryCli) -> None:
    """The interrupted command has restored all settings, so only the cluster's record shows the change."""
    cluster = await valkey_bootstrap.create(name="shop", runtime="process")

    def interrupt(event: Event) -> None:
        if event.name == "steps.ran":
            raise KeyError

    with pytest.raises(KeyError):
        await cluster.scale(7, observer=interrupt)
    assert "`valkey-bootstrap scale --nodes 7 -c shop`" in (await cluster.status()).unfinished
    await cluster.scale(7)
    assert not (await cluster.status()).unfinished


def test_the_error_of_wait_has_the_permanent_cause_and_its_repair(command: InMemoryCli, monkeypatch) -> None:
    async def permanent_findings(*_):
        return [
            Finding("valkey1", "replica-login", "cannot log in", "correct it"),
            Finding("valkey0", "replica-login", "was repaired meanwhile", "do nothing"),
            Finding("", "login-refused", "no node accepts the login", "give the password"),
        ]

    command.ok("--nodes", 2, "--replicas", 1)
    change_views(monkeypatch, lambda view: replace(view, link="down") if view.link else view)
    monkeypatch.setattr(
        "valkey_bootstrap.operations.observe.timeout_causes.wait_for_permanent_findings", permanent_findings
    )
    monkeypatch.setattr("valkey_bootstrap.operations.observe.wait.diagnosis_interval", lambda _: 0.001)
    monkeypatch.setattr("valkey_bootstrap.reconcile.stalls.stall_seconds", lambda _: 0.001)
    warnings, _, error = command.fails(6, "wait", "--timeout", 1).partition("error: ")
    assert warnings.count("valkey1: cannot log in; correct it") == 1
    assert error.startswith("the cluster is not healthy after 1 s")
    assert "cannot log in" in error
    assert "no node accepts the login" in error
    assert "repaired meanwhile" not in error
    assert "hint: correct it" in error
