"""Contract tests for every runtime; see `valkey_bootstrap.runtimes.base.Runtime`."""

from __future__ import annotations

import time
from contextlib import aclosing
from dataclasses import replace
from functools import partial
from itertools import permutations

import anyio
import pytest

from tests.support.contract_world import ContractWorld, eventually, responds_to_ping
from tests.support.planned_nodes import identity_of_nodes
from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.errors import Conflict, NodeFailed, PortTaken, RuntimeUnavailable
from valkey_bootstrap.events import Event, Reporter
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import PlannedNode, fill_symbols
from valkey_bootstrap.planning.server_config import ACL_FILE, CONFIG_FILE, render_config
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.connections.base import Unreachable
from valkey_bootstrap.runtimes.base import ControlAction
from valkey_bootstrap.runtimes.owners import owner_info
from valkey_bootstrap.runtimes.records import spec_differences
from valkey_bootstrap.runtimes.stored_state import BeforeFaults, InjectedFault, StoredState, UnfinishedSet
from valkey_bootstrap.testing import FakeRuntime

# Containers take seconds for each test. CI runs those that no test of a command covers.
pytestmark = pytest.mark.sampled(
    "[fake", "[process", "prepare_records", "saved_users_remain", "secrets_are_kept", "dies_at_its_start",
    "a_lock_excludes_others_until_it_is_released", "other_clusters",
)  # fmt: skip

TIMEOUT = "cluster-node-timeout"
TERMINATING_ACTIONS: tuple[ControlAction, ...] = ("stop", "kill")
"""The actions that terminate a server. Tests try them on one cluster, since containers are slow to start."""
UNUSED_PID = 2**22 + 1
"""An id that no process has."""


def configured(node: PlannedNode, key: str, value: str) -> PlannedNode:
    return replace(node, settings=tuple({**dict(node.settings), key: value}.items()))


async def test_a_cluster_that_does_not_exist_has_no_record(world: ContractWorld) -> None:
    assert not await world.clusters()
    assert not await world.runtime.inventory(world.name)
    assert await world.runtime.remove(world.name) == ()


async def test_fetch_reports_nothing_if_nothing_is_missing(world: ContractWorld) -> None:
    events: list[Event] = []
    await world.runtime.fetch(None, Reporter(world.name, events.append))
    await world.prepared(nodes=1)
    await world.runtime.fetch(await world.record(), Reporter(world.name, events.append))
    assert not events


async def test_a_survey_without_ports_finds_the_same_server(world: ContractWorld) -> None:
    assert (await world.runtime.survey(ports=False)).server == (await world.runtime.survey()).server


async def test_the_survey_can_be_planned_for(world: ContractWorld) -> None:
    site = await world.runtime.survey()
    assert site.runtime == world.runtime.kind
    assert site.hosts
    assert site.server.version >= (9, 1, 0)
    plan = await world.planned()
    assert [node.name for node in plan.nodes] == [f"{world.name}0", f"{world.name}1"]


async def test_prepare_records_the_cluster_and_may_be_repeated(world: ContractWorld) -> None:
    plan = await world.prepared()
    record = await world.record()
    facts = await world.runtime.prepare(plan)
    assert await world.runtime.prepare(plan) == facts
    assert await world.record() == record
    assert record in await world.runtime.inventory()
    assert (record.name, record.runtime, record.running) == (world.name, world.runtime.kind, frozenset())
    assert record.server == str(plan.server)
    assert record.base_port == plan.nodes[0].addresses.control.port
    assert [(n.name, n.index, n.host, n.zone, n.addresses) for n in record.nodes] == [
        (n.name, n.index, n.host, n.zone, n.addresses) for n in plan.nodes
    ]


async def test_a_later_cluster_of_the_same_name_has_another_time_of_creation(world: ContractWorld) -> None:
    await world.prepared()
    before = await world.record()
    await world.runtime.remove(world.name)
    await world.prepared()
    assert (await world.record()).created_at != before.created_at


