"""Topology changes: their dry runs, their refusals, and how they resume after a kill."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import count

import pytest

from tests.support.commands.in_memory import InMemoryCli
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.reconcile.connections.base import Reply, Unreachable
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.testing import FAKE_SERVER, FakeClient
from valkey_bootstrap.testing.simulation import Job, slot_of
from valkey_bootstrap.testing.slot_moves import set_slot

pytestmark = pytest.mark.slow

SIX = ("--nodes", 6, "--replicas", 1)
BY_KEYS = ServerInfo("valkey", (8, 1, 8), "fake-valkey-server")
"""A server that moves slots key by key."""

Args = tuple[str | int, ...]
REQUESTS: Mapping[str, Args] = {
    "grow": ("scale", "--nodes", 9),
    "shrink": ("scale", "--nodes", 4),
    "more replicas": ("scale", "--nodes", 9, "--replicas", 2),
    "a replica": ("add-node", "--replica-of", "valkey1"),
    "a primary": ("add-node", "--primary"),
    "without a primary": ("remove-node", "valkey1", "--fewer-replicas"),
    "spread": ("rebalance", "--weight", "valkey0=2"),
    "move": ("reshard", "--to", "valkey1", "--count", 700),
}


def topology(command: InMemoryCli) -> dict[str, str | int]:
    """Return for each node its number of slots, or its primary. Check that all are healthy."""
    document = command.json("status")
    assert document["health"] == "ok", document["doubts"]
    return {
        node["name"]: node["primary"] or sum(last - first + 1 for first, last in node["slots"])
        for node in document["nodes"]
    }


MakeMemory = Callable[[ServerInfo], InMemoryCli]


def filled(command: InMemoryCli) -> InMemoryCli:
    """Three primaries with a replica each, and keys."""
    command.ok(*SIX)
    command.fill()
    return command


@pytest.fixture(params=[FAKE_SERVER, BY_KEYS], ids=["ranges", "keys"])
def six(request: pytest.FixtureRequest, in_memory: MakeMemory) -> InMemoryCli:
    """The cluster of `filled`, on servers that move whole ranges and on servers that move single keys."""
    return filled(in_memory(request.param))


@pytest.mark.sampled("ranges", "keys-move", "keys-shrink")
@pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)
def test_a_change_does_what_its_dry_run_says(six: InMemoryCli, request_: Args) -> None:
    before, (record,) = topology(six), six.json("list")["clusters"]
    planned = six.json(*request_, "--dry-run")
    assert planned["changed"] is False
    assert (topology(six), six.json("list")["clusters"]) == (before, [record])
    result = six.json(*request_)
    assert result["changed"] is True
    assert (result["changes"], result["moves"]) == (planned["changes"], planned["moves"])
    after = topology(six)
    assert {
        change["node"] for change in result["changes"] if change["action"] != "change"
    } == before.keys() ^ after.keys()
    for change in result["changes"]:
        if change["action"] != "remove":
            role = after[change["node"]]
            what = f"replica of {role}" if isinstance(role, str) else f"primary of {role} slots"
            assert change["text"].endswith(what)
    assert six.kept()
    assert six.servers.running("valkey1") == ("valkey1" in after)
    if request_[0] in ("scale", "rebalance"):
        again = six(*request_)
        assert (again.returncode, "nothing was changed" in again.stderr) == (0, True), again.stderr
        assert topology(six) == after


def test_the_text_of_a_dry_run(command: InMemoryCli) -> None:
    command.ok(*SIX)
    done = command("scale", "--nodes", 8, "--dry-run")
    assert (done.returncode, done.stderr) == (0, "")
    assert (
        done.stdout
        == """\
  ~ valkey0  127.0.0.1:6379  primary of 5461 slots -> primary of 4096 slots
  ~ valkey1  127.0.0.1:6380  primary of 5462 slots -> primary of 4096 slots
  ~ valkey2  127.0.0.1:6381  primary of 5461 slots -> primary of 4096 slots
  + valkey6  127.0.0.1:6385  primary of 4096 slots
  + valkey7  127.0.0.1:6386  replica of valkey6

