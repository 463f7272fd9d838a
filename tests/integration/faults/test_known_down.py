"""Commands do not wait for a node that the runtime reports as stopped, frozen or without a network."""

import pytest

from tests.support.commands.rigs import every_mode
from tests.support.raw_client import is_listening
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.reconcile.connections.resp import NodeConnection


@pytest.fixture
def cluster(rig):
    return blocking.create(**rig.spec(nodes=2, replicas=1))


@pytest.fixture
def timeouts(monkeypatch):
    """The errors of all requests that were sent to a server, and got no reply in time."""
    errors = []
    run_raw = NodeConnection.run_raw

    async def record_timeout(self, *commands, **options):
        try:
            return await run_raw(self, *commands, **options)
        except Unreachable as error:
            if error.code in ("no-answer", "no-connection") and error.state == "unknown":
                errors.append(error)
            raise

    monkeypatch.setattr(NodeConnection, "run_raw", record_timeout)
    return errors


@every_mode
@pytest.mark.parametrize("fault", ["kill", "freeze"])
@pytest.mark.sampled("docker-kill-cluster", "docker-freeze-standalone", "process-freeze-cluster")
def test_no_request_times_out(cluster, fault, timeouts, tmp_path):
    seed = tmp_path / "seed.txt"
    seed.write_text("SET greeting hello\n")
    getattr(cluster, fault)(1, wait=False)
    events = []
    assert not cluster.status().healthy
    assert [bool(result.error) for result in cluster.call("PING")] == [False, True]
    cluster.wait(serving=True)
    assert cluster.load(seed, observer=events.append).commands == 1
    assert cluster.save(tmp_path / "backup").keys == 1
    assert not cluster.doctor().healthy
    assert timeouts == []
    assert not [event for event in events if "still syncing" in event.fields.get("message", "")]


def test_cli_suggests_healing_a_frozen_server_and_not_a_longer_timeout(processes):
    processes.ok("--mode", "standalone")
    processes.ok("freeze", "--no-wait")
    hint = processes.fails(5, "cli", "PING").partition("hint: ")[2]
    assert "heal" in hint
    assert "--timeout" not in hint


@pytest.mark.docker
def test_a_stopped_container_is_named_and_seen_again_after_docker_start(containers, engine):
    cluster = blocking.create(**containers.spec(nodes=2, replicas=1))
    container = engine.containers.get(containers.node(1))
    container.kill()
    container.wait()
    assert "its container is stopped" in containers("call", "PING").stdout
    assert "its container is stopped" in str(cluster.call("PING")[1].error)

    container.start()
    until(lambda: is_listening(cluster.node(1).address.port))
    until(lambda: [result.reply for result in cluster.call("PING")] == ["PONG", "PONG"])