async def test_the_facts_fill_all_symbols_and_the_record_gives_the_same_plan(world: ContractWorld) -> None:
    plan = await world.planned(zones=("a", "b"))
    bound = fill_symbols(plan, await world.runtime.prepare(plan))
    assert "${" not in str(bound.nodes)
    record = await world.record()
    site = await world.runtime.survey(record)
    again = build_plan(plan.spec, site, retained=record.retained_choices)
    assert (again.nodes, again.network, again.announcement) == (plan.nodes, plan.network, plan.announcement)
    assert fill_symbols(again, await world.runtime.prepare(again)).nodes == bound.nodes


async def test_differences_from_a_record_are_listed_by_field(world: ContractWorld) -> None:
    await world.prepared(zones=("a", "b"), settings={"maxmemory": "10mb"})
    record = await world.record()
    same = ClusterSpec(name=world.name, nodes=2, replicas=0, zones=("a", "b"), settings={"maxmemory": "10mb"})
    assert not spec_differences(same, record)
    other = ClusterSpec(name=world.name, nodes=4, replicas=1, zones=("a", "b"), base_port=1234)
    assert spec_differences(other, record) == {
        "nodes": (2, 4),
        "replicas": (0, 1),
        "settings": ({"maxmemory": "10mb"}, {}),
        "base_port": (record.base_port, 1234),
    }


async def test_a_started_node_responds_and_is_adopted_when_started_again(world: ContractWorld) -> None:
    plan = await world.started()
    before = await world.ask(plan, 0, "CLUSTER", "MYID")
    await world.ask(plan, 0, "CONFIG", "SET", "cluster-node-timeout", "4321")
    record = await world.record()
    assert len(record.running) == 2
    await world.start(plan, 0)
    assert await world.record() == record
    assert await world.ask(plan, 0, "CLUSTER", "MYID") == before
    assert await world.ask(plan, 0, "CONFIG", "GET", "cluster-node-timeout") == ["cluster-node-timeout", "4321"]


async def test_the_beginning_of_a_file_can_be_read(world: ContractWorld) -> None:
    plan = (await world.formed(nodes=1, replicas=0)).plan
    node = world.node(0)
    await world.runtime.control(plan.name, node, "stop")
    whole = await world.runtime.read(plan.name, node, "nodes.conf")
    assert await world.runtime.read(plan.name, node, "nodes.conf", slice(40)) == whole[:40] != b""
    assert await world.runtime.read(plan.name, node, "nodes.conf", slice(-9, None)) == whole[-9:]
    assert await world.runtime.read(plan.name, node, "missing", slice(40)) == b""


async def test_a_file_has_a_modification_time(world: ContractWorld) -> None:
    before = time.time()
    plan = (await world.formed(nodes=1, replicas=0)).plan
    # File systems may round down.
    assert before - 2 <= await world.runtime.changed_at(plan.name, world.node(0), "nodes.conf") <= time.time()
    assert await world.runtime.changed_at(plan.name, world.node(0), "missing") == 0


async def test_a_provided_node_takes_files_and_does_not_run(world: ContractWorld) -> None:
    plan = await world.prepared(nodes=1, replicas=0)
    [node] = plan.nodes
    for _ in range(2):
        await world.runtime.provide(plan.name, node)
    await world.runtime.put(plan.name, node.name, {"note": b"text"})
    [record] = await world.runtime.inventory(plan.name)
    assert not record.running


async def test_files_configure_the_server_at_every_start_but_saved_users_remain(world: ContractWorld) -> None:
    plan = await world.prepared(nodes=1)

    async def start(timeout: str) -> None:
        node = configured(plan.nodes[0], TIMEOUT, timeout)
        config = render_config(node, [("aclfile", ACL_FILE)])
        files = {CONFIG_FILE: config, ACL_FILE: b"user default on nopass ~* &* +@all\n"}
        await world.runtime.start(plan.name, node, files)
        async with world.client(node.addresses.control) as client:
            await eventually(lambda: responds_to_ping(client))
        assert await world.ask(plan, 0, "CONFIG", "GET", TIMEOUT) == [TIMEOUT, timeout]

    await start("3210")
    assert await world.asks(plan, 0, "ACL SETUSER app on", "ACL SAVE") == ["OK", "OK"]
    await world.runtime.control(world.name, world.node(0), "stop")
    await start("2109")
    assert [line.split()[1] for line in await world.ask(plan, 0, "ACL", "LIST")] == ["app", "default"]


