"""Slot migration, functions and users: fake servers must behave like real ones."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

from tests.support.contract_world import ContractWorld, eventually
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.slots import covering_key
from valkey_bootstrap.reconcile.connections.base import Reply
from valkey_bootstrap.reconcile.rules.migrations import parse_migrations

pytestmark = pytest.mark.sampled("fake", "process")

SLOT = 200
KEYS = [f"{covering_key(SLOT, SLOT, '')}{number}" for number in range(4)]
UNKNOWN_NODE = "f" * 40


@dataclass
class FormedCluster:
    """Two primaries with a replica each: node 0 owns the slots up to 8191, and node 3 replicates it."""

    world: ContractWorld
    plan: Plan
    ids: list[str]

    async def asks(self, index: int, *commands: str) -> list[str]:
        return await self.world.asks(self.plan, index, *commands)

    async def ask(self, index: int, *command: str) -> Reply:
        return await self.world.ask(self.plan, index, *command)

    async def owned(self, index: int) -> str:
        """Return a node's slots as the node itself reports them, including open slots."""
        lines = str(await self.ask(index, "CLUSTER", "NODES")).splitlines()
        return " ".join(next(line for line in lines if "myself" in line).split()[8:])


async def formed(world: ContractWorld) -> FormedCluster:
    plan = (await world.formed()).plan
    return FormedCluster(world, plan, [str(await world.ask(plan, index, "CLUSTER", "MYID")) for index in range(4)])


async def test_whole_ranges_move_with_their_keys(world: ContractWorld) -> None:
    cluster = await formed(world)
    source, target, replica, _ = cluster.ids
    assert await cluster.asks(0, f"SET {KEYS[0]} 1", "CLUSTER GETSLOTMIGRATIONS") == ["OK", "[]"]
    for first, last in ((0, 99), (150, 249)):
        assert await cluster.asks(0, f"CLUSTER MIGRATESLOTS SLOTSRANGE {first} {last} NODE {target}") == ["OK"]

        async def arrived(last: int = last) -> bool:
            return f"-{last} " in await cluster.owned(1)

        await eventually(arrived)
    assert await cluster.asks(1, f"GET {KEYS[0]}") == ["1"]
    assert await cluster.owned(0) == "100-149 250-8191"
    jobs = parse_migrations(await cluster.ask(0, "CLUSTER", "GETSLOTMIGRATIONS"))
    assert [(job.slots, job.source, job.target, job.state) for job in jobs] == [
        (((150, 249),), source, target, "success"),
        (((0, 99),), source, target, "success"),
    ]
    (theirs, _) = parse_migrations(await cluster.ask(1, "CLUSTER", "GETSLOTMIGRATIONS"))
    assert theirs == jobs[0]
    move = "CLUSTER MIGRATESLOTS SLOTSRANGE"
    assert await cluster.asks(
        0,
        f"{move} 0 99 NODE {target}",
        f"{move} 300 399 NODE {source}",
        f"{move} 300 399 NODE {UNKNOWN_NODE}",
        f"{move} 399 300 NODE {target}",
        f"{move} 300 99999 NODE {target}",
        f"{move} 300 NODE {target}",
        "CLUSTER MIGRATESLOTS",
        "CLUSTER CANCELSLOTMIGRATIONS",
    ) == [
        "Slots are not served by this node.",
        "Target node can not be this node.",
        f"Unknown node name: {UNKNOWN_NODE}",
        "Start slot number 399 is greater than end slot number 300.",
        "Invalid or out of range slot",
        "Invalid or out of range slot",
        "wrong number of arguments for 'cluster|migrateslots' command",
        "No migrations ongoing",
    ]
    refused = "Slot migration can only be used on primary nodes."
    assert await cluster.asks(2, f"{move} 300 399 NODE {source}") == [refused], replica


async def test_a_slot_moves_key_by_key(world: ContractWorld) -> None:
    cluster = await formed(world)
    source, target = cluster.ids[:2]
    where = cluster.plan.nodes[1].addresses.meet
    migrate = f"MIGRATE {where.host} {where.port}  0 3000".split(" ")
    assert await cluster.asks(0, *(f"SET {key} {key}" for key in KEYS[:3])) == ["OK"] * 3
    assert await cluster.asks(1, f"CLUSTER SETSLOT {SLOT} IMPORTING {source}") == ["OK"]
    assert await cluster.asks(0, f"CLUSTER SETSLOT {SLOT} MIGRATING {target}") == ["OK"]
    assert await cluster.owned(0) == f"0-8191 [{SLOT}->-{target}]"
    assert await cluster.owned(1) == f"8192-16383 [{SLOT}-<-{source}]"
    # The owner serves the keys that it still has. The target serves the others, to clients that send ASKING.
    there, *elsewhere = await cluster.asks(0, f"GET {KEYS[0]}", f"SET {KEYS[3]} new", f"MEMORY USAGE {KEYS[3]}")
    assert there == KEYS[0]
    assert [reply.startswith(f"ASK {SLOT} ") for reply in elsewhere] == [True, True]
    refused, *allowed = await cluster.asks(1, f"SET {KEYS[2]} new", "ASKING", f"SET {KEYS[2]} new")
    assert refused.startswith(f"MOVED {SLOT} ")
    assert allowed == ["OK", "OK"]
    assert [await cluster.ask(0, *migrate, "KEYS", *KEYS[:2]) for _ in range(2)] == ["OK", "NOKEY"]
    counted = f"CLUSTER COUNTKEYSINSLOT {SLOT}"
    assert (await cluster.asks(0, counted), await cluster.asks(1, counted)) == (["1"], ["3"])
    assert await cluster.ask(0, "CLUSTER", "GETKEYSINSLOT", str(SLOT), "10") == [KEYS[2]]
    busy = "Target instance replied with error: BUSYKEY Target key name already exists."
    kept = f"Can't assign hashslot {SLOT} to a different node while I still hold keys for this hash slot."
    assert str(await cluster.ask(0, *migrate, "KEYS", KEYS[2])) == busy
    assert await cluster.asks(0, f"CLUSTER SETSLOT {SLOT} NODE {target}") == [kept]
    assert await cluster.ask(0, *migrate, "REPLACE", "KEYS", KEYS[2]) == "OK"
    for index in (1, 0):
        assert await cluster.asks(index, f"CLUSTER SETSLOT {SLOT} NODE {target}") == ["OK"]
    assert await cluster.asks(1, *(f"GET {key}" for key in KEYS[:3])) == KEYS[:3]

    async def known() -> bool:
        return [await cluster.owned(index) for index in (0, 1)] == [
            f"0-{SLOT - 1} {SLOT + 1}-8191",
            f"{SLOT} 8192-16383",
        ]

    await eventually(known)
    assert await cluster.asks(1, f"EXISTS {KEYS[0]}", f"UNLINK {KEYS[0]}", f"UNLINK {KEYS[0]}") == ["1", "1", "0"]


