"""When clients can write everywhere, where local processes listen, and where they send clients."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.addressing import Address, local_addresses
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.plan import Plan, RetainedChoices
from valkey_bootstrap.planning.site import ServerInfo, Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.reconcile.rules.serving import cluster_unserved_reason
from valkey_bootstrap.reconcile.rules.views import NodeView, PollFailure
from valkey_bootstrap.runtimes.records import dump_record, load_record

NEW, OLD = ServerInfo("valkey", (9, 1, 0), "x"), ServerInfo("redis", (7, 0, 15), "x")


def plan(*, server: ServerInfo = NEW, kept: RetainedChoices | None = None, **fields: Any) -> Plan:
    spec = ClusterSpec(name="shop", runtime="process", **fields)
    return build_plan(spec, replace(Site.assumed(spec), server=server), retained=kept)


def test_every_slot_needs_a_primary_that_accepts_writes() -> None:
    views = healthy_views(plan())
    assert cluster_unserved_reason(views, {}) == ""
    assert cluster_unserved_reason(views, {"shop1": "OOM x"}) == "shop1 rejects writes: OOM x"
    assert cluster_unserved_reason({**views, "shop4": PollFailure("x")}, {}) == "", "a lost replica does not matter"
    assert (
        cluster_unserved_reason({**views, "shop1": PollFailure("x")}, {})
        == "no primary accepts writes for slots 5461-10922"
    )
    primary = views["shop2"]
    assert isinstance(primary, NodeView)
    down = replace(primary, state="fail")
    assert cluster_unserved_reason({**views, "shop2": down}, {}) == "no primary accepts writes for slots 10923-16383"
    assert (
        cluster_unserved_reason(dict.fromkeys(views, PollFailure("x")), {})
        == "no primary accepts writes for slots 0-16383"
    )


def test_a_slot_that_changes_owner_between_two_replies_is_not_an_outage() -> None:
    """shop1 responded before it got slot 0, and shop0 after it gave the slot away."""
    before = healthy_views(plan())
    source = before["shop0"]
    target = source.peers[before["shop1"].id]
    lines = (replace(source.myself, slots=((1, 5460),)), replace(target, slots=((0, 0), *target.slots)))
    views = before | {"shop0": replace(source, peers={**source.peers, **{line.id: line for line in lines}})}
    assert cluster_unserved_reason(views, {}, before) == ""
    assert cluster_unserved_reason(views, {}, views) == "no primary accepts writes for slot 0", "it lasts"
    dead = before | {"shop1": PollFailure("x")}
    assert cluster_unserved_reason(dead, {}, before) == "no primary accepts writes for slots 5461-10922", "at once"


@pytest.mark.parametrize(
    ("bind", "listening"),
    [
        (None, "127.0.0.1"),
        ("127.0.0.1", "127.0.0.1"),
        ("192.168.1.5", "127.0.0.1 192.168.1.5"),
        ("0.0.0.0", "0.0.0.0"),
    ],
)
def test_processes_listen_where_this_package_connects(bind: str | None, listening: str) -> None:
    planned = plan(bind=bind, insecure=True)
    assert {node.setting("bind") for node in planned.nodes} == {listening}
    assert {node.addresses.control.host for node in planned.nodes} == {"127.0.0.1"}


@pytest.mark.parametrize(
    ("bind", "network"), [("192.168.1.5", "the network of 192.168.1.5"), ("0.0.0.0", "all networks")]
)  # fmt: skip
def test_open_ports_need_a_password(bind: str, network: str) -> None:
    with pytest.raises(UsageError, match=f"the ports would be open to {network} without a password") as caught:
        plan(bind=bind)
    assert caught.value.code == "password-demanded"
    assert not plan(bind=bind, announce_host="box", user="default").warnings
    assert "also opens the bus ports" in plan(bind=bind, user="default", insecure=True).warnings[0]
    assert not plan(bind=bind, announce_host="box", user="default", tls=True).warnings
    plan(bind="127.0.0.2")


@pytest.mark.parametrize("server", [NEW, OLD], ids=str)
def test_a_host_name_is_for_clients_only(server: ServerInfo) -> None:
    node = plan(bind="127.0.0.2", announce_host="cache", server=server).nodes[1]
    assert node.setting("cluster-announce-hostname") == "cache"
    assert node.setting("cluster-preferred-endpoint-type") == "hostname"
    assert node.setting("cluster-announce-client-port", "unknown") == ("0" if server is NEW else "unknown")
    where = node.addresses
    assert where.host == where.announced == where.outward == Address("cache", 6380)
    assert where.control == where.meet == Address("127.0.0.1", 6380)


def test_other_ports_for_clients_are_kept_in_the_record() -> None:
    planned = plan()
    nodes = tuple(
        replace(node, addresses=local_addresses(node.port, Address("127.0.0.1", 49153 + node.index)))
        for node in planned.nodes
    )
    changed = plan(kept=RetainedChoices(planned.base_port, nodes=nodes))
    node = changed.nodes[2]
    assert node.setting("cluster-announce-client-port") == "49155"
    assert node.setting("cluster-announce-client-ipv4") == "127.0.0.1"
    assert node.setting("port") == str(node.addresses.control.port) == "6381"
    record = load_record(dump_record(changed, created_at="", owner={}), runtime="process", directory="")
    assert plan(kept=record.retained_choices).nodes == changed.nodes
    assert [node.addresses for node in changed.nodes] == [node.addresses for node in nodes]
