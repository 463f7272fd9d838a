"""A program that uses the whole API. Type checkers check it, and it is never run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from pathlib import Path
from typing import Any, Literal, assert_type

import redis
import redis.asyncio

import valkey_bootstrap
from valkey_bootstrap import ShapeChange, blocking


def observe(event: valkey_bootstrap.Event) -> None:
    assert_type(event.name, str)
    assert_type(event.at, float)
    assert_type(event.fields, Mapping[str, Any])


FIELDS: valkey_bootstrap.SpecFields = {"nodes": 6, "replicas": 1, "base_port": "auto", "settings": {"save": ""}}


def constants(cluster: valkey_bootstrap.Cluster | blocking.Cluster) -> None:
    assert_type(cluster.name, str)
    assert_type(cluster.url, str)
    assert_type(cluster.env, dict[str, str])
    assert_type(cluster.mode == "sentinel", bool)
    assert_type(cluster.primary_name, str | None)
    assert_type(cluster.created_by_run, bool)
    assert_type(cluster.primary, str)
    assert_type(cluster.sentinels, list[tuple[str, int]])
    assert_type(cluster.plan, valkey_bootstrap.Plan | None)
    if cluster.created:
        assert_type(cluster.created.status, valkey_bootstrap.Status)
        assert_type(cluster.created.seconds, float)
    assert_type(cluster.nodes, tuple[valkey_bootstrap.Node, ...])
    assert_type(cluster.node("valkey0"), valkey_bootstrap.Node)
    assert_type(cluster.node(0).addresses.host, valkey_bootstrap.Address)
    assert_type(cluster.endpoints(), tuple[valkey_bootstrap.Address, ...])
    assert_type(cluster.endpoints("network")[0].port, int)
    assert_type(cluster.connection_kwargs(), dict[str, Any])
    assert_type(cluster.snippet("glide", "network"), str)


def results(status: valkey_bootstrap.Status, diagnosis: valkey_bootstrap.Diagnosis) -> None:
    assert_type(status.healthy, bool)
    assert_type(status.nodes, tuple[valkey_bootstrap.NodeStatus, ...])
    assert_type(status.nodes[0].primary, str | None)
    assert_type(status.as_dict(), dict[str, Any])
    assert_type(diagnosis.healthy, bool)
    assert_type(diagnosis.findings, tuple[valkey_bootstrap.Finding, ...])
    assert_type(diagnosis.steps, tuple[valkey_bootstrap.RepairStep, ...])
    assert_type(diagnosis.remap, Mapping[valkey_bootstrap.Address, valkey_bootstrap.Address])


def reshaped(made: ShapeChange) -> None:
    assert_type(made.changed, bool)
    assert_type(made.seconds, float)
    assert_type(made.status, valkey_bootstrap.Status | None)
    assert_type(made.deployment.nodes, tuple[valkey_bootstrap.Node, ...])
    assert_type(made.changes, tuple[valkey_bootstrap.Change, ...])
    assert_type(made.changes[0].sign, Literal["+", "~", "-"])
    assert_type(made.changes[0].text, str)
    assert_type(made.moves, tuple[valkey_bootstrap.SlotMove, ...])
    assert_type(made.moves[0].slots, tuple[tuple[int, int], ...])
    assert_type(made.moves[0].count, int)
    assert_type(made.as_dict(), dict[str, Any])


WEIGHTS_BY_NAME = {"valkey0": 2.0}
WEIGHTS_BY_INDEX = {0: 2, 1: 1}
WEIGHTS: dict[str | int, float] = {"valkey0": 2, 1: 0.5}


HOW: valkey_bootstrap.Changing = {"dry_run": True, "timeout": 1, "slots_at_once": 100, "observer": None}


async def asynchronous(spec: valkey_bootstrap.ClusterSpec) -> None:
    timeline = valkey_bootstrap.Timeline()
    login = valkey_bootstrap.Login(generate=True)
    certificates = valkey_bootstrap.Certificates(ca="", certificate="", key="")
    async with valkey_bootstrap.cluster(spec, keep=True, timeout=1, login=login, certificates=certificates) as kept:
        assert_type(kept, valkey_bootstrap.Cluster)
    async with valkey_bootstrap.cluster(nodes=3, replicas=0, login="secret", observer=timeline) as cluster:
        assert_type(cluster, valkey_bootstrap.Cluster)
        constants(cluster)
        client = cluster.client("host", decode_responses=True)
        _ = assert_type(client, redis.asyncio.RedisCluster)
        assert_type(await cluster.node_for_key(b"key"), valkey_bootstrap.NodeStatus)
        status = await cluster.status()
        assert_type(await cluster.wait(timeout=1, observer=observe), valkey_bootstrap.Status)
        results(status, await cluster.doctor(quick=True))
        assert_type(await cluster.logs(0, tail=1), str)
        assert_type(await cluster.call("PING", which="primaries"), list[valkey_bootstrap.Answer])
        assert_type(await cluster.failover(0, timeout=1), valkey_bootstrap.Status)
        assert_type(await cluster.add_node(number=2, replica_of=[0, "valkey1"], dry_run=True), ShapeChange)
        assert_type(await cluster.add_node("127.0.0.1:7007", primary=True, observer=observe), ShapeChange)
        assert_type(await cluster.remove_node(4, "valkey5", fewer_replicas=True, lose_data=True), ShapeChange)
        assert_type(await cluster.rebalance(WEIGHTS_BY_NAME, threshold=0), ShapeChange)
        assert_type(await cluster.rebalance(WEIGHTS_BY_INDEX, timeout=1), ShapeChange)
        assert_type(await cluster.reshard("valkey1", slots=range(100)), ShapeChange)
        reshaped(await cluster.scale(6, 1, timeout=1, observer=timeline))
        await cluster.reset(timeout=1)
        assert_type(await cluster.stop(1, "valkey2"), tuple[str, ...])
        assert_type(await cluster.start(1, timeout=1, observer=observe), valkey_bootstrap.Status)
        assert_type(await cluster.restart("valkey2", timeout=1), valkey_bootstrap.Status)
        await cluster.delete()
    assert_type(await valkey_bootstrap.create(spec, retain=True, nodes=3, compare=["nodes"]), valkey_bootstrap.Cluster)
    assert_type(await valkey_bootstrap.create(**FIELDS), valkey_bootstrap.Cluster)
    assert_type(await valkey_bootstrap.form("127.0.0.1:7001", replicas=1, login="secret"), valkey_bootstrap.Cluster)
    assert_type(await valkey_bootstrap.attach("name", runtime="docker"), valkey_bootstrap.Cluster)
    encrypted = valkey_bootstrap.Credentials("secret", "app", tls=True, ca="")
    assert_type(await valkey_bootstrap.attach("127.0.0.1:7001", login=encrypted), valkey_bootstrap.Cluster)
    assert_type(await valkey_bootstrap.clusters(state_root="/state"), Sequence[valkey_bootstrap.Record])
    assert_type(await valkey_bootstrap.delete("name"), bool)
    assert_type(timeline.phases, list[valkey_bootstrap.Phase])


def waited_for(spec: valkey_bootstrap.ClusterSpec) -> None:
    with blocking.cluster(nodes=3, replicas=0, observer=observe) as cluster:
        assert_type(cluster, blocking.Cluster)
        constants(cluster)
        assert_type(cluster.client(), redis.RedisCluster)
        _ = assert_type(cluster.async_client(), redis.asyncio.RedisCluster)
        results(cluster.wait(timeout=1), cluster.doctor())
        assert_type(cluster.status(), valkey_bootstrap.Status)
        assert_type(cluster.node_for_key("key").address.port, int)
        assert_type(cluster.logs("valkey0"), str)
        assert_type(cluster.call("CONFIG", "GET", "port", which=[0, "valkey1"])[0].error, str)
        assert_type(cluster.call("PING", which=0), list[valkey_bootstrap.Answer])
        assert_type(cluster.failover("valkey1"), valkey_bootstrap.Status)
        assert_type(cluster.add_node(), ShapeChange)
        assert_type(cluster.remove_node(cluster.nodes[-1].name, dry_run=True), ShapeChange)
        assert_type(cluster.rebalance(), ShapeChange)
        assert_type(cluster.rebalance(WEIGHTS, **HOW), ShapeChange)
        assert_type(cluster.reshard(0, 1, count=100, sources=(2, "valkey3")), ShapeChange)
        reshaped(cluster.scale(nodes=9, replicas=2))
        cluster.reset()
        assert_type(cluster.stop(1, "valkey2"), tuple[str, ...])
        assert_type(cluster.start(1, timeout=1), valkey_bootstrap.Status)
        assert_type(cluster.restart("valkey2", timeout=1), valkey_bootstrap.Status)
        cluster.delete()
    assert_type(blocking.create(spec, **FIELDS), blocking.Cluster)
    assert_type(blocking.form("127.0.0.1:7001"), blocking.Cluster)
    assert_type(valkey_bootstrap.blocking.attach("127.0.0.1:7001", "127.0.0.1:7002"), blocking.Cluster)
    assert_type(blocking.clusters(runtime="process"), Sequence[valkey_bootstrap.Record])
    assert_type(blocking.delete("name"), bool)


def pure() -> None:
    plan = valkey_bootstrap.plan(valkey_bootstrap.ClusterSpec(nodes=6), name="shop")
    assert_type(plan, valkey_bootstrap.Plan)
    assert_type(plan.nodes, tuple[valkey_bootstrap.PlannedNode, ...])
    assert_type(plan.as_dict(), dict[str, Any])
    assert_type(
        valkey_bootstrap.plan(site=valkey_bootstrap.Site.assumed(valkey_bootstrap.ClusterSpec())), valkey_bootstrap.Plan
    )
    assert_type(valkey_bootstrap.snippet("redis-py", plan, "network"), str)
    assert_type(
        valkey_bootstrap.snippet("ioredis", valkey_bootstrap.ClientAccess(addresses=(plan.nodes[0].addresses.host,))),
        str,
    )
    assert_type(valkey_bootstrap.__version__, str)


async def refused() -> None:
    """Calls that type checkers must refuse. If they accepted one, they would report its comment as unused."""
    await valkey_bootstrap.create(node=3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue]
    await valkey_bootstrap.create(nodes="3")  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    await valkey_bootstrap.create(runtime="podman")  # type: ignore[call-overload]  # pyright: ignore[reportArgumentType]
    valkey_bootstrap.snippet("telnet", valkey_bootstrap.plan())  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


def raise_as_timeout(error: TimeoutError) -> None:
    raise error


def failed(error: valkey_bootstrap.BootstrapError) -> None:
    assert_type(error.code, str)
    assert_type(error.message, str)
    assert_type(error.hint, str)
    assert_type(error.nodes, dict[str, str])
    assert_type(error.exit_code, int)
    match error:
        case valkey_bootstrap.SpecError():
            assert_type(error.problems, tuple[valkey_bootstrap.Problem, ...])
        case valkey_bootstrap.PortTaken():
            assert_type(error.ports, dict[int, str])
        case valkey_bootstrap.Taken():
            assert_type(error, valkey_bootstrap.Taken)
        case valkey_bootstrap.NotConverged():
            raise_as_timeout(error)
        case (
            valkey_bootstrap.RuntimeUnavailable()
            | valkey_bootstrap.Conflict()
            | valkey_bootstrap.NodeFailed()
            | valkey_bootstrap.UsageError()
        ):
            assert_type(error.as_dict(), dict[str, object])
        case _:
            pass


ASYNC_BLOCK: AbstractAsyncContextManager[valkey_bootstrap.Cluster] = valkey_bootstrap.cluster()
BLOCK: AbstractContextManager[blocking.Cluster] = blocking.cluster()
OBSERVER: valkey_bootstrap.Observer = valkey_bootstrap.Timeline()


async def changing_servers(cluster: valkey_bootstrap.Cluster, same: blocking.Cluster) -> None:
    assert_type(await cluster.configure({"hz": "20"}, unset=["timeout"]), valkey_bootstrap.Settings)
    assert_type(same.settings().configured["hz"], str)
    await cluster.set_users("user app on >secret ~* +@all", user="admin")
    same.keep_users(node=0)
    assert_type(same.settings().users[0], valkey_bootstrap.User)
    assert_type(await cluster.upgrade(image="valkey/valkey:9.1", dry_run=True), valkey_bootstrap.Upgrade)
    assert_type(same.change_password("new"), None)
    assert_type(same.retire_old_password(), None)
    assert_type(same.protect_sentinels(), None)


async def data(same: blocking.Cluster) -> None:
    cluster = await valkey_bootstrap.create(from_=["dump.rdb", "host:6379"], from_login="secret")
    assert_type(await cluster.save("folder", same_moment=True), valkey_bootstrap.Saved)
    assert_type(same.load("folder", replace=True), valkey_bootstrap.Loaded)


async def faults(cluster: valkey_bootstrap.Cluster, same: blocking.Cluster) -> None:
    async with cluster.killed(key="order:1", promote=True) as fault:
        assert_type(fault, valkey_bootstrap.Fault)
    with (
        same.frozen(0, wait=False),
        same.cut_off(1),
        same.partitioned(2),
        same.memory_full(3),
        same.slot_held(key=b"k"),
    ):
        assert_type(same.kill("valkey4").successors, Mapping[str, str])
    async with same.killed(0) as fault:
        assert_type(fault, valkey_bootstrap.Fault)
    for cause in (same.freeze, same.cut, same.partition, same.fill_memory, same.hold_slot):
        assert_type(cause(key="order:1", timeout=5), valkey_bootstrap.Fault)
    assert_type(await cluster.heal(), valkey_bootstrap.Status)


async def clients_by_mode(mode: Literal["cluster", "standalone", "sentinel"], unknown: dict[str, Any]) -> None:
    async with valkey_bootstrap.cluster(mode="sentinel", keep=True, login="secret") as group:
        assert_type(group, valkey_bootstrap.ReplicationGroup)
        _ = assert_type(group.client(), redis.asyncio.Redis)
        constants(group)
    with blocking.cluster(mode="standalone", replicas=1) as server:
        assert_type(server.client(), redis.Redis)
        _ = assert_type(server.async_client(), redis.asyncio.Redis)
        constants(server)
    assert_type(await valkey_bootstrap.create(mode="standalone", retain=True), valkey_bootstrap.ReplicationGroup)
    assert_type(blocking.create(mode="sentinel"), blocking.ReplicationGroup)
    assert_type(blocking.create(mode="cluster", primaries=3, password="secret"), blocking.Cluster)
    assert_type(blocking.create(mode=mode), blocking.Cluster)
    cluster_client: redis.RedisCluster = blocking.create(**unknown).client()
    cluster_client.close()
    attached = blocking.attach("cache")
    if isinstance(attached, blocking.ReplicationGroup):
        assert_type(attached.client(), redis.Redis)


def settings_as_in_toml(cluster: blocking.Cluster) -> str:
    cluster.configure({"hz": 20, "appendonly": False})
    valkey_bootstrap.plan(settings={"hz": 20, "save": ""})
    value: str = valkey_bootstrap.ClusterSpec(settings={"hz": 20}).settings["hz"]
    return value


def names_and_paths(root: Path) -> None:
    valkey_bootstrap.creat()  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue, reportUnknownMemberType]
    blocking.create(valkey_bootstrap.ClusterSpec(state_root=root), state_root=root)
    blocking.attach(state_root=root)
    blocking.clusters(state_root=root)
    blocking.delete("cache", state_root=root)


async def obvious_arguments(node: valkey_bootstrap.Node, status: valkey_bootstrap.NodeStatus) -> None:
    assert_type(valkey_bootstrap.plan("shop", nodes=3), valkey_bootstrap.Plan)
    assert_type(await valkey_bootstrap.create("shop", mode="sentinel"), valkey_bootstrap.ReplicationGroup)
    async with valkey_bootstrap.cluster("shop") as cluster, cluster.killed(node, status):
        await cluster.call("EXPIRE", b"key", 60, 0.5, which=[node, status, 0])
        await cluster.rebalance({node: 2, status: 1, "shop2": 0})
        await cluster.scale(primaries=4)


def obvious_blocking_arguments(node: valkey_bootstrap.Node, status: valkey_bootstrap.NodeStatus) -> None:
    assert_type(blocking.create("shop", mode="standalone"), blocking.ReplicationGroup)
    with blocking.cluster("shop") as cluster, cluster.killed(node, status):
        cluster.call("EXPIRE", b"key", 60, 0.5, which=status)
        weights = {node: 2.0}
        cluster.rebalance(weights)
        cluster.rebalance({0: 1, "shop2": 0})
        cluster.reshard(node, sources=status, count=1)
        cluster.scale(primaries=4)