slots to move:
    valkey0 -> valkey6  1365  4096-5460
    valkey1 -> valkey6  1366  9557-10922
    valkey2 -> valkey6  1365  15019-16383

Plan: 2 to add, 3 to change, 0 to remove, 4096 slots to move. Nothing was changed.
"""
    )


def test_new_replicas_replicate_a_primary_in_another_zone(command: InMemoryCli) -> None:
    command.ok("--nodes", 3, "--zones", "a,b,c")
    command.ok("scale", "--nodes", 6, "--replicas", 1)
    assert list(topology(command).values())[3:] == ["valkey2", "valkey0", "valkey1"], "as in a new cluster"


def test_new_replicas_are_not_in_the_zone_of_their_primary(command: InMemoryCli) -> None:
    command.ok("--nodes", 3, "--zones", "a,b,c")
    for primary in (0, 0, 2):
        command.ok("add-node", "--replica-of", primary)
    assert [node["zone"] for node in command.json("status")["nodes"]] == ["a", "b", "c", "b", "c", "a"]


@pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)
def test_a_node_that_does_not_respond_is_named_and_nothing_is_changed(command: InMemoryCli, request_: Args) -> None:
    filled(command)
    before = len(command.changed())
    command.servers["valkey3"].hangs = True
    stderr = command.fails(4, *request_)
    assert "(not-healthy)" in stderr
    assert "valkey3" in stderr
    assert len(command.changed()) == before


def test_scale_records_how_many_replicas_are_wanted_even_if_the_topology_fits(command: InMemoryCli) -> None:
    command.ok("--nodes", 3)
    command.ok("add-node", "--count", 3)
    assert not command.json("scale", *SIX)["changed"]
    command.ok(*SIX)
    command.ok("scale", "--nodes", 8)
    assert len([primary for primary in topology(command).values() if isinstance(primary, str)]) == 4


def test_new_nodes_get_the_users_of_most_nodes(command: InMemoryCli) -> None:
    command.ok("--nodes", 3)
    command.ok("call", "ACL", "SETUSER", "app", "on")
    command.ok("call", "--node", 0, "ACL", "SETUSER", "odd", "on")
    command.ok("add-node")
    assert command.servers["valkey3"].users.keys() == {"default", "app"}


def test_new_primaries_that_refuse_writes_without_replicas_get_the_functions(command: InMemoryCli) -> None:
    command.ok(*SIX, "--set", "min-replicas-to-write=1")
    command.ok("call", "--primaries", "FUNCTION", "LOAD", "#!lua name=mine\nserver.register_function('f', print)")
    command.ok("scale", "--nodes", 8)
    assert command.ok("call", "--primaries", "FUNCTION", "LIST").count("mine") == 4


def test_a_change_continues_more_slowly_if_servers_respond_late(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    filled(command)
    # The loop polls all six nodes. The five that stay are polled alone before that.
    monkeypatch.setattr(
        "valkey_bootstrap.reconcile.connections.all_nodes.median", lambda taken: 9.0 if len(taken) == 6 else 0.0
    )
    stderr = command("remove-node", "valkey5", "--fewer-replicas", "--progress", "json").stderr
    assert "the servers are overloaded (the last responses took 9.00 s)" in stderr


# A command that is killed.


def kill_and_repeat(six: InMemoryCli, after: int, request_: Args) -> bool:
    """Kill a command after it has sent `after` changes, and run it again. Return whether it was killed."""
    before = topology(six)
    killed = six.killed_after(after, *request_)
    (record,) = six.json("list")["clusters"]
    if killed and len(record["nodes"]) != len(before):
        stderr = six.fails(4, "rebalance", "--threshold", 0)
        assert "(unfinished)" in stderr
        assert " ".join(map(str, request_)) in stderr.replace("=", " ")
    if request_[0] == "remove-node" and request_[1] not in {node["name"] for node in record["nodes"]}:
        # It was killed when everything was done.
        assert "(no-such-node)" in six.fails(2, *request_)
    else:
        six.ok(*request_)
    assert six.kept()
    after_all = topology(six)
    # Nothing of it is unfinished: the next change is a new one.
    assert not six.json("rebalance", "--dry-run", "--threshold", 100)["changed"]
    if request_[0] == "scale":
        assert len(after_all) == request_[2]
    return killed


@pytest.mark.parametrize(
    ("name", "after"),
    [*(("grow", after) for after in (0, 20, 33, 40)), *(("shrink", after) for after in (0, 5, 10, 16))],
)
def test_a_change_that_was_killed_while_ranges_move_is_continued(in_memory: MakeMemory, name: str, after: int) -> None:
    assert kill_and_repeat(filled(in_memory(FAKE_SERVER)), after, REQUESTS[name])


@pytest.mark.sampled("12", "60", "190")
@pytest.mark.parametrize("after", [12, 40, 41, 60, 100, 150, 190])
def test_a_change_that_was_killed_while_keys_move_is_continued(in_memory: MakeMemory, after: int) -> None:
    assert kill_and_repeat(filled(in_memory(BY_KEYS)), after, ("reshard", "--to", "valkey1", "--slots", "0-59"))


def test_scale_gives_lost_replicas_back(in_memory: MakeMemory) -> None:
    six = filled(in_memory(FAKE_SERVER))
    six.ok("stop", "--node", "valkey3")
    assert "replace the lost replica afterwards" in six.fails(4, "remove-node", "valkey3")
    six.ok("remove-node", "valkey3", "--fewer-replicas")
    six.ok("scale", "--nodes", 6)
    assert len([primary for primary in topology(six).values() if isinstance(primary, str)]) == 3
    assert six.kept()


def test_scale_keeps_replicas_that_were_added_individually(command: InMemoryCli) -> None:
    command.ok("--nodes", 3)
    for number in (4, 5, 6):
        command.ok("add-node")
        assert not command.json("scale", "--nodes", number)["changed"]
    command.ok("scale", "--nodes", 8)
    assert len([primary for primary in topology(command).values() if isinstance(primary, str)]) == 4


FUNCTIONS = "#!lua name=mine\n-- \u00a0 \udcff\nserver.register_function('f', function() end)"
"""A library with a no-break space, and with a byte that is not UTF-8."""


def test_replicas_that_become_primaries_get_the_functions_again(in_memory: MakeMemory) -> None:
    six = filled(in_memory(FAKE_SERVER))
    six.ok("call", "--primaries", "FUNCTION", "LOAD", FUNCTIONS)
    six.ok("scale", "--nodes", 6, "--replicas", 0)
    assert [server.functions for server in six.servers] == [{"mine": FUNCTIONS}] * 6


def test_new_primaries_that_demand_replicas_get_the_functions(command: InMemoryCli) -> None:
    command.ok("--nodes", 4, "--replicas", 1, "--set", "min-replicas-to-write=1")
    command.ok("call", "--primaries", "FUNCTION", "LOAD", FUNCTIONS)
    command.ok("scale", "--nodes", 6)
    primaries = [name for name, role in topology(command).items() if isinstance(role, int)]
    assert [command.servers[name].functions for name in primaries] == [{"mine": FUNCTIONS}] * 3


def test_scale_ends_an_interrupted_change_if_the_topology_is_right(six: InMemoryCli) -> None:
    assert six.killed_after(12, "reshard", "--to", "valkey1", "--count", 40)
    assert "`valkey-bootstrap scale valkey --nodes N`" in six.fails(4, "start")
    six.ok("scale", "--nodes", 6)
    six.ok("start")
    assert six.kept()


@pytest.mark.parametrize(
    ("name", "after"), [("grow", 1), ("grow", 20), ("grow", 35), ("shrink", 14), ("a replica", 3), ("a primary", 20)]
)
def test_a_node_that_died_during_a_change_can_be_removed(command: InMemoryCli, name: str, after: int) -> None:
    """Every other command would first try to start it, and fail."""
    filled(command)
    assert command.killed_after(after, *REQUESTS[name])
    simulation = command.servers.simulation
    primaries = {node.primary: node.name for node in simulation.nodes.values()}
    dead = next(node for node in simulation.nodes.values() if node.id in primaries)
    simulation.set_up(dead.name, up=False)
    simulation.fail_over(primaries[dead.id])
    command.runtime.deaths[dead.name] = "No space left on device"
    stderr = command.fails(5, *REQUESTS[name])
    repair = f"remove-node {dead.name} --lose-data --fewer-replicas -c valkey"
    assert f"`valkey-bootstrap {repair}`" in stderr
    command.ok(*repair.split())
    assert dead.name not in topology(command)
    assert command.kept()
    assert {server.name for server in command.servers} == topology(command).keys(), "no server is left over"
    command.ok("start")


@pytest.mark.parametrize("dead", ["valkey0", "valkey1"], ids=["source", "target"])
def test_a_node_that_died_while_its_keys_moved_can_be_removed(
    in_memory: MakeMemory, monkeypatch: pytest.MonkeyPatch, dead: str
) -> None:
    monkeypatch.setattr("valkey_bootstrap.operations.reshape.change.STABILIZE_SECONDS", 0.1)
    three = in_memory(BY_KEYS)
    three.ok("--nodes", 3)
    three.fill(3000)
    move = ("reshard", "--to", "valkey1", "--slots", "0-59")
    assert three.killed_after(150, *move)
    three.servers.simulation.set_up(dead, up=False)
    three.runtime.deaths[dead] = "Bad file format reading the append only file"
    left = keys_on_running_primaries(three)
    repair = f"remove-node {dead} --lose-data --fewer-replicas -c valkey"
    assert f"`valkey-bootstrap {repair}`" in three.fails(5, *move)
    three.ok(*repair.split())
    assert dead not in topology(three)
    assert keys_on_running_primaries(three) == left


def keys_on_running_primaries(command: InMemoryCli) -> dict[str, str]:
    """Return all keys of the primaries that run. Those of a half moved slot may be on a node that does not own it."""
    nodes = command.servers.simulation.nodes.values()
    return {key: value for node in nodes if node.up for key, value in node.data.get("db0", {}).items()}


def test_a_primary_that_lost_its_data_during_a_change_gets_it_back_from_its_replica(command: InMemoryCli) -> None:
    """It is the only server that is started again, at its old address, where its replica would copy it."""
    filled(command)
    assert command.killed_after(20, "scale", "--nodes", 9)
    command.servers.remove("valkey0")
    command.ok("scale", "--nodes", 9)
    assert command.kept()


def test_a_dead_primary_is_removed_only_after_its_replica_was_promoted(command: InMemoryCli) -> None:
    filled(command)
    command.servers.simulation.set_up("valkey0", up=False)
    removal = ("remove-node", "valkey0", "--fewer-replicas", "--lose-data")
    stderr = command.fails(4, *removal)
    repair = "failover valkey4 -c valkey"
    assert "has its keys" not in stderr
    assert "hint: bring valkey0 back: `valkey-bootstrap start valkey`" in stderr
    assert f"lose any writes that it has not received: `valkey-bootstrap {repair}`" in stderr
    command.ok(*repair.split())
    command.ok(*removal)
    assert command.kept()


def test_the_replica_of_a_dead_primary_is_promoted_if_the_servers_cannot_arrange_that(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("valkey_bootstrap.operations.reshape.change.STABILIZE_SECONDS", 0.1)
    filled(command)
    assert command.killed_after(20, "scale", "--nodes", 9)
    for node in command.servers:
        command.servers.simulation.set_up(node.name, up=False)
    command.runtime.deaths["valkey0"] = "Bad file format reading the append only file"
    stderr = command("remove-node", "valkey0", "--lose-data", "--fewer-replicas").stderr
    assert "valkey4 took over from valkey0, with the last copy of the keys" in stderr
    assert command.kept()


def test_a_primary_that_only_responds_late_is_not_replaced(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its replica may lack its last writes, and the node would be deleted as one without slots."""
    monkeypatch.setattr("valkey_bootstrap.operations.reshape.change.STABILIZE_SECONDS", 0.1)
    filled(command)
    removal = ("remove-node", "valkey1", "--fewer-replicas")
    assert command.killed_after(1, *removal)
    command.servers["valkey1"].hangs = True
    assert "valkey1 does not respond, and its replica valkey5" in command.fails(4, *removal)
    command.servers["valkey1"].hangs = False
    assert command.servers.simulation.nodes["valkey1"].slots
    command.ok(*removal)
    assert command.kept()


