"""Temporary settings while a cluster forms: they are always restored, and the user's own changes stay."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from threading import Thread

import pytest

from tests.support.simulated_formation import settle
from valkey_bootstrap.errors import Conflict, NodeFailed
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.config_overrides import (
    apply_override,
    external_override,
    live_change_settings,
    managed_override,
    restore_settings,
)
from valkey_bootstrap.reconcile.connections.all_nodes import Clients, open_clients
from valkey_bootstrap.reconcile.connections.base import Reply, Unreachable
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.deployment import Access, Deployment, find_interrupted_command
from valkey_bootstrap.reconcile.journal import Journal, read_entries
from valkey_bootstrap.reconcile.ping_tuner import PingTuner
from valkey_bootstrap.reconcile.rules.commands import Command
from valkey_bootstrap.reconcile.rules.convergence import check_converged
from valkey_bootstrap.reconcile.rules.ping_interval import FAST_GOSSIP, SLOW_GOSSIP
from valkey_bootstrap.reconcile.rules.temporary_settings import DEFAULTS
from valkey_bootstrap.reconcile.rules.views import NodeView, Views
from valkey_bootstrap.testing import FakeServers

pytestmark = pytest.mark.usefixtures("simulated_time")

PLAN: Plan = build_plan(ClusterSpec(nodes=4, replicas=1), Site.assumed())
TIMEOUT = "cluster-node-timeout"
APPLIED = replace(managed_override(PLAN), originals={node.name: dict(DEFAULTS) for node in PLAN.nodes})


@asynccontextmanager
async def formed(settings: Mapping[str, str] | None = None) -> AsyncIterator[tuple[FakeServers, Clients]]:
    """A formed cluster."""
    servers = FakeServers()
    for node in PLAN.nodes:
        servers.add(node.name, node.addresses.control, settings=settings)
    settle(PLAN, servers.simulation)
    async with open_clients(servers.connect, {n.name: n.addresses.control for n in PLAN.nodes}) as clients:
        yield servers, clients


def not_ok(views: Views) -> Views:
    """Return the same views, but all nodes say `cluster_state` fail, as just before a cluster is ready."""
    return {name: replace(view, state="fail") for name, view in views.items() if isinstance(view, NodeView)}


def timeouts(servers: FakeServers) -> list[tuple[str, str]]:
    return [(node, command[3]) for node, command in servers.journal if command[:3] == ("CONFIG", "SET", TIMEOUT)]


@pytest.fixture(autouse=True)
def journals(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory of the journals, which store the settings of external servers."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "valkey-bootstrap"


def journal_count(journals: Path) -> int:
    """Return the number of journals."""
    return len(list(journals.glob("*")))


def settings(servers: FakeServers) -> list[dict[str, str]]:
    return [server.known_settings() for server in servers]


async def test_external_servers_get_their_settings_back(journals: Path) -> None:
    async with formed({TIMEOUT: "3000", "cluster-ping-interval": "700"}) as (servers, clients):
        before = settings(servers)
        async with apply_override(
            await external_override(clients, Reporter("test"), "again"), clients, Reporter("test")
        ):
            assert {each[TIMEOUT] for each in settings(servers)} == {"500"}
            assert journal_count(journals) == 1
        assert settings(servers) == before
        assert journal_count(journals) == 0


async def test_settings_that_did_not_arrive_are_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    lost: list[str] = []
    async with formed() as (servers, clients):
        before = settings(servers)
        run = clients.run

        async def lose_one(name: str, *commands: Command) -> Sequence[Reply]:
            if not lost and commands[0][:2] == ("CONFIG", "SET"):
                lost.append(name)
                raise Unreachable(f"{name} does not respond in time", code="no-answer")
            return await run(name, *commands)

        async with apply_override(managed_override(PLAN), clients, Reporter("test")):
            monkeypatch.setattr(clients, "run", lose_one)
        assert len(lost) == 1
        assert settings(servers) == before


async def test_after_a_kill_the_next_command_restores_the_settings(journals: Path) -> None:
    async with formed({TIMEOUT: "3000"}) as (servers, clients):
        before = settings(servers)
        journal = await open_and_stay(clients)
        assert settings(servers) != before
        with pytest.raises(Conflict, match="another command is changing valkey0, valkey1, valkey2"):
            await external_override(clients, Reporter("test"), "again")
        journal.release()
        # Set by its owner since then.
        servers["valkey1"].settings[TIMEOUT] = "7000"
        before[1][TIMEOUT] = "7000"
        (await open_and_stay(clients)).release()
        await restore_settings(await external_override(clients, Reporter("test"), "again"), clients, Reporter("test"))
        assert settings(servers) == before
        assert journal_count(journals) == 0


async def test_a_change_of_external_servers_also_restores_what_a_killed_formation_left() -> None:
    own = {TIMEOUT: PLAN.nodes[0].setting(TIMEOUT)}
    async with formed(own) as (servers, clients):
        before, reporter = settings(servers), Reporter("test")
        (await open_and_stay(clients)).release()
        override = await external_override(clients, reporter, "rebalance", live_change_settings)
        async with apply_override(override, clients, reporter):
            # Clients use the cluster meanwhile, so the node timeout is restored immediately.
            assert {(each[TIMEOUT], each["cluster-ping-interval"]) for each in settings(servers)} == {
                (own[TIMEOUT], str(FAST_GOSSIP.ping))
            }
        assert settings(servers) == before


async def test_a_change_of_the_cluster_keeps_what_its_user_has_set() -> None:
    async with formed({TIMEOUT: "500", "repl-diskless-sync-delay": "7"}) as (servers, clients):
        before = settings(servers)
        override = managed_override(PLAN, live_change_settings)
        async with (
            apply_override(override, clients, Reporter("test")),
            apply_override(override, clients, Reporter("test")),
        ):
            assert settings(servers) != before
        assert settings(servers) == before


def test_a_command_that_was_killed_in_a_container_no_longer_counts_as_running(monkeypatch: pytest.MonkeyPatch) -> None:
    program = (
        "import os; from valkey_bootstrap.reconcile.journal import Journal, read_entries; "
        "journal = Journal('form', {'run': {}}, ()); print(read_entries()[0].active, flush=True); os._exit(0)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert done.stdout == "True\n"
    monkeypatch.setattr("platform.node", lambda: "another")
    assert [(entry.command, entry.active) for entry in read_entries()] == [("form", False)]


async def test_after_a_failed_change_the_same_process_restores_the_settings(journals: Path) -> None:
    async with formed({TIMEOUT: "3000"}) as (servers, clients):
        before = settings(servers)

        async def fail() -> None:
            async with apply_override(
                await external_override(clients, Reporter("test"), "again"), clients, Reporter("test")
            ):
                servers["valkey1"].paused = True
                raise NodeFailed("valkey1 does not respond")

        with pytest.raises(NodeFailed):
            await fail()
        servers["valkey1"].paused = False
        assert settings(servers) != before
        await restore_settings(await external_override(clients, Reporter("test"), "again"), clients, Reporter("test"))
        assert settings(servers) == before
        assert journal_count(journals) == 0


async def test_settings_of_a_server_that_is_busy_at_the_end_are_restored_later(
    journals: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with formed({TIMEOUT: "3000"}) as (servers, clients):
        before = settings(servers)
        busy = servers["valkey1"]
        override = await external_override(clients, Reporter("test"), "again")
        with monkeypatch.context() as patched:
            patched.setattr("valkey_bootstrap.reconcile.config_overrides.RESTORE_SECONDS", 0.5)
            with pytest.raises(NodeFailed, match="temporary settings were not restored on valkey1"):
                async with apply_override(override, clients, Reporter("test")):
                    busy.refuse(("CONFIG",), "BUSY Valkey is busy running a script.")
        busy.refusals.clear()
        await restore_settings(await external_override(clients, Reporter("test"), "again"), clients, Reporter("test"))
        assert settings(servers) == before
        assert journal_count(journals) == 0


async def test_a_user_who_may_only_read_settings_can_form_a_cluster(journals: Path) -> None:
    messages: list[str] = []
    reporter = Reporter("test", lambda event: messages.append(event.fields.get("message", "")))
    async with formed() as (servers, clients):
        before = settings(servers)
        for server in servers:
            server.refuse(("CONFIG", "SET"), "NOPERM User app has no permissions to run the 'config|set' command")
        async with apply_override(await external_override(clients, reporter, "again"), clients, reporter):
            assert settings(servers) == before
        assert journal_count(journals) == 0
    names = "valkey0, valkey1, valkey2, valkey3"
    assert messages == [f"`CONFIG` is not allowed on {names}: this will take longer than usual"]


async def test_the_interrupted_command_is_found_by_the_servers_that_it_changed() -> None:
    async with formed() as (servers, clients):
        override = await external_override(clients, Reporter("test"), "this one")
        assert override.journal
        override.journal.release()
        for number in range(8):
            Journal(f"another one {number}", {f"run {number}": override.originals["valkey0"]}, ()).release()
        access = Access(servers.connector, Credentials(tls=True, ca_file="/my ca"))
        unfinished = await find_interrupted_command(Deployment("", None, access, ()), clients)
        assert unfinished.command == "this one --tls --tls-ca '/my ca'"
        assert unfinished.settings == override.originals


async def open_and_stay(clients: Clients) -> Journal:
    """Set the temporary settings like a running command. It counts as killed when its journal is released."""
    override = await external_override(clients, Reporter("test"), "again")
    assert override.journal
    await clients.run_checked({
        name: [("CONFIG", "SET", key, value) for key, value in override.temporary.items()] for name in clients.names
    })  # fmt: skip
    return override.journal


async def test_nothing_is_changed_if_no_journal_can_be_written(journals: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", "/dev/null")
    messages: list[str] = []
    reporter = Reporter("test", lambda event: messages.append(event.fields.get("message", "")))
    async with formed() as (servers, clients):
        before = settings(servers)
        async with apply_override(await external_override(clients, reporter, "again"), clients, reporter):
            assert settings(servers) == before
    assert messages == [
        "cannot store files in /dev/null/valkey-bootstrap: not a directory: this will take longer than usual"
    ]


async def test_primaries_get_a_low_timeout_while_they_wait_and_then_their_own() -> None:
    primaries = {node.name for node in PLAN.primaries}
    async with formed({TIMEOUT: "3000"}) as (servers, clients):
        override = replace(managed_override(PLAN), timing=SLOW_GOSSIP)
        async with apply_override(override, clients, Reporter("test")) as applied:
            tuner = PingTuner(applied, clients, Reporter("test"))
            opened = len(timeouts(servers))
            waiting = not_ok(await clients.poll())
            await tuner.adjust(waiting, check_converged(waiting), after_meet=False, round_trip=0)
            assert set(timeouts(servers)[opened:]) == {(name, str(FAST_GOSSIP.timeout)) for name in primaries}
            opened = len(timeouts(servers))
            views = await clients.poll()
            await tuner.adjust(views, check_converged(views), after_meet=False, round_trip=0)
            assert set(timeouts(servers)[opened:]) == {(name, str(SLOW_GOSSIP.timeout)) for name in primaries}
        assert {server.known_settings()[TIMEOUT] for server in servers} == {"3000"}


async def test_an_overloaded_machine_gets_slower_pings_once() -> None:
    async with formed() as (servers, clients):
        tuner, views = PingTuner(APPLIED, clients, Reporter("test")), await clients.poll()
        for _ in range(2):
            await tuner.adjust(views, check_converged(views), after_meet=True, round_trip=1)
        assert sorted(timeouts(servers)) == [(node.name, str(SLOW_GOSSIP.timeout)) for node in PLAN.nodes]


async def test_only_a_few_nodes_ping_all_others_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("valkey_bootstrap.reconcile.rules.ping_interval.CONCURRENT_PINGERS", 2)
    monkeypatch.setattr("valkey_bootstrap.reconcile.ping_tuner.select_pingers", lambda views, _: tuple(views))
    async with formed() as (servers, clients):
        tuner = PingTuner(replace(APPLIED, timing=SLOW_GOSSIP), clients, Reporter("test"))
        views = await clients.poll()
        assert await tuner.adjust(views, check_converged(views), after_meet=False, round_trip=0)
    intervals = [command[3] for _, command in servers.journal if command[1:3] == ("SET", "cluster-ping-interval")]
    pinging = list(accumulate(1 if interval == str(FAST_GOSSIP.ping) else -1 for interval in intervals))
    assert len(intervals) == 2 * len(PLAN.nodes)
    assert (max(pinging), pinging[-1]) == (2, 0)


async def test_a_node_that_leaves_keeps_its_settings() -> None:
    leaving = PLAN.primaries[0].name
    async with formed() as (servers, clients):
        override = replace(APPLIED, timing=SLOW_GOSSIP)
        staying = {name: settings for name, settings in override.originals.items() if name != leaving}
        tuner = PingTuner(replace(override, originals=staying), clients.only(staying), Reporter("test"))
        waiting = not_ok(await clients.poll())
        await tuner.adjust(waiting, check_converged(waiting), after_meet=False, round_trip=0)
        assert {name for name, _ in timeouts(servers)} == {node.name for node in PLAN.primaries[1:]}


async def test_after_a_kill_restarted_servers_get_their_settings_back_too(journals: Path) -> None:
    async with formed({TIMEOUT: "3000"}) as (servers, clients):
        before = settings(servers)
        override = await external_override(clients, Reporter("test"), "again")
        servers["valkey1"].restarts += 1
        late = not_ok(await clients.poll())
        tuner = PingTuner(replace(override, timing=SLOW_GOSSIP), clients, Reporter("test"))
        await tuner.adjust(late, check_converged(late), after_meet=False, round_trip=0)
        assert servers["valkey1"].known_settings()[TIMEOUT] == str(FAST_GOSSIP.timeout)
        assert override.journal
        override.journal.release()
        await restore_settings(await external_override(clients, Reporter("test"), "again"), clients, Reporter("test"))
        assert settings(servers) == before
        assert journal_count(journals) == 0


def test_a_journal_takes_servers_from_concurrent_threads(journals: Path) -> None:
    journal = Journal("again", {}, [])
    runs = {f"run{index}": {TIMEOUT: "3000"} for index in range(32)}
    threads = [Thread(target=journal.add, args=({run: values},), daemon=True) for run, values in runs.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(30)
        assert not thread.is_alive()
    assert [entry.originals for entry in read_entries()] == [runs]
    journal.delete()
    assert journal_count(journals) == 0


@pytest.mark.parametrize(("nodes", "tls", "timeout"), [(12, True, "500"), (13, True, "15000"), (24, False, "500")])
async def test_a_large_cluster_with_tls_gets_no_short_node_timeout(nodes, tls, timeout):
    plan = build_plan(ClusterSpec(nodes=nodes, tls=tls), Site.assumed())
    assert managed_override(plan).temporary[TIMEOUT] == timeout
    assert managed_override(plan, live_change_settings).timing == FAST_GOSSIP
    servers = FakeServers()
    for node in plan.nodes:
        servers.add(node.name, node.addresses.control)
    async with open_clients(servers.connect, {node.name: node.addresses.control for node in plan.nodes}) as clients:
        override = await external_override(clients, Reporter("test"), "again", tls=tls)
        await restore_settings(override, clients, Reporter("test"))
    assert override.temporary[TIMEOUT] == timeout