async def test_secrets_are_kept_until_the_cluster_is_removed(world: ContractWorld) -> None:
    assert not (await world.runtime.stored_secrets(world.name)).files
    await world.prepared(nodes=1)
    await world.runtime.store_secrets(world.name, {"password": b"one", "ca.key": b"\x00\xff"})
    await world.runtime.store_secrets(world.name, {"password": b"horse"})
    kept = await world.runtime.stored_secrets(world.name)
    assert kept.files == {"password": b"horse", "ca.key": b"\x00\xff"}
    assert "horse" not in repr(kept)
    if kept.folder:
        directory = anyio.Path(kept.folder)
        assert (await directory.stat()).st_mode & 0o777 == 0o700
        assert {(await each.stat()).st_mode & 0o777 async for each in directory.iterdir()} == {0o600}
    assert "horse" not in repr(await world.record())
    assert await world.runtime.remove(world.name) == ()
    assert not (await world.runtime.stored_secrets(world.name)).files


async def test_a_server_that_dies_at_its_start_says_why_and_can_be_started_again(world: ContractWorld) -> None:
    plan = await world.prepared(nodes=1)
    (node,) = plan.nodes
    name = world.node(0)
    if isinstance(world.runtime, FakeRuntime):
        world.runtime.deaths[name] = "*** FATAL CONFIG FILE ERROR (Version 9.1.2) ***\n"
    await world.launch(world.name, configured(node, "maxmemory-policy", "nonsense"))

    async def died() -> bool:
        return "FATAL CONFIG FILE ERROR" in await world.runtime.logs(world.name, name)

    await eventually(died)
    await eventually(lambda: world.idle(0))
    with pytest.raises(NodeFailed) as caught:
        await world.runtime.control(world.name, name, "stop")
    assert caught.value.code == "not-running"
    if isinstance(world.runtime, FakeRuntime):
        world.runtime.deaths.clear()
    await world.start(plan, 0)
    assert await world.runs(0)


async def test_an_exited_node_keeps_its_data_and_can_be_started_again(world: ContractWorld) -> None:
    plan = await world.started()
    before = await world.ask(plan, 0, "CLUSTER", "MYID")
    for action in TERMINATING_ACTIONS:
        await world.runtime.control(world.name, world.node(0), action)
        assert not await world.runs(0)
        assert await world.runs(1)
        states = await world.runtime.node_states(world.name, [world.node(0), world.node(1)])
        assert states == {world.node(0): "stopped", world.node(1): "running"}
        assert set(await world.runtime.port_holders([node.port for node in plan.nodes])) == {plan.nodes[1].port}
        with pytest.raises(Unreachable):
            await world.ask(plan, 0, "PING")
        await world.start(plan, 0)
        assert await world.runs(0)
        assert await world.ask(plan, 0, "CLUSTER", "MYID") == before


async def test_a_paused_node_runs_and_does_not_respond(world: ContractWorld) -> None:
    plan = await world.started()
    await world.runtime.control(world.name, world.node(0), "pause")
    assert await world.runs(0)
    assert await world.runtime.node_states(world.name, [world.node(0)]) == {world.node(0): "paused"}
    with pytest.raises(Unreachable, match="does not respond in time") as caught:
        await world.ask(plan, 0, "PING")
    assert caught.value.code == "no-answer"
    assert await world.ask(plan, 1, "PING") == "PONG"
    await world.runtime.control(world.name, world.node(0), "resume")
    assert await world.ask(plan, 0, "PING") == "PONG"