def test_a_change_that_fails_while_it_is_recorded_leaves_nothing_unfinished(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    filled(command)
    record, errors = command.runtime.amend, [NodeFailed("interrupted")]

    async def record_and_fail(plan: Plan) -> None:
        await record(plan)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(command.runtime, "amend", record_and_fail)
    command.fails(5, "add-node")
    command.ok("start")
    assert len(topology(command)) == 6


def test_slots_do_not_move_to_a_server_that_cannot_read_their_keys(command: InMemoryCli) -> None:
    command.ok(*SIX)
    reshard = ("reshard", "--from", "valkey0", "--to", "valkey1", "--count", 10)
    command.servers["valkey1"].version = BY_KEYS.version
    command.ok(*reshard)
    command.fill()
    stderr = command.fails(4, *reshard)
    words = "valkey1 runs valkey 8.1, which cannot read keys from valkey0 (valkey 9.1) (older-server)"
    assert words in stderr
    # Another tool has tried it.
    simulation = command.servers.simulation
    source, target = (simulation.nodes[name] for name in ("valkey0", "valkey1"))
    slot = slot_of(next(iter(source.data["db0"])))
    set_slot(simulation, target.name, slot, "IMPORTING", source.id)
    set_slot(simulation, source.name, slot, "MIGRATING", target.id)
    command.ok("reshard", "--from", "valkey1", "--to", "valkey0", "--count", 10)
    assert not source.open_slots | target.open_slots
    assert command.kept()
    command.servers["valkey0"].flavor, command.servers["valkey0"].version = "redis", (7, 4, 0)
    command.servers["valkey1"].version = FAKE_SERVER.version
    words = "valkey1 runs valkey 9.1, which cannot read keys from valkey0 (redis 7.4) (older-server)"
    assert words in command.fails(4, *reshard)


def test_a_job_that_never_ends_is_named(command: InMemoryCli) -> None:
    simulation = filled(command).servers.simulation
    source, target = (simulation.nodes[name].id for name in ("valkey0", "valkey1"))
    # Clients write faster than the target receives.
    simulation.jobs.append(Job(source, target, ((0, 9),), "waiting-to-pause", count(500)))
    stderr = command.fails(6, "rebalance", "--timeout", 0.5)
    assert "no slot or key has moved for 0.5 s: valkey0: 10 slots, waiting to pause, 500 bytes to send" in stderr
    assert "hint: reduce the write load and run the same command again" in stderr


def test_slots_move_key_by_key_if_a_job_fails_under_io_threads(command: InMemoryCli) -> None:
    filled(command)
    command.servers["valkey0"].refuse(("CLUSTER", "MIGRATESLOTS"), "Failed to process command during slot migration")
    command.ok("reshard", "--from", "valkey0", "--to", "valkey1", "--count", 2000)
    assert "MIGRATE" in {words[0] for _, words in command.changed()}
    assert command.kept()


def test_slots_move_although_servers_respond_late_or_are_busy(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    filled(command)
    jobs, move = ("CLUSTER", "GETSLOTMIGRATIONS"), ("CLUSTER", "MIGRATESLOTS")
    command.servers["valkey1"].refuse(jobs, "BUSY Valkey is busy running a script.", times=1)
    send, late = FakeClient.send, [move, jobs]

    async def send_slowly(client: FakeClient, *commands: Command) -> Sequence[Reply]:
        replies = await send(client, *commands)
        if late and commands and commands[0][:2] == late[0]:
            late.pop(0)
            raise Unreachable(f"{client.address} does not respond in time", code="no-answer")
        return replies

    monkeypatch.setattr(FakeClient, "send", send_slowly)
    command.ok("reshard", "--to", "valkey1", "--count", 10)
    assert not late
    assert command.kept()


@pytest.mark.parametrize(("state", "cancelled"), [("replicating", True), ("failover-granted", False)])
def test_a_job_is_not_cancelled_while_its_target_takes_ownership(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch, state: str, cancelled: bool
) -> None:
    """The source would accept writes again, and lose them when it learns that the target has the slots."""
    monkeypatch.setattr("valkey_bootstrap.testing.slot_moves.Job", partial(Job, state=state))
    monkeypatch.setattr("valkey_bootstrap.reconcile.migration.atomic.CANCEL_SECONDS", 2 if cancelled else 0.1)
    filled(command)
    assert "no slot or key has moved" in command.fails(6, "reshard", "--to", "valkey1", "--count", 10, "--timeout", 0.3)
    assert cancelled == any("CANCELSLOTMIGRATIONS" in sent for _, sent in command.servers.journal)


def test_keys_that_expire_while_their_slots_move_are_skipped(in_memory: MakeMemory) -> None:
    command = filled(in_memory(BY_KEYS))
    # The source redirects requests for such keys to the target.
    command.servers["valkey0"].refuse(("MEMORY", "USAGE"), "ASK 0 127.0.0.1:6380", times=5)
    command.ok("reshard", "--to", "valkey1", "--from", "valkey0", "--count", 1000)
    assert command.kept()


def test_of_two_copies_of_a_key_the_slots_owner_has_the_right_one(six: InMemoryCli) -> None:
    """If a move is interrupted and then given up, its target keeps old copies of keys."""
    simulation = six.servers.simulation
    key = next(key for key in simulation.nodes["valkey0"].data["db0"])
    set_slot(simulation, "valkey1", slot_of(key), "IMPORTING", simulation.nodes["valkey0"].id)
    simulation.put("valkey1", key, "old")
    for action in ("IMPORTING", "NODE", "STABLE"):
        # The server's replicas are slow for a moment.
        refused = ("CLUSTER", "SETSLOT", str(slot_of(key)), action)
        six.servers["valkey1"].refuse(refused, "NOREPLICAS Not enough good replicas to write.", times=1)
    six.ok("rebalance")
    assert six.kept()


@pytest.mark.thorough
@pytest.mark.parametrize("request_", REQUESTS.values(), ids=REQUESTS)
def test_a_change_that_was_killed_at_any_command_is_continued(in_memory: MakeMemory, request_: Args) -> None:
    after = 0
    while kill_and_repeat(filled(in_memory(FAKE_SERVER)), after, request_):
        after += 1
    assert after > 10


# External servers.


def external(command: InMemoryCli) -> tuple[str, ...]:
    """Form a cluster of three external servers, and return the flag that names it."""
    where = [Address("127.0.0.1", port) for port in (7001, 7002, 7003)]
    for address in where:
        command.servers.add(str(address), address)
    command.ok("form", *map(str, where))
    return "-c", str(where[-1])


def test_external_servers_are_added_by_name_and_met_at_their_bus_ports(command: InMemoryCli) -> None:
    cluster = external(command)
    for port in (7004, 7005):
        command.servers.add(f"new{port}", Address("127.0.0.1", port), bus_port=port + 100)
    # An earlier command was killed after it had introduced the first one.
    command.servers.simulation.set_epoch("new7004", 4)
    command.servers.simulation.meet("127.0.0.1:7001", Address("127.0.0.1", 7004), 7104)
    add = ("add-node", "localhost:7004", "localhost:7005", *cluster, "--timeout", "5")
    command.ok(*add)
    assert len(command.json("status", cluster[1])["nodes"]) == 5
    assert not command.json(*add)["changed"]


def test_a_half_moved_slot_of_a_dead_external_server_is_given_up_only_on_request(command: InMemoryCli) -> None:
    cluster = external(command)
    simulation = command.servers.simulation
    dead, target = (simulation.nodes[f"127.0.0.1:{port}"] for port in (7001, 7002))
    set_slot(simulation, target.name, 5, "IMPORTING", dead.id)
    set_slot(simulation, dead.name, 5, "MIGRATING", target.id)
    simulation.set_up(dead.name, up=False)
    stderr = command.fails(5, "rebalance", *cluster)
    assert f"{target.name} has open slot 5" in stderr
    repair = f"remove-node {dead.name} --lose-data --fewer-replicas {' '.join(cluster)}"
    assert f"`valkey-bootstrap {repair}`" in stderr
    command.ok(*repair.split())
    assert len(command.json("status", cluster[1])["nodes"]) == 2


def test_a_killed_move_between_external_servers(in_memory: MakeMemory, monkeypatch: pytest.MonkeyPatch) -> None:
    command = in_memory(BY_KEYS)
    cluster = external(command)
    command.fill()
    source, target = (command.servers.simulation.nodes[f"127.0.0.1:{port}"] for port in (7001, 7002))
    assert command.killed_after(300, "reshard", "--from", source.name, "--to", target.name, "--count", 200, *cluster)
    assert source.open_slots
    # The lock on the journal still exists, as if the command were running.
    before = len(command.changed())
    assert "another command is changing 127.0.0.1:7001" in command.fails(4, "rebalance", *cluster)
    assert len(command.changed()) == before
    monkeypatch.setattr("valkey_bootstrap.platforms.is_file_held", lambda *_: False)
    unfinished = command.json("status", cluster[1])["unfinished"]
    assert "`valkey-bootstrap rebalance --threshold=100 -c 127.0.0.1:7001`" in unfinished
    command.ok("rebalance", "--threshold", 100, *cluster)
    assert not command.json("status", cluster[1])["unfinished"]
    assert not source.open_slots
    assert command.kept()
    command.servers[source.name].refuse(("CLUSTER", "SETSLOT"), "NOPERM")
    stderr = command.fails(5, "reshard", "--from", source.name, "--to", target.name, "--count", 200, *cluster)
    assert "run `reshard` again with the number of slots left to move" in stderr
    assert "same command" not in stderr


def test_the_journal_of_a_killed_command_changes_nothing_once_the_settings_are_restored(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = external(command)
    command.fill()
    assert command.killed_after(4, "reshard", "--to", "127.0.0.1:7002", "--count", 200, *cluster)
    monkeypatch.setattr("valkey_bootstrap.platforms.is_file_held", lambda *_: False)
    # This server gets a new `run_id`, so no later journal replaces that of the killed command.
    command.servers["127.0.0.1:7001"].restarts += 1
    command.servers["127.0.0.1:7001"].settings.clear()
    assert "nothing was changed" not in command("rebalance", *cluster).stderr
    assert "nothing was changed" in command("rebalance", *cluster).stderr


@pytest.mark.parametrize("error", ["LOADING Valkey is loading the dataset in memory", "BUSY Valkey is busy"])
@pytest.mark.parametrize("loads", [3, None], ids=["for a moment", "for long"])
def test_an_external_server_that_is_busy_when_it_leaves(
    command: InMemoryCli, monkeypatch: pytest.MonkeyPatch, loads: int | None, error: str
) -> None:
    """A primary that has given its last slot away becomes a replica of the new owner, and syncs from it."""
    monkeypatch.setattr("valkey_bootstrap.operations.reshape.servers.REMOVE_SECONDS", 0.5)
    cluster = external(command)
    command.fill()
    leaving, send = command.servers["127.0.0.1:7002"], FakeClient.send

    async def send_and_load(client: FakeClient, *commands: Command) -> Sequence[Reply]:
        replies = await send(client, *commands)
        if commands[0][:2] == ("CLUSTER", "FORGET"):
            for refused in ("FUNCTION", "LIST"), ("CLUSTER", "RESET"):
                leaving.refuse(refused, error, times=loads)
        if commands[0][:2] == ("CLUSTER", "RESET") and replies == ["OK"]:
            # Redis 7.0 deletes all keys before it replies.
            raise Unreachable(f"{client.address} does not respond in time", code="no-answer")
        return replies

    monkeypatch.setattr(FakeClient, "send", send_and_load)
    result = command("remove-node", leaving.name, *cluster)
    assert result.returncode == 0, result.stderr
    warning = (
        f"{leaving.name} has left the cluster, but was too busy to delete its data: delete it with `CLUSTER RESET HARD`"
    )
    assert (warning in result.stderr) == (loads is None)
    assert bool(command.servers.simulation.nodes[leaving.name].data.get("db0")) == (loads is None)
