"""Consecutive formations, all of which must converge.

VALKEY_BOOTSTRAP_TESTS_SOAK sets how many. If it is set, the machine must be idle: no node may be flagged as failing.
"""

from __future__ import annotations

import os
import re

import pytest

import valkey_bootstrap
from tests.support.commands.real import Command
from tests.support.engine.containers import ContainerRig, image_of
from tests.support.raw_client import ClusterNodesLine, nodes_known_to
from tests.support.server_logs import FORBIDDEN_LOG_PATTERN
from valkey_bootstrap.planning.slots import format_ranges

pytestmark = [pytest.mark.servers, pytest.mark.slow]

COUNT = int(os.environ.get("VALKEY_BOOTSTRAP_TESTS_SOAK", "3"))
CONTAINER_COUNT = int(os.environ.get("VALKEY_BOOTSTRAP_TESTS_SOAK", "2"))
SECONDS = 60
FLAGGED = re.compile(r"as failing|FAIL message|state changed: fail|failover", re.IGNORECASE)
FORBIDDEN = (
    (FORBIDDEN_LOG_PATTERN, FLAGGED) if "VALKEY_BOOTSTRAP_TESTS_SOAK" in os.environ else (FORBIDDEN_LOG_PATTERN,)
)


@pytest.mark.thorough
@pytest.mark.timeout(120 + 15 * COUNT)
async def test_formations_in_a_row(command: Command) -> None:
    took = []
    for _ in range(COUNT):
        timeline = valkey_bootstrap.Timeline()
        cluster = await valkey_bootstrap.create(
            nodes=12, replicas=1, runtime="process", state_root=str(command.root), observer=timeline, timeout=SECONDS
        )
        assert_every_view_is_the_plan(cluster)
        await assert_logs_are_clean(cluster)
        last = timeline.phases[-1]
        took.append(last.started + last.seconds)
        await cluster.delete()
        command.assert_nothing_left()
    print(f"{COUNT} formations: {min(took):.2f} to {max(took):.2f} s, mean {sum(took) / COUNT:.2f} s")  # noqa: T201


@pytest.mark.thorough
@pytest.mark.docker
@pytest.mark.timeout(120 + 30 * CONTAINER_COUNT)
async def test_formations_in_a_row_in_containers(containers: ContainerRig) -> None:
    took = []
    for _ in range(CONTAINER_COUNT):
        timeline = valkey_bootstrap.Timeline()
        cluster = await valkey_bootstrap.create(
            name=containers.name,
            nodes=6,
            replicas=1,
            runtime="docker",
            image=image_of("valkey-9.1"),
            pull="never",
            base_port="auto",
            observer=timeline,
            timeout=SECONDS,
        )
        assert_every_view_is_the_plan(cluster)
        await assert_logs_are_clean(cluster)
        last = timeline.phases[-1]
        took.append(last.started + last.seconds)
        await cluster.delete()
        containers.assert_nothing_left()
    mean = sum(took) / CONTAINER_COUNT
    print(f"{CONTAINER_COUNT} formations: {min(took):.2f} to {max(took):.2f} s, mean {mean:.2f} s")  # noqa: T201


def assert_every_view_is_the_plan(cluster: valkey_bootstrap.Cluster) -> None:
    """Each node's own CLUSTER NODES, against what was planned: roles, slots, primaries."""
    assert cluster.plan is not None
    name_of = {node.addresses.host.port: node.name for node in cluster.plan.nodes}
    planned = {node.name: (node.role, format_ranges(node.slots), node.primary) for node in cluster.plan.nodes}
    for port in name_of:
        known = nodes_known_to(port)
        names = {line.id: name_of[line.port] for line in known.values()}
        assert {names[line.id]: describe_node(line, names) for line in known.values()} == planned
        assert [line.flags - {"myself", "master", "slave"} for line in known.values()] == [frozenset()] * len(planned)


def describe_node(line: ClusterNodesLine, names: dict[str, str]) -> tuple[str, str, str | None]:
    role = "primary" if "master" in line.flags else "replica"
    return role, ",".join(line.slots), names.get(line.primary)


async def assert_logs_are_clean(cluster: valkey_bootstrap.Cluster) -> None:
    for node in cluster.nodes:
        log = await cluster.logs(node.name)
        assert "Ready to accept connections" in log
        assert [line for line in log.splitlines() if any(each.search(line) for each in FORBIDDEN)] == []
