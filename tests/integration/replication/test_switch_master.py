"""Running Sentinels learn of role changes by this tool, and tell their clients."""

from contextlib import ExitStack
from functools import partial

import anyio
import pytest
import redis

from tests.support.raw_client import ask
from valkey_bootstrap import blocking
from valkey_bootstrap.operations.drivers.replication import failover

pytestmark = pytest.mark.parametrize("mode", ["sentinel"])


def run_ids(group):
    return {ask(port, "INFO", "server")["run_id"] for _, port in group.sentinels}


@pytest.mark.sampled("process")
@pytest.mark.parametrize("sentinels", [1, 3])
def test_every_sentinel_publishes_every_change(rig, sentinels):
    group = blocking.create(**rig.spec(sentinels=sentinels, replicas=1))
    with ExitStack() as stack:
        listeners = []
        for host, port in group.sentinels:
            listener = stack.enter_context(stack.enter_context(redis.Redis(host, port, retry=None)).pubsub())
            listener.subscribe("+switch-master")
            assert listener.get_message(timeout=10)["type"] == "subscribe"
            listeners.append(listener)
        for change, primary in [(partial(group.kill, promote=True), 1), (group.heal, 0), (group.failover, 1)]:
            change()
            for listener in listeners:
                assert int(listener.get_message(timeout=10)["data"].split()[-1]) == group.node(primary).address.port
    for _, port in group.sentinels:
        assert len(ask(port, "SENTINEL", "SENTINELS", "mymaster")) == sentinels - 1


def test_only_a_restart_undoes_sentinel_set_and_elections_still_work(processes):
    group = blocking.create(**processes.spec(sentinels=1, replicas=1))
    [(_, port)] = group.sentinels
    ask(port, "SENTINEL", "SET", "mymaster", "down-after-milliseconds", 2000)
    group.failover()
    assert ask(port, "SENTINEL MASTER", "mymaster")["down-after-milliseconds"] == 2000
    with group.killed() as fault:
        assert fault.successors == {"valkey1": "valkey0"}
    group.restart()
    assert ask(port, "SENTINEL MASTER", "mymaster")["down-after-milliseconds"] == 5000


def test_sentinels_that_elect_another_replica_are_restarted(processes, monkeypatch):
    group = blocking.create(**processes.spec())
    processes.fill()
    before = run_ids(group)
    announce = failover.announce_primary

    async def lose_the_race(ctx, sentinels, record):
        await announce(ctx, sentinels, record._replace(primary="valkey2"))
        await announce(ctx, sentinels, record)

    monkeypatch.setattr(failover, "announce_primary", lose_the_race)
    status = group.failover(1)
    assert (status.healthy, status.primary.name) == (True, "valkey1")
    assert run_ids(group).isdisjoint(before)
    assert processes.kept()


def test_a_long_pause_starts_no_election(processes, monkeypatch):
    group = blocking.create(**processes.spec(replicas=1))
    before = run_ids(group)
    await_offset = failover.await_offset

    async def lag_while_monitored(ctx, *args):
        if ctx.running.intersection(ctx.deployment.sentinels):
            await anyio.sleep_forever()
        await await_offset(ctx, *args)

    monkeypatch.setattr(failover, "await_offset", lag_while_monitored)
    assert group.failover().primary.name == "valkey1"
    assert run_ids(group).isdisjoint(before)
    assert "+odown" not in group.logs("valkey-sentinel0")


def test_a_write_after_an_expired_pause_is_kept(processes, monkeypatch):
    group = blocking.create(**processes.spec(replicas=1))
    demote = failover.demote

    async def demote_late(ctx, name, replicaof):
        await ctx.clients.run("valkey1", ("CLIENT", "PAUSE", "500", "WRITE"))
        await ctx.clients.run(name, ("CLIENT", "UNPAUSE"), ("SETRANGE", "late", "9999999", "x"))
        return await demote(ctx, name, replicaof)

    monkeypatch.setattr(failover, "demote", demote_late)
    group.failover()
    assert ask(group.node(1).address.port, "STRLEN", "late") == 10_000_000


@pytest.mark.parametrize("step", ["demote", "assign_roles", "announce_primary"])
def test_start_recovers_from_an_aborted_switchover(processes, monkeypatch, step):
    group = blocking.create(**processes.spec())
    processes.fill()

    async def abort(*_):
        raise InterruptedError

    monkeypatch.setattr(failover, step, abort)
    with pytest.raises(InterruptedError):
        group.failover()
    monkeypatch.undo()
    group.start()
    assert group.status().healthy
    assert processes.kept()
