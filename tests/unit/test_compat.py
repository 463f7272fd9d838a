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
from valkey_bootstrap.operations.security.protection import password_as_stored
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.site import Host
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.records import migrate_record
from valkey_bootstrap.testing import FakeRuntime, FakeServers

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