async def test_a_node_can_be_paused_and_resumed_twice(world: ContractWorld) -> None:
    plan = await world.started(nodes=1)
    for _ in range(2):
        await world.runtime.control(world.name, world.node(0), "pause")
    await world.launch(world.name, plan.nodes[0])
    with pytest.raises(Unreachable, match="does not respond in time"):
        await world.ask(plan, 0, "PING")
    for _ in range(2):
        await world.runtime.control(world.name, world.node(0), "resume")
    assert await world.ask(plan, 0, "PING") == "PONG"


async def test_a_paused_node_can_be_terminated_and_removed(world: ContractWorld) -> None:
    plan = await world.started()
    for action in TERMINATING_ACTIONS:
        await world.runtime.control(world.name, world.node(0), "pause")
        await world.runtime.control(world.name, world.node(0), action)
        assert not await world.runs(0)
        await world.start(plan, 0)
    await world.runtime.control(world.name, world.node(1), "pause")
    assert await world.runtime.remove(world.name, [world.node(1)]) == ()
    await world.start(plan, 1)
    assert len((await world.record()).running) == 2


async def test_several_tasks_can_terminate_a_node_at_the_same_time(world: ContractWorld) -> None:
    plan = await world.prepared(nodes=1)
    for action in TERMINATING_ACTIONS:
        await world.start(plan, 0)
        outcomes: list[str] = []
        await run_concurrently([partial(terminate, world, action, outcomes)] * 4)
        assert len(outcomes) == 4
        assert "" in outcomes
        assert set(outcomes) <= {"", "not-running"}
        assert await world.idle(0)


async def terminate(world: ContractWorld, action: ControlAction, outcomes: list[str]) -> None:
    """Terminate the first node, and append the error code, if any."""
    try:
        await world.runtime.control(world.name, world.node(0), action)
        outcomes.append("")
    except NodeFailed as error:
        outcomes.append(error.code)


async def test_a_node_that_is_not_running_cannot_be_controlled(world: ContractWorld) -> None:
    await world.prepared()
    first = world.node(0)
    actions: tuple[ControlAction, ...] = (*TERMINATING_ACTIONS, "pause", "resume")
    for action in actions:
        for cluster, node in ((world.name, first), (world.name, "nobody"), (world.other, first)):
            with pytest.raises(NodeFailed) as caught:
                await world.runtime.control(cluster, node, action)
            assert caught.value.code == "not-running"


async def test_nothing_starts_unprepared(world: ContractWorld) -> None:
    (node,) = (await world.planned(nodes=1)).nodes
    with pytest.raises(RuntimeUnavailable) as caught:
        await world.launch(world.name, node)
    assert caught.value.code == "not-prepared"
    assert not await world.clusters()


async def test_logs_are_whole_or_their_last_lines(world: ContractWorld) -> None:
    await world.started(nodes=1)

    async def complete() -> bool:
        # An engine copies server output, so a server may respond before its last line is in the log.
        return "ready to accept connections" in (await world.runtime.logs(world.name, world.node(0))).lower()

    await eventually(complete)
    whole = await world.runtime.logs(world.name, world.node(0))
    assert whole.endswith("\n")
    assert await world.runtime.logs(world.name, world.node(0), tail=1) == whole.splitlines(keepends=True)[-1]
    assert await world.runtime.logs(world.name, world.node(0), tail=10**6) == whole
    assert await world.runtime.logs(world.name, world.node(0), tail=0) == ""
    assert await world.runtime.logs(world.name, "nobody") == ""
    assert await world.runtime.logs(world.other, world.node(0)) == ""


async def test_logs_outlive_the_server(world: ContractWorld) -> None:
    plan = await world.started(nodes=1)
    first = await world.runtime.logs(world.name, world.node(0))
    await world.runtime.control(world.name, world.node(0), "stop")
    assert (await world.runtime.logs(world.name, world.node(0))).startswith(first)
    await world.start(plan, 0)
    assert (await world.runtime.logs(world.name, world.node(0))).startswith(first)