async def test_a_node_takes_a_slot_that_it_is_importing(world: ContractWorld) -> None:
    cluster = await formed(world)
    source, target = cluster.ids[:2]
    slot = f"CLUSTER SETSLOT {SLOT}"
    assert await cluster.asks(1, f"{slot} IMPORTING {source}", f"{slot} NODE {target}") == ["OK", "OK"]

    async def known() -> bool:
        return [await cluster.owned(index) for index in (0, 1)] == [
            f"0-{SLOT - 1} {SLOT + 1}-8191",
            f"{SLOT} 8192-16383",
        ]

    await eventually(known)


async def test_slots_that_cannot_be_opened(world: ContractWorld) -> None:
    cluster = await formed(world)
    source, target, replica, _ = cluster.ids
    slot = f"CLUSTER SETSLOT {SLOT}"
    assert await cluster.asks(
        0,
        f"{slot} IMPORTING {target}",
        f"{slot} MIGRATING {source}",
        f"{slot} MIGRATING {replica}",
        f"{slot} MIGRATING {UNKNOWN_NODE}",
        f"{slot} NODE {replica}",
        f"{slot} NODE {UNKNOWN_NODE}",
        f"{slot} NONSENSE",
        slot,
        "CLUSTER SETSLOT x STABLE",
        "CLUSTER COUNTKEYSINSLOT 99999",
        f"{slot} MIGRATING {target}",
        f"{slot} STABLE",
    ) == [
        f"I'm already the owner of hash slot {SLOT}",
        "Target node is myself",
        "Target node is not a master",
        f"I don't know about node {UNKNOWN_NODE}",
        "Target node is not a master",
        f"Unknown node {UNKNOWN_NODE}",
        "Invalid CLUSTER SETSLOT action or number of arguments. Try CLUSTER HELP",
        "wrong number of arguments for 'cluster|setslot' command",
        "Invalid or out of range slot",
        "Invalid slot",
        "OK",
        "OK",
    ]
    assert await cluster.owned(0) == "0-8191"
    assert await cluster.asks(1, f"{slot} MIGRATING {source}") == [f"I'm not the owner of hash slot {SLOT}"]
    assert await cluster.asks(2, f"{slot} STABLE") == ["Please use SETSLOT only with masters."]


async def test_the_highest_epoch_is_taken_once(world: ContractWorld) -> None:
    cluster = await formed(world)
    highest = max(node.epoch for node in cluster.plan.nodes)
    assert await cluster.asks(0, "CLUSTER BUMPEPOCH", "CLUSTER BUMPEPOCH") == [
        f"BUMPED {highest + 1}",
        f"STILL {highest + 1}",
    ]


async def test_users_and_functions_are_listed_in_the_form_that_sets_them(world: ContractWorld) -> None:
    plan = await world.started()
    code = "#!lua name=lib\nredis.register_function('f', function() return 1 end)"
    secret = f"#{'ab' * 32}"
    rules = f"on {secret} ~app:* resetchannels -@all +@read"
    one, two = [node.addresses.control for node in plan.nodes]
    async with world.client(one) as first, world.client(two) as second:
        loaded, again, replaced = await first.run(
            ("FUNCTION", "LOAD", code), ("FUNCTION", "LOAD", code), ("FUNCTION", "LOAD", "REPLACE", code)
        )
        assert (loaded, str(again), replaced) == ("lib", "Library 'lib' already exists", "lib")
        (listed,) = (await first.run(("FUNCTION", "LIST", "WITHCODE")))[0]
        table = dict(zip(listed[::2], listed[1::2], strict=True))
        assert (table["library_name"], table["library_code"]) == ("lib", code)
        assert await first.run(("ACL", "SETUSER", "app", *rules.split())) == ["OK"]
        (users,) = await first.run(("ACL", "LIST"))
        # Some versions also list what a user has by default.
        plain = [line.replace(" sanitize-payload", "").replace(" alldbs", "") for line in users]
        assert plain == [f"user app {rules}", "user default on nopass ~* &* +@all"]
        _, name, user_rules = users[0].split(" ", 2)
        assert await second.run(("ACL", "SETUSER", name, *user_rules.split())) == ["OK"]
        assert await second.run(("ACL", "LIST")) == [users]
