"""Several faults at once: if the doctor's repairs are pasted in their order, the cluster heals and keeps its keys."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from itertools import combinations
from typing import Any

import anyio
import pytest

from tests.support.commands.in_memory import InMemoryCli
from tests.support.doctor_advice import doctor_report, suggested_commands
from valkey_bootstrap.testing.simulation import Simulation, slot_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("no_pause")]


@pytest.fixture
def shop(command: InMemoryCli) -> InMemoryCli:
    """A cluster with keys. Its primaries are shop0 to shop2, and their replicas shop4, shop5 and shop3."""
    command.ok("create", "shop", "--nodes", 6, "--replicas", 1)
    command.fill()
    return command


def errors(command: InMemoryCli) -> list[dict[str, Any]]:
    findings = json.loads(command("doctor", "shop", "--output", "json").stdout)["findings"]
    return [finding for finding in findings if finding["level"] == "error"]


def causes(command: InMemoryCli) -> list[tuple[str | None, str]]:
    return [(finding["node"], finding["cause"]) for finding in errors(command)]


def heal(command: InMemoryCli) -> None:
    """Apply all repairs from one doctor run. Then check that no error remains and no key is lost."""
    simulation = command.servers.simulation
    diagnosis = doctor_report(command, "shop")
    for node in simulation.nodes.values():
        node.banned.clear()  # After a minute, servers accept forgotten nodes again.
    for finding in diagnosis["findings"]:
        if finding["cause"] == "bus-port-blocked":
            simulation.set_bus(finding["node"], opened=True)
        if finding["cause"] == "memory-full":
            command.servers[finding["node"]].refusals.clear()
    simulation.note_change()
    lines = suggested_commands(diagnosis)
    assert len(set(lines)) == len(lines)
    for line in lines:
        command.ok(*shlex.split(line))
    assert errors(command) == []
    assert command.kept()


def stop(command: InMemoryCli, node: str) -> None:
    command.ok("stop", "shop", "--node", node)


def forget(command: InMemoryCli, node: str, *by: str) -> None:
    """Make other nodes forget a node: all of them by default. A replica refuses to forget its primary."""
    nodes = command.servers.simulation.nodes
    for name in by or nodes.keys() - {node}:
        if nodes[name].up and nodes[name].primary != nodes[node].id:
            command.servers.simulation.forget(name, nodes[node].id)


def cut_off(command: InMemoryCli, primary: str, replica: str) -> None:
    """Block the bus port of a primary, so that its replica is promoted."""
    command.servers.simulation.set_bus(primary, opened=False)
    command.servers.simulation.fail_over(replica)


def drop_slot(command: InMemoryCli, node: str) -> int:
    """Take a slot with keys from its owner on all nodes."""
    owner = command.servers.simulation.nodes[node]
    slot = next(slot_of(key) for key in owner.data["db0"])
    owner.slots &= ~(1 << slot)
    command.servers.simulation.note_change()
    return slot


def soft_reset(command: InMemoryCli, replica: str) -> None:
    """Make a replica a primary without slots, as `CLUSTER RESET SOFT` does."""
    node = command.servers.simulation.nodes[replica]
    node.primary, node.data = None, {}
    command.servers.simulation.raise_epoch(node)


def fill_memory(command: InMemoryCli, node: str) -> None:
    command.servers[node].refuse(("SETRANGE",), "OOM command not allowed when used memory > 'maxmemory'.")


def lose_files(command: InMemoryCli, node: str) -> None:
    """Restart a server without its files."""
    command.servers.simulation.views()
    command.servers.simulation.lose(node)


FAULTS: dict[str, Callable[[InMemoryCli], object]] = {
    "stopped": lambda shop: stop(shop, "shop0"),
    "frozen": lambda shop: setattr(shop.servers["shop4"], "paused", True),
    "password": lambda shop: shop.servers["shop5"].settings.update(requirepass="other"),
    "cut-off": lambda shop: cut_off(shop, "shop2", "shop3"),
    "forgotten": lambda shop: forget(shop, "shop1"),
    "slot": lambda shop: drop_slot(shop, "shop1"),
    "memory": lambda shop: fill_memory(shop, "shop1"),
    "left": lambda shop: soft_reset(shop, "shop4"),
    "lost": lambda shop: lose_files(shop, "shop1"),
}


@pytest.mark.sampled("stopped")
@pytest.mark.parametrize("faults", list(combinations(FAULTS, 2)), ids="+".join)
def test_any_two_faults(shop: InMemoryCli, faults: tuple[str, str]) -> None:
    for fault in faults:
        FAULTS[fault](shop)
    heal(shop)


def test_a_primary_that_was_cut_off_gives_way_to_its_replica(shop: InMemoryCli) -> None:
    cut_off(shop, "shop1", "shop5")
    assert causes(shop) == [("shop1", "bus-port-blocked")], "both claim its slots until it is connected again"


def test_a_dead_primary_that_was_forgotten_and_returns(shop: InMemoryCli) -> None:
    stop(shop, "shop1")
    shop.servers.simulation.fail_over("shop5")
    forget(shop, "shop1")
    shop.servers.simulation.set_up("shop1", up=True)
    (finding,) = errors(shop)
    assert (finding["node"], finding["cause"]) == ("shop1", "unknown")
    assert re.search("can take 60 seconds.*`valkey-bootstrap start shop --timeout 120`", finding["repair"])
    heal(shop)


def test_slots_of_a_dead_primary_that_all_nodes_have_forgotten(command: InMemoryCli) -> None:
    command.ok("create", "shop", "--nodes", 3, "--replicas", 0)
    command.fill()
    stop(command, "shop1")
    forget(command, "shop1")
    assert causes(command) == [("shop1", "server-stopped")], "its slots get no other owner"
    heal(command)


def test_a_slot_returns_to_the_primary_that_has_its_keys(shop: InMemoryCli) -> None:
    shop.ok("rebalance", "shop", "--weight", "shop1=0")
    slot = drop_slot(shop, "shop2")
    assert causes(shop) == [(None, "slots-uncovered")]
    heal(shop)
    assert shop.servers.simulation.nodes["shop2"].slots >> slot & 1, "planned for another one"


def test_a_forgotten_primary_with_another_fault(shop: InMemoryCli) -> None:
    forget(shop, "shop1", "shop0")
    fill_memory(shop, "shop1")
    assert causes(shop) == [("shop1", "memory-full"), ("shop1", "unknown")], "`wait` needs the memory first"


@pytest.mark.parametrize("fault", [stop, soft_reset])
def test_a_primary_that_lacks_replicas_keeps_its_safeguard(
    shop: InMemoryCli, fault: Callable[[InMemoryCli, str], None]
) -> None:
    shop.servers["shop0"].refuse(("SETRANGE",), "NOREPLICAS Not enough good replicas to write.")
    fault(shop, "shop4")
    repairs = {finding["cause"]: finding["repair"] for finding in errors(shop)}
    assert repairs["too-few-in-sync"].endswith("wait for shop4 to be in sync (shop0): `valkey-bootstrap start shop`")


def test_a_stopped_server_is_started_after_all_others_respond(shop: InMemoryCli) -> None:
    """`valkey-bootstrap start` waits until all nodes agree."""
    stop(shop, "shop0")
    shop.servers["shop4"].settings["requirepass"] = "other"
    assert causes(shop) == [("shop4", "password-differs"), ("shop0", "server-stopped")]
    shop.ok("stop", "shop", "--node", "shop4")
    shop.ok("start", "shop", "--node", "shop4")


def test_a_restart_that_deletes_keys_is_not_advised_silently(command: InMemoryCli) -> None:
    command.ok("create", "shop", "--nodes", 3, "--replicas", 0, "--set", "appendonly=no", "--set", "save=")
    command.servers["shop1"].settings["requirepass"] = "other"
    (finding,) = errors(command)
    words = "restart it, which restores its password, but deletes any keys that are not on a running replica: `"
    assert finding["repair"].startswith(words)


def test_the_plan_and_the_doctor_agree_about_failover(command: InMemoryCli) -> None:
    stderr = command("create", "shop", "--nodes", 2).stderr
    assert "--nodes 6 --replicas 1" in stderr
    (finding,) = command.json("doctor", "shop")["findings"]
    assert finding["repair"].endswith("`valkey-bootstrap scale shop --nodes 6 --replicas 1`")


def test_lost_keys_are_named_before_the_other_nodes_notice_the_stop(command, monkeypatch):
    command.ok("create", "shop", "--nodes", 3)
    command.fill()
    monkeypatch.setattr(Simulation, "_flag_unreachable", lambda *_: None)
    stop(command, "shop2")
    anyio.run(command.runtime.remove, "shop", ["shop2"])
    assert "discard the keys in slots 10923-16383" in command("doctor", "shop").stdout