async def test_logs_can_be_followed_over_a_restart(world: ContractWorld) -> None:
    plan = await world.started(nodes=1)
    received: list[str] = []

    async def listen() -> None:
        async with aclosing(world.runtime.follow(world.name, world.node(0))) as pieces:  # type: ignore[type-var]
            async for piece in pieces:
                received.append(piece)  # noqa: PERF401 - it is read meanwhile

    before = await world.runtime.logs(world.name, world.node(0))
    async with anyio.create_task_group() as group:
        group.start_soon(listen)
        # It is not known when the listener has started. So the server is restarted until the listener gets lines.
        with anyio.fail_after(60):
            while not received:
                await world.runtime.control(world.name, world.node(0), "stop")
                await world.start(plan, 0)
        group.cancel_scope.cancel()
    whole = await world.runtime.logs(world.name, world.node(0))
    assert "".join(received) in whole[len(before) :]


async def test_following_begins_with_the_last_lines(world: ContractWorld) -> None:
    await world.started(nodes=1)
    for tail in (None, 1):
        with anyio.fail_after(60):
            async with aclosing(world.runtime.follow(world.name, world.node(0), tail=tail)) as pieces:  # type: ignore[type-var]
                first = await anext(pieces)
        whole = await world.runtime.logs(world.name, world.node(0))
        assert (whole if tail is None else whole.splitlines(keepends=True)[-1]).startswith(first)


async def test_following_ends_with_the_cluster(world: ContractWorld) -> None:
    await world.started(nodes=1)
    with anyio.fail_after(60):
        async with anyio.create_task_group() as group:
            group.start_soon(_drain, world)
            await world.runtime.remove(world.name)


async def test_following_a_node_that_does_not_exist_ends_immediately(world: ContractWorld) -> None:
    with anyio.fail_after(60):
        assert not [piece async for piece in world.runtime.follow(world.name, world.node(0), tail=None)]
        await world.prepared()
        assert not [piece async for piece in world.runtime.follow(world.name, "nobody", tail=None)]
    assert [node.name for node in (await world.record()).nodes] == [world.node(0), world.node(1)]


async def test_a_node_is_followed_from_before_its_start_until_it_is_removed(world: ContractWorld) -> None:
    plan = await world.prepared(nodes=2)
    received: list[str] = []

    async def listen() -> None:
        async for piece in world.runtime.follow(world.name, world.node(0)):
            received.append(piece)  # noqa: PERF401 - it is read meanwhile

    async def has_output() -> bool:
        return "".join(received) == await world.runtime.logs(world.name, world.node(0))

    with anyio.fail_after(60):
        async with anyio.create_task_group() as group:
            group.start_soon(listen)
            await world.start(plan, 1)
            await world.start(plan, 0)
            await eventually(has_output)
            await world.runtime.remove(world.name, [world.node(0)])
    assert received
    assert await world.idle(0)
    assert not await world.idle(1)


async def _drain(world: ContractWorld) -> None:
    async for _ in world.runtime.follow(world.name, world.node(0)):
        pass


async def test_a_lock_excludes_others_until_it_is_released(world: ContractWorld) -> None:
    async with world.runtime.claim(world.name):
        with pytest.raises(Conflict) as caught:
            async with world.runtime.claim(world.name):
                pytest.fail("claimed twice")
        assert caught.value.code == "busy"
        async with world.runtime.claim(world.other):
            pass
    with pytest.raises(ZeroDivisionError):
        async with world.runtime.claim(world.name):
            1 / 0  # noqa: B018 - any failure will do
    async with world.runtime.claim(world.name):
        pass


async def test_a_local_lock_yields_the_current_record(world: ContractWorld) -> None:
    runtime = world.runtime

    async def read():
        async with runtime.claim_locally(world.name) as record:
            return record

    assert await read() is None
    plan = await world.started()
    node = plan.nodes[0].name
    assert node in (await read()).running
    await runtime.store_state(world.name, StoredState(two_passwords=True))
    assert (await read()).state.two_passwords
    await runtime.control(world.name, node, "pause")
    assert (await read()).paused == {node}
    await runtime.control(world.name, node, "kill")
    assert node not in (await read()).running
    await runtime.remove(world.name)
    assert await read() is None


