"""`url`, `env` and `primary` wait for the primary, but not for a replica."""

import anyio
import psutil
import pytest

from valkey_bootstrap import blocking
from valkey_bootstrap.reconcile.connections import all_nodes
from valkey_bootstrap.reconcile.health_checkers.replication import ReplicationHealthChecker

pytestmark = pytest.mark.servers


def delay_polls(monkeypatch, node, seconds):
    """Delay a node's replies. Return a list that gets the names of the nodes whose polls finish."""
    finished = []
    poll = ReplicationHealthChecker.poll

    async def delayed(checker, name, client):
        await anyio.sleep(seconds if name == node.name else 0)
        view = await poll(checker, name, client)
        finished.append(name)
        return view

    monkeypatch.setattr(ReplicationHealthChecker, "poll", delayed)
    return finished


@pytest.mark.parametrize("mode", ["standalone", "sentinel"])
def test_an_unresponsive_replica_is_not_awaited(processes, monkeypatch):
    group = blocking.create(**processes.spec(replicas=1))
    primary, replica, *_ = group.nodes
    finished = delay_polls(monkeypatch, replica, 60)
    assert group.primary == primary.name
    assert group.url == group.env["VALKEY_URL"] == f"redis://{primary.address}"
    assert replica.name not in finished


def test_a_former_primary_does_not_win_by_responding_first(processes, monkeypatch):
    group = blocking.create(**processes.spec(mode="standalone", replicas=2))
    group.failover(1)
    former, primary, _ = group.nodes
    group.call("REPLICAOF", "NO", "ONE", which=former.index)
    # The replica has this long to name the primary, which is then awaited beyond the grace period.
    monkeypatch.setattr(all_nodes, "GRACE_SECONDS", 1)
    delay_polls(monkeypatch, primary, 2)
    assert group.primary == primary.name


def test_the_promoted_replica_wins_against_a_resumed_primary(processes):
    group = blocking.create(**processes.spec(mode="standalone", replicas=1))
    with group.client() as client:
        former = psutil.Process(client.info()["process_id"])
    group.freeze(0, promote=True)
    former.resume()
    assert [answer.reply[0] for answer in group.call("ROLE")] == ["master", "master"]
    assert group.primary == group.nodes[1].name
