"""Stop, start and restart: the number of nodes need not be given again, and no key is lost."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial

import anyio
import pytest

import valkey_bootstrap
from tests.support.commands.in_memory import InMemoryCli
from valkey_bootstrap import ClusterSpec, Conflict, Event, NodeFailed, NotConverged, Status, UsageError, blocking
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.reconcile.rules.views import NodeView, View
from valkey_bootstrap.runtimes.base import ControlAction, Record
from valkey_bootstrap.testing import FakeClient

pytestmark = pytest.mark.slow


async def filled(
    memory: InMemoryCli, nodes: int = 6, replicas: int = 1, settings: dict[str, str] | None = None
) -> valkey_bootstrap.Cluster:
    cluster = await valkey_bootstrap.create(
        name="shop", nodes=nodes, replicas=replicas, runtime="process", settings=settings or {}
    )
    memory.fill()
    # Replicas sync when the servers are polled.
    assert (await cluster.status()).healthy
    return cluster


def roles(status: Status) -> dict[str, str]:
    assert status.healthy, status.agreement.doubts
    return {node.name: node.primary or "leads" for node in status.nodes}


async def test_a_stopped_cluster_is_started_as_it_was(command: InMemoryCli) -> None:
    cluster = await filled(command)
    before = roles(await cluster.failover(3))
    await cluster.stop()
    assert not any(command.servers.running(node.name) for node in cluster.nodes)
    assert roles(await (await valkey_bootstrap.attach("shop", runtime="process")).start()) == before
    assert command.kept()


async def test_the_image_of_a_stopped_cluster_is_fetched_again(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    fetched: list[str] = []

    async def fetch(record: Record, _: object) -> None:
        fetched.append(record.name)

    cluster = await filled(command)
    await cluster.stop()
    monkeypatch.setattr(command.runtime, "fetch", fetch)
    await cluster.start(0)
    assert fetched == ["shop"]
    await cluster.start(1)
    assert fetched == ["shop"], "a running server uses it"


async def test_some_nodes_are_stopped_and_started(command: InMemoryCli) -> None:
    cluster = await filled(command)
    node_id = (await cluster.status()).nodes[4].id
    await cluster.stop(node_id[:8], "shop5")
    assert [node.name for node in cluster.nodes if not command.servers.running(node.name)] == ["shop4", "shop5"]
    health = {node.name: node.health for node in (await cluster.status()).nodes if node.health != "ok"}
    assert health == {"shop4": "stopped", "shop5": "stopped"}, "the others are healthy, though they report these two"
    status = await cluster.start(node_id[:8])
    assert [node.name for node in status.nodes if node.health != "ok"], "shop5 is still missing"
    assert (await cluster.start()).healthy


async def test_create_compares_only_what_was_given(command: InMemoryCli) -> None:
    cluster = await filled(command, nodes=8)
    await cluster.stop()
    again = await valkey_bootstrap.create(name="shop", runtime="process")
    assert len(again.nodes) == 8
    with pytest.raises(Conflict) as caught:
        await valkey_bootstrap.create(name="shop", nodes=9, runtime="process")
    assert caught.value.message == 'the cluster "shop" exists, but `nodes` is 8, not 9'
    assert "valkey-bootstrap scale shop --nodes 9" in caught.value.hint
    assert "delete" not in caught.value.hint
    whole = ClusterSpec(name="shop", nodes=9, runtime="process")
    same = await valkey_bootstrap.create(whole, compare=["runtime"])
    assert same.created is not None
    assert (same.created.made, same.created.changed, same.created.status.healthy) == (False, False, True)
    for wrong in ("nodes", ["node"]):
        with pytest.raises(UsageError, match="is not a list of ClusterSpec fields"):
            await valkey_bootstrap.create(whole, compare=wrong)


async def test_a_block_waits_for_an_operation_before_it_deletes_its_cluster(command: InMemoryCli) -> None:
    begun = anyio.Event()

    async def fail() -> None:
        await begun.wait()
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        async with valkey_bootstrap.cluster(nodes=3, runtime="process") as cluster:
            # The first exception ends `gather`, but not the other call.
            await asyncio.gather(cluster.scale(5, observer=lambda _: begun.set()), fail())
    assert not await command.runtime.inventory()


async def test_a_replica_is_started_while_its_primary_is_stopped(command: InMemoryCli) -> None:
    cluster = await filled(command)
    await cluster.stop()
    status = await cluster.start(3, timeout=5)
    assert [node.name for node in status.nodes if node.health != "stopped"] == ["shop3"]


@pytest.mark.parametrize("nodes", [2, 6])
async def test_replicas_replace_a_primary_that_lost_its_data_before_it_starts(command: InMemoryCli, nodes: int) -> None:
    cluster = await filled(command, nodes)
    await cluster.stop()
    command.servers.remove("shop0")
    status = await cluster.start()
    assert roles(status)["shop0"] != "leads"
    assert command.kept()


@pytest.mark.parametrize("node", [0, 3])
async def test_a_single_node_that_lost_its_data_joins_again(command: InMemoryCli, node: int) -> None:
    cluster = await filled(command)
    await cluster.stop(node)
    command.servers.remove(f"shop{node}")
    assert roles(await cluster.start(node, timeout=5))[f"shop{node}"] != "leads"
    assert command.kept()


async def test_a_node_that_joins_again_does_not_change_the_node_timeout_of_those_that_serve_clients(
    command: InMemoryCli,
) -> None:
    cluster = await filled(command)
    await cluster.stop(3)
    command.servers.remove("shop3")
    before = len(command.servers.journal)
    assert (await cluster.start()).healthy
    sent = [words for _, words in command.servers.journal[before:] if words[:2] == ("CONFIG", "SET")]
    changed = {key for words in sent for key in words[2::2]}
    assert changed == {"cluster-ping-interval", "repl-diskless-sync-delay"}


@pytest.mark.parametrize("nodes", [2, 6])
@pytest.mark.parametrize(("action", "settings"), [("kill", {}), ("stop", {"save": ""})])
async def test_replicas_replace_a_primary_that_saves_too_little(
    command: InMemoryCli, nodes: int, action: ControlAction, settings: dict[str, str]
) -> None:
    cluster = await filled(command, nodes, settings={"appendonly": "no", **settings})
    await command.runtime.control("shop", "shop0", action)
    assert roles(await cluster.start())["shop0"] != "leads"
    assert command.kept()


async def test_a_replica_that_was_never_in_sync_does_not_win_over_a_snapshot(command: InMemoryCli) -> None:
    cluster = await filled(command, 2, settings={"appendonly": "no"})
    await cluster.stop(0)
    replica = command.servers.simulation.nodes["shop1"]
    replica.offset, replica.data = 0, {}
    assert roles(await cluster.start())["shop0"] == "leads"
    assert command.kept()


async def test_a_replica_with_an_old_snapshot_is_not_promoted(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await filled(command, 2, settings={"appendonly": "no"})
    await cluster.stop(0)
    real = FakeClient.poll

    async def poll(client: FakeClient) -> View:
        view = await real(client)
        return replace(view, synced=False) if isinstance(view, NodeView) else view

    monkeypatch.setattr(FakeClient, "poll", poll)
    assert roles(await cluster.start())["shop0"] == "leads"


async def test_a_stopped_cluster_without_aof_is_started_as_it_was(command: InMemoryCli) -> None:
    cluster = await filled(command, settings={"appendonly": "no"})
    before = roles(await cluster.status())
    await cluster.stop()
    assert roles(await cluster.start()) == before
    assert command.kept()


@pytest.mark.parametrize("nodes", [2, 6])
async def test_a_node_that_lost_its_data_does_not_start_while_its_replica_is_unresponsive(
    command: InMemoryCli, nodes: int
) -> None:
    cluster = await filled(command, nodes)
    replica = next(node.name for node in (await cluster.status()).nodes if node.primary == "shop0")
    await cluster.stop(0)
    command.servers.remove("shop0")
    command.servers[replica].hangs = True
    with pytest.raises(Conflict) as caught:
        await cluster.start()
    assert caught.value.message == f"{replica} may have the last copy of the keys of shop0, but does not respond"
    assert caught.value.hint == "see why: `valkey-bootstrap doctor shop`"
    command.servers[replica].hangs = False
    assert (await cluster.start()).healthy
    assert command.kept()


async def test_a_started_primary_serves_its_slots_when_the_command_returns(command: InMemoryCli) -> None:
    cluster = await filled(command, 3, 0)
    await cluster.stop(0)
    assert (await cluster.status()).nodes[0].health == "stopped"
    # The others report it as failing for this long.
    command.servers.hold_gossip(looks=30)
    assert (await cluster.start(0)).healthy


async def test_a_node_that_lost_its_data_does_not_start_alone(command: InMemoryCli) -> None:
    """Its replica would copy the empty node, and the last copy of its keys would be gone."""
    cluster = await filled(command)
    await cluster.stop()
    command.servers.remove("shop0")
    with pytest.raises(Conflict, match=r"last copy .* shop0") as caught:
        await cluster.start(0)
    assert "`valkey-bootstrap start shop`" in caught.value.hint
    assert not command.servers.running("shop0")
    assert (await cluster.start()).healthy
    assert command.kept()


@pytest.mark.parametrize("nodes", [1, 6])
async def test_servers_whose_files_were_deleted_are_not_restarted(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch, nodes: int
) -> None:
    """They have the only copy of their keys in memory, and exit as soon as the cluster changes."""
    cluster, inventory = await filled(command), command.runtime.inventory
    gone = frozenset(f"shop{index}" for index in range(nodes))

    async def without_files(name: str | None = None) -> list[Record]:
        # The process is not found without its directory.
        return [replace(record, empty=gone, running=record.running - gone) for record in await inventory(name)]

    monkeypatch.setattr(command.runtime, "inventory", without_files)
    again = partial(valkey_bootstrap.create, name="shop", runtime="process")
    for work in (cluster.restart, cluster.add_node, cluster.start, partial(cluster.start, 0), again):
        with pytest.raises(Conflict, match=r"the files of shop0.* were deleted"):
            await work()
    assert command.kept()


async def test_a_cluster_that_was_deleted_is_not_created_again(command: InMemoryCli) -> None:
    cluster = await filled(command)
    await (await valkey_bootstrap.attach("shop", runtime="process")).delete()
    for work in (cluster.start, lambda: cluster.start(0), cluster.restart, lambda: cluster.scale(7), cluster.reset):
        with pytest.raises(NodeFailed, match='the cluster "shop" was deleted in the meantime'):
            await work()
    assert await valkey_bootstrap.clusters(runtime="process") == []


async def test_a_restart_touches_every_server_once_and_loses_nothing(command: InMemoryCli) -> None:
    cluster = await filled(command)
    before = {server.name: server.restarts for server in command.servers}
    roles(await cluster.restart())
    assert {server.name: server.restarts - 1 for server in command.servers} == before
    assert command.kept()


async def test_an_unhealthy_cluster_is_not_restarted(command: InMemoryCli) -> None:
    cluster = await filled(command)
    await cluster.stop(3)
    with pytest.raises(Conflict) as caught:
        await cluster.restart()
    assert "valkey-bootstrap start shop" in caught.value.hint


async def test_a_server_that_hangs_is_restarted(command: InMemoryCli) -> None:
    cluster = await filled(command)
    for node in ("shop0", "shop4"):
        command.servers[node].hangs = True
    with pytest.raises(Conflict, match="shop0, shop4 not responding") as caught:
        await cluster.restart()
    assert "`valkey-bootstrap restart shop --node shop0 --node shop4`" in caught.value.hint
    with pytest.raises(NodeFailed) as failed:
        await cluster.start()
    assert (
        failed.value.hint == "restart the unresponsive nodes: `valkey-bootstrap restart shop --node shop0 --node shop4`"
    )
    with pytest.raises(Conflict, match="do not agree"):
        await cluster.restart(0)
    roles(await cluster.restart(0, 4, 5))
    assert command.kept()


async def test_a_server_that_runs_a_script_is_not_restarted(command: InMemoryCli) -> None:
    """It would stop at the end of the script, perhaps hours later."""
    cluster = await filled(command)
    command.servers["shop0"].refuse((), "BUSY Valkey is busy running a script.")
    with pytest.raises(Conflict, match="do not agree"):
        await cluster.restart(0)
    assert command.servers.running("shop0")


async def test_servers_that_still_load_their_data_are_waited_for(command: InMemoryCli) -> None:
    cluster = await filled(command)
    loading = "LOADING Valkey is loading the dataset in memory"
    command.servers["shop0"].refuse(("FUNCTION", "LIST"), loading, times=3)
    with pytest.raises(Conflict, match="do not agree") as caught:
        await cluster.restart()
    assert caught.value.hint == "wait until all data is loaded: `valkey-bootstrap wait shop`"
    roles(await cluster.start())


async def test_an_interrupted_restart_leaves_no_server_stopped(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, control = await filled(command), command.runtime.control
    with anyio.CancelScope() as scope:

        async def interrupted(name: str, node: str, action: ControlAction, *, timeout: float = 1) -> None:
            await control(name, node, action, timeout=timeout)
            scope.cancel()

        monkeypatch.setattr(command.runtime, "control", interrupted)
        await cluster.restart()
    assert scope.cancelled_caught
    assert all(command.servers.running(node.name) for node in cluster.nodes)


async def test_the_last_copy_of_keys_that_are_only_in_memory_is_not_restarted(command: InMemoryCli) -> None:
    cluster = await filled(command, 3, 0, {"appendonly": "no", "save": ""})
    with pytest.raises(Conflict) as caught:
        await cluster.restart(0)
    assert caught.value.message == ("a restart would delete the keys of shop0: there is no replica and no persistence")
    assert "`valkey-bootstrap add-node -c shop --replica-of shop0`" in caught.value.hint
    assert command.kept()
    messages: list[str] = []
    await cluster.stop(0, observer=lambda event: messages.append(event.fields["message"]))
    assert messages == ["persistence is disabled: keys are lost unless a running replica has them"]
    await cluster.start()
    assert (await cluster.restart(0)).healthy, "it has no keys any more"


async def test_an_old_handle_does_not_touch_the_cluster_that_has_its_ports_now(command: InMemoryCli) -> None:
    old = await valkey_bootstrap.create(name="shop", nodes=6, runtime="process")
    await valkey_bootstrap.delete("shop", runtime="process")
    await valkey_bootstrap.create(name="other", nodes=6, runtime="process")
    await valkey_bootstrap.create(name="shop", nodes=6, base_port="auto", runtime="process")
    before = command.changed()
    flush = partial(old.call, "FLUSHALL")
    for work in (old.reset, flush, partial(old.failover, 0), old.restart, partial(old.start, 0), partial(old.scale, 3)):
        with pytest.raises(NodeFailed, match="deleted in the meantime"):
            await work()
    assert command.changed() == before


async def test_a_handle_works_on_the_nodes_that_another_one_added(command: InMemoryCli) -> None:
    cluster = await filled(command)
    await (await valkey_bootstrap.attach("shop", runtime="process")).scale(8)
    assert len(roles(await cluster.failover(0))) == len(roles(await cluster.restart())) == 8
    assert len(await cluster.call("PING")) == 8
    assert (len((await cluster.status()).nodes), (await cluster.doctor()).findings) == (8, ())
    assert len(await cluster.stop()) == 8


async def test_a_reset_undoes_topology_changes(command: InMemoryCli) -> None:
    cluster = await filled(command)
    assert cluster.plan is not None
    planned = cluster.plan.layout

    async def interrupted() -> None:
        command.servers["shop0"].refuse(("CLUSTER", "MEET"), "not now", times=1)
        with pytest.raises(NodeFailed, match="not now"):
            await cluster.scale(9)

    for change in (
        interrupted,
        partial(cluster.scale, 7),
        partial(cluster.remove_node, 5, fewer_replicas=True),
        partial(cluster.reshard, 1, count=10),
    ):
        await change()
        await cluster.reset()
        assert (await cluster.status()).agreement.layout == planned
        assert (await cluster.start()).healthy, "no change is unfinished"


async def test_a_reset_does_not_wait_for_the_replicas_that_a_write_needs(command: InMemoryCli) -> None:
    cluster = await filled(command, settings={"min-replicas-to-write": "1"})
    await cluster.stop(3)
    assert (await cluster.status()).nodes[3].health == "stopped"
    command.servers.hold_gossip(looks=12)
    await cluster.reset()
    assert (await cluster.status()).healthy
    assert command.servers["shop0"].settings["min-replicas-to-write"] == "1"


async def test_a_reset_starts_servers_again_that_run_but_cannot_be_queried(command: InMemoryCli) -> None:
    cluster = await filled(command)
    for name in ("shop1", "shop4"):
        command.servers[name].settings["requirepass"] = "changed"
    await cluster.reset()
    assert (await cluster.status()).healthy
    assert [server.restarts for server in command.servers] == [0, 1, 0, 0, 1, 0]


async def test_a_reset_waits_for_an_operation_that_still_runs(command: InMemoryCli) -> None:
    cluster = await filled(command)
    async with anyio.create_task_group() as group, command.runtime.claim("shop"):
        with pytest.raises(Conflict, match="another command is working"):
            await cluster.reset(timeout=0)
        group.start_soon(cluster.reset)
        await anyio.wait_all_tasks_blocked()
        assert command.kept()
    assert not command.kept()


async def test_a_stopped_cluster_is_not_deleted_by_an_address_that_it_had(command: InMemoryCli) -> None:
    cluster = await filled(command)
    await cluster.stop()
    with pytest.raises(NodeFailed, match="cannot be reached"):
        await valkey_bootstrap.attach(str(cluster.endpoints()[1]), runtime="process")


async def test_an_address_gives_the_handle_of_the_whole_cluster(command: InMemoryCli) -> None:
    cluster = await filled(command)
    attached = await valkey_bootstrap.attach(str(cluster.endpoints()[1]), runtime="process")
    assert (attached.name, "ready to accept" in await attached.logs(0)) == ("shop", True)
    await attached.delete()
    assert not list(command.servers)


async def test_external_servers_are_never_emptied_or_deleted(command: InMemoryCli) -> None:
    command.servers.add("theirs", Address("127.0.0.1", 7001))
    await valkey_bootstrap.form("127.0.0.1:7001")
    attached = await valkey_bootstrap.attach("127.0.0.1:7001", runtime="process")
    for request in (attached.reset, attached.delete):
        with pytest.raises(UsageError) as refused:
            await request()
        assert refused.value.code == "not-ours"
    assert command.servers.running("theirs")


async def test_servers_that_refuse_writes_without_replicas_form_a_cluster(command: InMemoryCli) -> None:
    servers = [Address("127.0.0.1", port) for port in range(7001, 7007)]
    for address in servers:
        command.servers.add(str(address), address, settings={"min-replicas-to-write": "1"})
    assert (await (await valkey_bootstrap.form(*map(str, servers))).status()).healthy


async def test_after_a_refused_formation_the_same_process_can_try_again(command: InMemoryCli) -> None:
    server = command.servers.add("theirs", Address("127.0.0.1", 7001))

    def interfere(event: Event) -> None:
        if event.name == "plan.made":
            server.functions["library"] = "code"

    with pytest.raises(Conflict, match="function libraries"):
        await valkey_bootstrap.form("127.0.0.1:7001", observer=interfere)
    server.functions.clear()
    await valkey_bootstrap.form("127.0.0.1:7001")


async def test_a_command_for_one_node(command: InMemoryCli) -> None:
    cluster = await filled(command)
    assert [answer.node for answer in await cluster.call("PING", which="shop1")] == ["shop1"]
    with pytest.raises(UsageError, match="node '12' not found"):
        await cluster.call("FLUSHALL", which="12")
    assert command.kept()


async def test_a_block_leaves_a_later_cluster_of_the_same_name(command: InMemoryCli) -> None:
    async with valkey_bootstrap.cluster(name="shop", nodes=3, runtime="process") as cluster:
        await cluster.delete()
        await filled(command)
        await cluster.delete()
    assert command.kept()


async def test_a_block_whose_cluster_is_not_deleted_in_time_ends_with_an_error(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("valkey_bootstrap.operations.lifecycle.delete.DELETE_SECONDS", 0.05)
    with pytest.raises(NotConverged) as caught:
        async with valkey_bootstrap.cluster(name="shop", nodes=3, runtime="process"):
            monkeypatch.setattr(command.runtime, "remove", lambda _: anyio.sleep_forever())
    assert (caught.value.code, caught.value.hint) == ("left-behind", "delete it: `valkey-bootstrap delete shop`")


def test_start_finds_the_nodes_that_another_handle_added(command: InMemoryCli) -> None:
    cluster = blocking.create(name="shop", nodes=4, runtime="process")
    assert cluster.start().healthy
    assert cluster.plan is not None
    blocking.attach("shop", runtime="process").scale(6)
    cluster.start()
    assert len(cluster.endpoints()) == 6
    assert cluster.plan is None


async def test_a_reset_begins_again_if_a_replica_with_keys_is_promoted_meanwhile(command: InMemoryCli) -> None:
    cluster = await filled(command)
    command.servers.simulation.give("shop0", "shop1", range(100))
    keys = "CLUSTER RESET can't be called with master nodes containing keys"
    command.servers["shop3"].refuse(("CLUSTER", "RESET"), keys, times=1)
    await cluster.reset()
    assert (await cluster.status()).healthy
    assert command.kept(0)
    command.servers["shop3"].refuse(("CLUSTER", "RESET"), keys)
    command.servers.simulation.give("shop0", "shop1", range(100))
    with pytest.raises(NodeFailed, match="containing keys"):
        await cluster.reset(timeout=0.5)


def test_start_names_a_foreign_server_that_has_joined(command):
    command.ok("--nodes", 3, "--base-port", 7000)
    member = command.servers["valkey0"].address
    command.servers.add("foreign", Address(member.host, 7100))
    command.servers.simulation.meet("foreign", member, 17000)
    stderr = command.fails(5, "start")
    assert '1 foreign server joined "valkey": 127.0.0.1:7100 (another-cluster)' in stderr