async def test_a_local_lock_and_a_lock_exclude_each_other(world: ContractWorld) -> None:
    for first, second in permutations([world.runtime.claim, world.runtime.claim_locally]):
        async with first(world.name):
            with pytest.raises(Conflict, match="another command"):
                async with second(world.name):
                    pytest.fail("claimed twice")


async def test_nodes_are_never_detached(world: ContractWorld) -> None:
    assert not await world.runtime.detach_containers(world.name)
    plan = await world.started()
    assert not await world.runtime.detach_containers(world.name)
    assert await world.ask(plan, 0, "DBSIZE") == 0


async def test_remove_leaves_nothing_and_may_be_repeated(world: ContractWorld) -> None:
    plan = await world.started()
    assert await world.runtime.remove(world.name) == ()
    assert not await world.runtime.inventory(world.name)
    with pytest.raises(Unreachable):
        await world.ask(plan, 0, "PING")
    assert await world.runtime.remove(world.name) == ()
    assert await world.runtime.logs(world.name, world.node(0)) == ""
    await world.prepared()


async def test_a_cluster_that_was_only_partly_started_is_found_and_removed(world: ContractWorld) -> None:
    plan = await world.prepared(nodes=3)
    assert not (await world.record()).running
    await world.start(plan, 1)
    record = await world.record()
    assert record.running == {world.node(1)}
    assert record.empty == {world.node(0), world.node(2)}
    assert await world.runtime.remove(world.name) == ()
    assert not await world.clusters()


async def test_some_nodes_can_be_removed_and_come_back_blank(world: ContractWorld) -> None:
    plan = await world.started()
    before = [await world.ask(plan, index, "CLUSTER", "MYID") for index in (0, 1)]
    assert await world.runtime.remove(world.name, [world.node(1), "nobody"]) == ()
    assert (await world.record()).running == {world.node(0)}
    await world.start(plan, 1)
    assert await world.ask(plan, 0, "CLUSTER", "MYID") == before[0]
    assert await world.ask(plan, 1, "CLUSTER", "MYID") != before[1]


async def test_other_clusters_are_not_touched(world: ContractWorld) -> None:
    one, other = await world.started(nodes=1), await world.started(nodes=1, name=world.other)
    assert await world.clusters() == [world.name, world.other]
    await world.runtime.remove(world.name)
    assert await world.clusters() == [world.other]
    assert await world.ask(other, 0, "PING") == "PONG"
    assert one.nodes[0].addresses != other.nodes[0].addresses


@pytest.mark.parametrize("which", [0, -1])
async def test_a_port_that_was_taken_meanwhile_is_refused_at_the_latest_by_the_start(
    world: ContractWorld, which: int
) -> None:
    plan = await world.planned()
    port = world.ports(plan)[which]
    with world.occupied(port):
        with pytest.raises(PortTaken) as caught:
            await world.begin(plan)
        assert list(caught.value.ports) == [port]
        assert port in (await world.runtime.survey()).taken_ports
        # Local processes check the ports first. An engine finds out when it publishes them, and then has a network.
        assert plan.network is not None or not await world.clusters()
    # Resources created before the refusal do not prevent another attempt.
    await world.begin(plan)
    assert len((await world.record()).running) == 2


async def test_ports_of_recorded_clusters_are_avoided_by_choice(world: ContractWorld) -> None:
    first = await world.prepared()
    base = first.nodes[0].addresses.control.port
    site = await world.runtime.survey()
    # Bus ports are reserved only if they are taken on this machine.
    assert {base, base + 1} <= site.reserved_ports.keys()
    again = await world.planned(name=world.other, base_port=base)
    auto = await world.planned(name=world.other)
    assert auto.nodes[0].addresses != first.nodes[0].addresses
    await world.runtime.prepare(again)


