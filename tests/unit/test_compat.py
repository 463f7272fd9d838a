"""What worked with earlier versions still works. Each test runs old lines as they were written then."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from typing import Any

import pytest

import valkey_bootstrap
from tests.support.paths import PROJECT
from valkey_bootstrap._compat import replace_old_flags
from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.operations.security.protection import password_as_stored
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.site import Host
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes._compat_runtime import with_later_methods
from valkey_bootstrap.runtimes.base import Record, Runtime
from valkey_bootstrap.runtimes.records import migrate_record
from valkey_bootstrap.testing import Access, FakeRuntime, FakeServers, create

IMPORTS = """
from bootstrap.blocking import Cluster
import bootstrap, bootstrap.errors, valkey_bootstrap.errors
assert bootstrap.errors is valkey_bootstrap.errors
assert bootstrap.errors.BootstrapError is bootstrap.BootstrapError
assert valkey_bootstrap.errors.__spec__.name == "valkey_bootstrap.errors"
from bootstrap.operations.create import create
from bootstrap.operations.deployment import Access
from bootstrap.testing import FakeServers
"""


@pytest.mark.parametrize("words", [("-c", IMPORTS), ("-m", "bootstrap", "--version")])
def test_the_old_name_of_the_package(words: tuple[str, ...]) -> None:
    subprocess.run([sys.executable, *words], cwd=PROJECT, check=True, capture_output=True)


def test_names() -> None:
    old: Any = valkey_bootstrap
    assert old.Scaled is valkey_bootstrap.ShapeChange
    where = (Address("127.0.0.1", 7001),)
    contact = replace(old.Contact(where, password_file="/password", tls=True, ca_file=None), user="app")
    assert isinstance(contact, old.Contact)
    assert (contact.user, contact.password_file, contact.tls, contact.planned) == ("app", "/password", True, True)
    with pytest.raises(AttributeError, match="no attribute 'Unknown'"):
        _ = old.Unknown


def test_values_and_flags() -> None:
    assert ClusterSpec(announce="same-port").announce == "client-address"
    assert replace_old_flags(["call", "--address=h:1", "--publish", "h", "PING"]) == [
        "call", "--cluster=h:1", "--expose", "h", "PING"
    ]  # fmt: skip
    with_module = ClusterSpec(settings={"loadmodule": "/m.so 1", "save": ""})
    assert (with_module.modules, with_module.settings) == (("/m.so 1",), {"save": ""})
    assert Finding("valkey0", "cause", "text", mend="command").repair == "command"


def test_the_number_of_running_nodes() -> None:
    running = Record("shop", "process", {}, 0, (), "", "", running=frozenset({"shop0", "shop1"})).running
    assert running == 2 == int(running)
    assert running == {"shop0", "shop1"}
    assert f"{running} {running:>3d}" == "2   2"
    assert [running != 2, running != 3, running > 0, running >= 3, running < 2.5, running <= 2] == [
        False, True, True, False, True, True
    ]  # fmt: skip
    assert [sum([running, running]), running + running, 6 - running, running - 1, running / 4] == [4, 4, 4, 1, 0.5]
    assert running - {"shop0"} == {"shop1"}
    assert running > {"shop0"}
    assert running != {"shop0"}


def test_records() -> None:
    spec = {"settings": {"loadmodule": "/m.so 1", "save": ""}, "modules": []}
    migrated = migrate_record({"spec": spec, "announcement": {"strategy": "same-port", "address": ""}})
    assert migrated["spec"] == {"settings": {"save": ""}, "modules": ["/m.so 1"]}
    assert (migrated["announcement"]["strategy"], migrated["announcement"]["name"]) == ("client-address", "localhost")


def test_a_password_that_was_stored_with_its_byte_order_mark() -> None:
    marked = "\N{BYTE ORDER MARK}secret"
    assert password_as_stored("secret", [marked, ""]) == marked
    assert password_as_stored("secret", ["secret", marked]) == "secret"
    assert password_as_stored("other", [marked, ""]) == "other"
    assert password_as_stored(None, [marked, ""]) is None


async def test_a_runtime_in_memory_for_several_hosts() -> None:
    hosts = (Host("a"), Host("b"))
    site = await FakeRuntime(hosts=hosts, seed=7).survey()
    assert (site.hosts, site.seed) == (hosts, 7)


def test_servers_in_memory() -> None:
    servers = FakeServers()
    server = servers.add("valkey0", Address("127.0.0.1", 6379))
    server.functions.append("mylib")
    servers.hold_gossip(looks=5)
    assert server.functions == {"mylib": ""}


RUNTIME_OF_A099FA3 = (
    "kind", "with_server", "fetch", "survey", "ask_format", "inventory", "claim", "prepare", "amend", "store_state",
    "start", "provide", "note_program", "put", "read", "read_beginning", "changed_at", "store_secrets",
    "stored_secrets", "control", "cut", "partition", "logs", "follow", "remove", "inspect", "vantages",
)  # fmt: skip


def old_runtime(fake, *more, base=object):
    return type("OldRuntime", (base,), {name: getattr(fake, name) for name in (*RUNTIME_OF_A099FA3, *more)})()


class Forwarding:
    def __init__(self, runtime):
        self.runtime = runtime

    def __getattr__(self, name):
        return getattr(self.runtime, name)


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("base", [object, Runtime])
async def test_a_runtime_of_a099fa3_creates_and_restarts_a_cluster(base, wrapped):
    servers = FakeServers()
    runtime = old_runtime(FakeRuntime(servers), base=base)
    if wrapped:
        runtime = Forwarding(runtime)
    assert (await create(ClusterSpec(), Access(servers.connector), runtime=runtime)).made
    await runtime.control("valkey", "valkey4", "stop")
    assert not (await create(ClusterSpec(), Access(servers.connector), runtime=runtime)).made
    assert servers.running("valkey4")


async def test_an_old_runtime_is_locked_for_repeated_resets():
    fake = FakeRuntime()
    result = await create(ClusterSpec(), Access(fake.servers.connector), runtime=old_runtime(fake))
    async with result.deployment.runtime.claim_locally("valkey") as record:
        assert record.name == "valkey"
        with pytest.raises(Conflict):
            await fake.claim("valkey").__aenter__()


async def test_a_frozen_server_is_resumed_although_an_old_runtime_does_not_list_it_as_paused():
    fake = FakeRuntime()
    runtime = old_runtime(fake)

    async def inventory(name=None):
        return [replace(record, paused=frozenset()) for record in await fake.inventory(name)]

    runtime.inventory = inventory
    await create(ClusterSpec(), Access(fake.servers.connector), runtime=runtime)
    await runtime.control("valkey", "valkey4", "pause")
    await create(ClusterSpec(), Access(fake.servers.connector), runtime=runtime)
    assert not fake.servers["valkey4"].paused


async def test_a_runtime_of_a099fa3_reports_a_dead_server_and_rolls_back():
    fake = FakeRuntime()
    fake.deaths["valkey2"] = "# Fatal: No space left on device\n"
    with pytest.raises(valkey_bootstrap.NodeFailed) as caught:
        await create(ClusterSpec(), Access(fake.servers.connector), runtime=old_runtime(fake))
    assert caught.value.code == "server-disk-full"
    assert not await fake.inventory()


def test_every_later_method_of_a_runtime_has_a_default_that_does_not_hide_its_own():
    fake = FakeRuntime()
    completed = with_later_methods(old_runtime(fake, "port_holders"))
    assert [name for name in vars(Runtime) if not name.startswith("_") and not hasattr(completed, name)] == []
    assert completed.port_holders == fake.port_holders
    assert with_later_methods(fake) is fake
