"""A topology change queries and plans no more than it needs."""

from __future__ import annotations

from unittest.mock import Mock

from valkey_bootstrap.operations.reshape import managed


def test_only_a_change_that_starts_servers_is_surveyed_and_planned(command, monkeypatch):
    command.ok("--nodes", 6, "--replicas", 1)
    survey, build_plan = Mock(wraps=managed.survey), Mock(wraps=managed.build_plan)
    monkeypatch.setattr(managed, "survey", survey)
    monkeypatch.setattr(managed, "build_plan", build_plan)
    command.ok("reshard", "--to", "valkey1", "--count", 10)
    assert (survey.call_count, build_plan.call_count) == (0, 0)
    command.ok("add-node")
    assert (survey.call_count, build_plan.call_count) == (1, 1)


def test_a_change_without_a_plan_keeps_the_record(command):
    command.ok("--nodes", 6, "--replicas", 1, "--zones", "a,b", "--set", "cluster-node-timeout=7000")
    before = command.json("list")
    command.ok("reshard", "--to", "valkey1", "--count", 10)
    assert command.json("list") == before
    command.ok("--nodes", 6, "--replicas", 1, "--zones", "a,b", "--set", "cluster-node-timeout=7000")