async def test_probe_origins_distinguish_open_ports_from_closed_ones(world: ContractWorld) -> None:
    plan = await world.prepared()
    await world.start(plan, 0)
    there, absent = (node.addresses for node in plan.nodes)
    assert (await world.runtime.inspect(plan.name))[plan.nodes[0].name].state == "running"
    origins = [candidate for candidate in world.runtime.vantages(await world.record()) if candidate.among_servers]
    here = [candidate for candidate in origins if candidate.node in ("", plan.nodes[0].name)]
    assert here
    for origin in here:
        assert origin.name
        for address in (there.meet, there.bus):
            assert (await origin.dial(address.host, address.port, timeout=5)).outcome == "open"
        asked = await origin.dial(there.meet.host, there.meet.port, timeout=5, ask="plain")
        assert len(asked.answer) == 40, "its node id"
        assert (await origin.dial(there.meet.host, absent.meet.port, timeout=5)).outcome == "refused"
        for address in (absent.meet, absent.bus):
            assert (await origin.dial(address.host, address.port, timeout=0.5)).outcome != "open"


async def test_inspect_returns_the_state_and_the_log_of_each_server(world: ContractWorld) -> None:
    plan = await world.prepared()
    first, second = (node.name for node in plan.nodes)
    assert {name: server.state for name, server in (await world.runtime.inspect(plan.name)).items()} == {
        first: "missing",
        second: "missing",
    }
    await world.start(plan, 0)
    assert (await world.runtime.inspect(plan.name))[first].state == "running"
    assert "eady to accept" in (await world.runtime.inspect(plan.name))[first].log
    await world.runtime.control(plan.name, first, "pause")
    assert (await world.runtime.inspect(plan.name))[first].state == "paused"
    assert [record.paused for record in await world.runtime.inventory(plan.name)] == [{first}]
    await world.runtime.control(plan.name, first, "resume")
    assert [record.paused for record in await world.runtime.inventory(plan.name)] == [set()]
    await world.runtime.control(plan.name, first, "kill")
    assert (await world.runtime.inspect(plan.name))[first].state == "stopped"
    assert await world.runtime.inspect("nothing-of-that-name") == {}


async def test_amend_records_a_new_node_and_a_missing_index(world: ContractWorld) -> None:
    initial_plan = await world.started(nodes=3)
    before = await world.record()
    plan = await world.amended(initial_plan, without=[1], replicas={5: world.node(0)})
    record = await world.record()
    assert [node.name for node in record.nodes] == [world.node(0), world.node(2), world.node(5)]
    assert record.running == {world.node(0), world.node(2)}
    assert [node.addresses for node in record.nodes] == [node.addresses for node in plan.nodes]
    assert identity_of_nodes(record.nodes) == identity_of_nodes(plan.nodes)
    # The time of its creation, its first port and its owner stay.
    assert (record.created_at, record.base_port, record.owner) == (before.created_at, before.base_port, before.owner)
    assert (record.spec["nodes"], record.spec["replicas"]) == (3, 0)
    # No server was started or removed. A server without a record can still be removed.
    assert await world.ask(initial_plan, 1, "PING") == "PONG"
    assert (await world.runtime.inspect(world.name)).keys() == {node.name for node in plan.nodes}
    assert await world.runtime.remove(world.name, [world.node(1)]) == ()
    with pytest.raises(Unreachable):
        await world.ask(initial_plan, 1, "PING")
    await world.start(plan, 2)
    assert len((await world.record()).running) == 3
    assert await world.ask(plan, 2, "PING") == "PONG"


async def test_an_orphan_belongs_to_no_process_after_a_change(
    world: ContractWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(world.runtime, "_owner", UNUSED_PID)
    plan = await world.prepared()
    assert (await world.record()).orphan
    await world.runtime.amend(plan)
    record = await world.record()
    assert (record.owner, record.orphan) == ({}, False)


async def test_the_state_and_the_rest_of_the_record_are_replaced_separately(world: ContractWorld) -> None:
    initial_plan = await world.prepared(nodes=2)
    before = await world.record()
    state = StoredState(
        faults=(InjectedFault("fill-memory", (world.node(0),), 1.5, {world.node(0): {"maxmemory": "0"}}),),
        before_faults=BeforeFaults({world.node(0): (world.node(1),)}, {7: world.node(0)}),
        loading=("/data/it's här.rdb",),
        unfinished_sets=(UnfinishedSet({"timeout": "9"}, ("maxclients",), {world.node(1): "run"}),),
        first_password=True,
        two_passwords=True,
    )
    await world.runtime.store_state(world.name, state)
    assert await world.record() == replace(before, state=state)
    await world.amended(initial_plan, replicas={2: world.node(0)})
    grown = await world.record()
    assert (len(grown.nodes), grown.state) == (3, state)
    await world.runtime.store_state(world.name, StoredState())
    assert await world.record() == replace(grown, state=StoredState())


async def test_the_owner_can_be_replaced(world: ContractWorld) -> None:
    await world.prepared(nodes=1)
    before = await world.record()
    for owner, is_orphan in (({**owner_info(), "started": "earlier", "more": "x"}, True), (owner_info(), False)):
        await world.runtime.store_owner(world.name, owner)
        assert await world.record() == replace(before, owner=owner, orphan=is_orphan)


async def test_amend_may_be_repeated_and_followed_by_others(world: ContractWorld) -> None:
    initial_plan = await world.prepared(nodes=3)
    one = await world.amended(initial_plan, replicas={7: world.node(1)})
    record = await world.record()
    await world.runtime.amend(one)
    assert await world.record() == record
    two = await world.amended(one, without=[0], replicas={3: world.node(2)})
    assert [node.index for node in (await world.record()).nodes] == [1, 2, 3, 7]
    assert (await world.record()).base_port == record.base_port
    await world.amended(two, without=[3, 7], replicas={0: world.node(1)})
    assert [node.index for node in (await world.record()).nodes] == [0, 1, 2]
    assert await world.runtime.remove(world.name) == ()
    assert not await world.runtime.inventory(world.name)


async def test_changed_members_are_kept_while_all_are_stopped(world: ContractWorld) -> None:
    initial_plan = await world.prepared(nodes=3)
    plan = await world.amended(initial_plan, without=[0], replicas={4: world.node(1)})
    await world.begin(plan)
    await world.runtime.control(world.name, world.node(4), "stop")
    record = await world.record()
    again = build_plan(plan.spec, await world.runtime.survey(record), retained=record.retained_choices)
    bound = fill_symbols(again, await world.runtime.prepare(again))
    assert bound.nodes == plan.nodes
    await world.start(bound, 2)
    assert len((await world.record()).running) == 3
    # The ports of all its nodes are reserved, also of those that joined later.
    reserved = (await world.runtime.survey()).reserved_ports
    assert {node.addresses.control.port for node in plan.nodes} <= reserved.keys()


async def test_amend_refuses_taken_ports_of_new_nodes(world: ContractWorld) -> None:
    initial_plan = await world.started(nodes=1)
    before = await world.record()
    plan = await world.replanned(initial_plan, replicas={1: world.node(0)})
    port = world.ports(replace(plan, nodes=plan.nodes[1:]))[0]
    with world.occupied(port):
        with pytest.raises(PortTaken) as caught:
            await world.runtime.amend(plan)
        assert list(caught.value.ports) == [port]
        assert await world.record() == before
    await world.runtime.amend(plan)
    # Ports that the cluster had before do not count as taken.
    await world.runtime.amend(plan)
    assert len((await world.record()).nodes) == 2


async def test_amend_refuses_a_cluster_without_a_record(world: ContractWorld) -> None:
    with pytest.raises(RuntimeUnavailable) as caught:
        await world.runtime.amend(await world.planned())
    assert caught.value.code == "not-prepared"
    assert not await world.clusters()
