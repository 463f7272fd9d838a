"""How containers announce themselves: which strategy is chosen or refused, and which addresses a node gets."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from valkey_bootstrap.errors import RuntimeUnavailable, UsageError
from valkey_bootstrap.planning.addressing import (
    HOST_GATEWAY,
    LOOPBACK,
    Address,
    Announcement,
    Audience,
    NodeAddresses,
    Reachability,
    Strategy,
    apply_strategy,
    external_addresses,
    local_addresses,
    served_audiences,
)
from valkey_bootstrap.planning.announce_strategy import (
    announcement_notes,
    announcement_warnings,
    choose_announcement,
    neighbours_needed,
    open_gateway_warnings,
)
from valkey_bootstrap.planning.port_exposure import blocks_routed_access
from valkey_bootstrap.planning.reserved_settings import RESERVED_SETTINGS
from valkey_bootstrap.planning.server_versions import Version
from valkey_bootstrap.planning.site import Engine, EngineLocation, Host, ResolvedAddress, ServerInfo, Site
from valkey_bootstrap.planning.spec import ClusterSpec

PLACES: tuple[EngineLocation, ...] = ("local", "desktop", "rootless", "nested", "remote", "dind")
STRATEGIES: tuple[Strategy, ...] = ("fixed-address", "gateway", "host-name", "client-address")
NEW = ServerInfo("valkey", (8, 1, 0), "image")
OLD = ServerInfo("valkey", (8, 0, 3), "image")
REDIS = ServerInfo("redis", (7, 0, 15), "image")
HERE = ResolvedAddress("127.0.1.1", "loopback")
MAPPED = ResolvedAddress("127.0.0.1", "loopback")
LAN = ResolvedAddress("192.168.1.5", "own")
FAR = ResolvedAddress("203.0.113.9", "elsewhere")


def choose(
    place: EngineLocation, server: ServerInfo = NEW, *, machine: ResolvedAddress | None = None, **asked: Any
) -> Announcement:
    names = {"me.lan": machine} if machine else {}
    engine = Engine(place, "28.0.0", machine="me.lan")
    return choose_announcement(
        ClusterSpec(**{"insecure": True, **asked}), Site("docker", (Host("h"),), server, engine=engine, names=names)
    )


@pytest.mark.parametrize(
    ("place", "server", "machine", "strategy"),
    [
        ("local", NEW, None, "fixed-address"),
        ("local", REDIS, LAN, "fixed-address"),
        ("nested", NEW, None, "gateway"),
        ("nested", REDIS, HERE, "gateway"),
        ("rootless", NEW, HERE, "client-address"),
        ("rootless", REDIS, None, "client-address"),
        # Only if the machine's name resolves to it from both sides, and opens no port to the local network.
        ("desktop", NEW, MAPPED, "host-name"),
        ("desktop", REDIS, MAPPED, "host-name"),
        ("desktop", NEW, HERE, "client-address"),
        ("desktop", NEW, LAN, "client-address"),
        ("desktop", NEW, FAR, "client-address"),
        ("desktop", NEW, None, "client-address"),
        ("dind", NEW, FAR, "host-name"),
        ("dind", REDIS, FAR, "host-name"),
        ("desktop", OLD, LAN, "client-address"),
    ],
)
def test_the_chosen_strategy_depends_on_where_the_engine_runs(
    place: EngineLocation, server: ServerInfo, machine: ResolvedAddress | None, strategy: Strategy
) -> None:
    chosen = choose(place, server, machine=machine)
    assert chosen.strategy == strategy
    assert chosen.why
    resolves_to = machine.address if machine else ""
    assert (chosen.name, chosen.address) == (("me.lan", resolves_to) if strategy == "host-name" else ("", ""))


def test_a_remote_engine_needs_a_name() -> None:
    with pytest.raises(UsageError) as caught:
        choose("remote", machine=LAN)
    assert caught.value.code == "remote-engine"
    assert "--announce-host me.lan" in caught.value.cli_hint


@pytest.mark.parametrize("place", ["remote", "dind"])
@pytest.mark.parametrize("leads_to", [HERE, LAN])
def test_a_name_of_this_machine_does_not_resolve_to_an_engine_elsewhere(
    place: EngineLocation, leads_to: ResolvedAddress
) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, machine=leads_to, announce_host="me.lan")
    assert caught.value.code == "announce-host-elsewhere"
    assert (
        f"me.lan resolves to {leads_to.address}, which is an address of this machine, but Docker"
        in caught.value.message
    )


def test_an_address_is_announced_without_a_mapping() -> None:
    chosen = Announcement("host-name", "because", FAR.address, FAR.address, FAR.address, FAR.address)
    assert chosen.mapping == ()
    reached = apply_strategy(chosen, "valkey1", 6380, "172.28.0.3", "172.28.0.1")
    assert reached.hosts == ()
    assert reached.addresses.meet == reached.addresses.announced == Address("203.0.113.9", 6380)


def test_a_full_neighbour_table_selects_the_gateway() -> None:
    def chosen(neighbours: int, nodes: int) -> Announcement:
        engine = Engine("local", "28.0.0", neighbours=neighbours)
        return choose_announcement(ClusterSpec(nodes=nodes), Site("docker", (Host("h"),), NEW, engine=engine))

    # 31 nodes: 30 others each, this machine on both sides.
    assert neighbours_needed(31) == 31 * 30 + 31 * 2
    assert chosen(992, 31).strategy == "fixed-address"
    full = chosen(991, 31)
    assert full.strategy == "gateway"
    assert "991" in full.why
    assert "992" in full.why
    assert chosen(0, 1000).strategy == "fixed-address", "the size of the table is unknown"


WORKS: dict[Strategy, set[EngineLocation]] = {
    "fixed-address": {"local"},
    "gateway": {"local", "nested"},
    "client-address": {"local", "desktop", "rootless"},
}


@pytest.mark.parametrize("place", PLACES)
@pytest.mark.parametrize("strategy", WORKS)
@pytest.mark.parametrize("server", [NEW, OLD, REDIS], ids=str)
@pytest.mark.parametrize("publish", [True, False])
def test_a_given_strategy_is_used_or_refused(
    place: EngineLocation, strategy: Strategy, server: ServerInfo, publish: bool
) -> None:
    if place in WORKS[strategy] and (publish or strategy != "client-address"):
        chosen = choose(place, server, announce=strategy, publish=publish)
        assert chosen == Announcement(strategy, "chosen with --announce")
        return
    with pytest.raises(UsageError) as caught:
        choose(place, server, announce=strategy, publish=publish)
    assert caught.value.code == "announce-impossible"
    assert caught.value.message.startswith(f"the {strategy} strategy ")
    assert caught.value.cli_hint == "omit --announce"


@pytest.mark.parametrize(
    ("place", "asked", "server", "words"),
    [
        ("desktop", {"announce": "fixed-address"}, NEW, "is not possible: Docker runs in a virtual machine"),
        ("desktop", {"announce": "gateway"}, NEW, "is not possible: Docker runs in a virtual machine"),
        ("rootless", {"announce": "gateway"}, NEW, "is not possible: Docker is rootless"),
        ("nested", {"announce": "fixed-address"}, NEW, "Docker runs outside the container of this command"),
        ("nested", {"announce": "client-address"}, NEW, "Docker runs outside the container of this command"),
        ("remote", {"announce": "client-address"}, NEW, "is not possible: Docker runs on another machine"),
        ("dind", {"announce": "client-address"}, NEW, "is not possible: Docker runs in a container of its own"),
        ("dind", {"announce": "gateway"}, NEW, "is not possible: Docker runs in a container of its own"),
        ("local", {"announce": "client-address", "publish": False}, NEW, "which are disabled"),
    ],
)
def test_a_refusal_says_why(place: EngineLocation, asked: dict[str, Any], server: ServerInfo, words: str) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, server, **asked)
    assert words in caught.value.message


@pytest.mark.parametrize("announce", ["auto", "host-name"])
@pytest.mark.parametrize(
    ("place", "leads_to", "gateway", "mapped"),
    [
        ("local", HERE, HOST_GATEWAY, "host-gateway"),
        ("local", LAN, HOST_GATEWAY, "host-gateway"),
        ("rootless", HERE, HOST_GATEWAY, "host-gateway"),
        # A virtual machine forwards what containers send to its host to the loopback interface there.
        ("desktop", HERE, LOOPBACK, "host-gateway"),
        ("desktop", LAN, LOOPBACK, "host-gateway"),
        # The machine of these engines has the same address for all clients.
        ("remote", FAR, "203.0.113.9", "203.0.113.9"),
        ("dind", FAR, "203.0.113.9", "203.0.113.9"),
    ],
)
def test_a_name_is_announced_where_it_resolves_to_the_engine(
    place: EngineLocation, leads_to: ResolvedAddress, gateway: str, mapped: str, announce: Any
) -> None:
    chosen = choose(place, REDIS, machine=leads_to, announce=announce, announce_host="me.lan")
    assert (chosen.strategy, chosen.name, chosen.address) == ("host-name", "me.lan", leads_to.address)
    assert chosen.gateway == gateway
    assert chosen.mapping == (("me.lan", mapped),)
    reached = apply_strategy(chosen, "valkey1", 6380, "172.28.0.3", "172.28.0.1")
    # Nodes meet at published addresses, except with a virtual machine, which forwards the connections.
    assert place == "desktop" or {reached.addresses.meet, reached.addresses.bus} <= set(reached.published)


@pytest.mark.parametrize(
    ("place", "hint"),
    [
        *((place, "`127.0.0.1 you.lan` to /etc/hosts") for place in ("local", "desktop", "rootless")),
        ("nested", "`--add-host you.lan:host-gateway`"),
        ("remote", "the host that runs Docker"),
        ("dind", "the host that runs Docker"),
    ],
)
def test_a_name_that_does_not_resolve_is_refused(place: EngineLocation, hint: str) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, machine=HERE, announce_host="you.lan")
    assert caught.value.code == "announce-host-unknown"
    assert "cannot resolve the name you.lan" in caught.value.message
    assert hint in caught.value.cli_hint


@pytest.mark.parametrize(
    ("place", "asked", "leads_to"),
    [
        ("local", {"announce_host": "me.lan"}, LAN),
        ("desktop", {"announce_host": "me.lan"}, LAN),
        ("remote", {"announce_host": "me.lan"}, FAR),
        ("local", {"expose": "me.lan"}, LAN),
    ],
)
def test_ports_are_opened_to_others_with_a_password(
    place: EngineLocation, asked: dict[str, Any], leads_to: ResolvedAddress
) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, machine=leads_to, insecure=False, **asked)
    assert caught.value.code == "password-demanded"
    assert f"open to the network of {leads_to.address if 'expose' not in asked else 'me.lan'}" in caught.value.message
    for allowed in ({"user": "default"}, {"insecure": True}):
        assert choose(place, machine=leads_to, **{"insecure": False, **asked, **allowed}).address


@pytest.mark.parametrize("server", [NEW, REDIS], ids=str)
@pytest.mark.parametrize("announce", ["auto", "client-address"])
def test_an_address_of_the_local_network(server: ServerInfo, announce: Any) -> None:
    site = Site("docker", (Host("h"),), server, engine=Engine("local", "28.0.0"), names={LAN.address: LAN})
    spec = ClusterSpec(expose=LAN.address, announce=announce, user="default")
    chosen = choose_announcement(spec, site)
    assert (chosen.strategy, chosen.address) == ("client-address", LAN.address)
    assert served_audiences(chosen) == {"host", "network"}
    reached = apply_strategy(chosen, "valkey1", 6380, "172.28.0.3", "172.28.0.1")
    there = Address(LAN.address, 6380)
    # The port of the cluster bus is not published, since it requires no password.
    assert reached.published == (there,)
    assert reached.addresses == NodeAddresses(there, there, there, INSIDE, 16380, there)
    assert reached.client_address == there
    (warning,) = announcement_warnings(chosen, spec, Engine("local", "28.0.0"))
    assert "without encryption" in warning
    full, same = announcement_warnings(chosen, spec, Engine("local", "28.0.0", neighbours=1))
    assert full.endswith("(raise net.ipv4.neigh.default.gc_thresh3)"), "--announce does not go with --expose"
    assert same == warning
    assert not announcement_warnings(chosen, replace(spec, tls=True), Engine("local", "28.0.0"))[0].count("--tls")


@pytest.mark.parametrize("place", ["nested", "remote", "dind"])
def test_only_an_engine_of_this_machine_opens_ports_of_it(place: EngineLocation) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, expose=LAN.address)
    assert caught.value.code == "publish-impossible"


@pytest.mark.parametrize("resolved", [FAR, HERE, None])
def test_an_address_of_another_machine_is_not_opened(resolved: ResolvedAddress | None) -> None:
    with pytest.raises(UsageError, match="is not an address of this machine"):
        choose("local", machine=resolved, expose="me.lan")


def test_an_address_of_this_machine_cannot_be_announced_as_a_name() -> None:
    site = Site("docker", (Host("h"),), NEW, engine=Engine("local", "28.0.0"), names={LAN.address: LAN})
    with pytest.raises(UsageError) as caught:
        choose_announcement(ClusterSpec(announce_host=LAN.address), site)
    assert caught.value.code == "announce-host-address"
    assert "`192.168.1.5 myhost.local`" in caught.value.cli_hint


@pytest.mark.parametrize("place", ["local", "desktop", "rootless"])
def test_a_name_of_another_machine_is_refused(place: EngineLocation) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, machine=FAR, announce_host="me.lan")
    assert caught.value.code == "announce-host-elsewhere"
    assert "me.lan resolves to 203.0.113.9" in caught.value.message
    assert "/etc/hosts" in caught.value.cli_hint


HOST, INSIDE, GATEWAY = Address(LOOPBACK, 6380), Address("172.28.0.3", 6380), Address("172.28.0.1", 6380)
NAMED = Address("me.lan", 6380)


def bus_address(host: str) -> Address:
    """The bus port of a node at a host."""
    return Address(host, 16380)


def announces(host: str) -> dict[str, str]:
    return {
        "cluster-announce-ip": host,
        "cluster-announce-port": "6380",
        "cluster-announce-bus-port": "16380",
        "replica-announce-ip": host,
        "replica-announce-port": "6380",
    }


def reach_with(strategy: Strategy, *, publish: bool = True) -> Reachability:
    chosen = Announcement(strategy, "because")
    if strategy == "host-name":
        chosen = Announcement(strategy, "because", "me.lan", "192.168.1.5", HOST_GATEWAY, HOST_GATEWAY)
    return apply_strategy(chosen, "valkey1", 6380, "172.28.0.3", "172.28.0.1", publish=publish)


@pytest.mark.parametrize(
    ("strategy", "host", "network", "control", "meet", "announced", "published"),
    [
        ("fixed-address", HOST, Address("valkey1", 6380), INSIDE, INSIDE, INSIDE, {HOST}),
        ("gateway", HOST, GATEWAY, GATEWAY, GATEWAY, GATEWAY, {HOST, GATEWAY, bus_address("172.28.0.1")}),
        (
            "host-name",
            NAMED,
            NAMED,
            Address("192.168.1.5", 6380),
            Address(HOST_GATEWAY, 6380),
            NAMED,
            {Address(HOST_GATEWAY, 6380), bus_address(HOST_GATEWAY), Address("192.168.1.5", 6380)},
        ),
        ("client-address", HOST, None, HOST, INSIDE, HOST, {HOST}),
    ],
)
def test_where_a_node_is_reached(
    strategy: Strategy,
    host: Address,
    network: Address | None,
    control: Address,
    meet: Address,
    announced: Address,
    published: set[Address],
) -> None:
    reached = reach_with(strategy)
    assert reached.addresses == NodeAddresses(host, network, control, meet, 16380, announced)
    by: dict[Audience, Address | None] = {"host": host, "network": network}
    assert {audience: reached.addresses.of(audience) for audience in by} == by
    assert reached.addresses.bus == bus_address(meet.host)
    assert set(reached.published) == published
    assert len(reached.published) == len(published), "an engine refuses the same port twice"
    assert reached.hosts == ((("me.lan", "host-gateway"),) if strategy == "host-name" else ())


@pytest.mark.parametrize(
    ("strategy", "settings"),
    [
        ("fixed-address", {"cluster-announce-ip": "172.28.0.3"}),
        ("gateway", announces("172.28.0.1")),
        ("host-name", announces("me.lan")),
        ("client-address", {"cluster-announce-ip": "172.28.0.3"}),
    ],
)
def test_what_a_node_is_told_to_announce(strategy: Strategy, settings: dict[str, str]) -> None:
    reached = reach_with(strategy)
    assert dict(reached.settings) == settings
    assert settings.keys() <= RESERVED_SETTINGS.keys(), "a user could undo it"


@pytest.mark.parametrize(
    ("strategy", "host", "published"),
    [
        ("fixed-address", INSIDE, set()),
        ("gateway", GATEWAY, {GATEWAY, bus_address("172.28.0.1")}),
    ],
)
def test_nothing_is_published_on_this_machine_where_that_is_not_wanted(
    strategy: Strategy, host: Address, published: set[Address]
) -> None:
    reached = reach_with(strategy, publish=False)
    assert reached.addresses.host == host
    assert set(reached.published) == published


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_every_route_reaches_the_container_or_a_published_port(strategy: Strategy) -> None:
    reached = reach_with(strategy)
    entry_points = {INSIDE, bus_address(INSIDE.host), Address("valkey1", 6380), *reached.published}
    if strategy == "host-name":
        entry_points |= {NAMED}
    where = reached.addresses
    routes = [where.host, where.control, where.meet, where.bus, where.announced]
    assert {each for each in (*routes, where.network) if each} <= entry_points


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize(
    ("engine", "blocked"),
    [
        (Engine("local", "20.10.24"), STRATEGIES),
        (Engine("nested", "27.5.1"), STRATEGIES),
        (Engine("local", "28.0.0"), ("gateway", "host-name")),
        (Engine("local", "28.2.0"), STRATEGIES),
        (Engine("local", "28.3.2"), STRATEGIES),
        (Engine("local", "28.3.3"), ("gateway", "host-name")),
        (Engine("nested", "29.0.0"), ("gateway",)),
        (Engine("local", "4.3.1", product="podman"), ("fixed-address", "client-address")),
    ],
)
def test_neighbours_are_blocked_where_the_engine_lets_them_in(strategy: Strategy, engine: Engine, blocked) -> None:
    chosen = Announcement(strategy, "because", "me.lan")
    assert blocks_routed_access(chosen, engine) == (strategy in blocked)
    assert not announcement_warnings(chosen, ClusterSpec(), engine)
    reachable, *more = announcement_notes(chosen, ClusterSpec(), engine)
    if strategy == "fixed-address":
        assert reachable == "reachable from this machine and from containers on valkey-net"
    else:
        assert reachable.endswith(f" ({strategy}: because)")
    if strategy in ("gateway", "host-name") and strategy not in blocked:
        # Addresses of this machine: no engine keeps a neighbour from them.
        assert more == ["other machines on your network may reach the cluster's ports, unless a firewall blocks them"]
    else:
        assert not more


@pytest.mark.parametrize(
    ("engine", "fields"),
    [
        (Engine("local", "29.0.0"), {"announce": "gateway"}),
        (Engine("local", "29.0.0"), {"announce_host": "me.lan"}),
        (Engine("nested", "5.8.2", product="podman"), {}),
    ],
)
def test_a_gateway_that_cannot_have_the_ttl_needs_a_password(engine, fields):
    site = Site("docker", (Host("h"),), NEW, engine=engine, names={"me.lan": MAPPED})
    with pytest.raises(UsageError, match="open to your network segment without a password"):
        choose_announcement(ClusterSpec(**fields), site)
    spec = ClusterSpec(user="default", **fields)
    assert open_gateway_warnings(choose_announcement(spec, site), ClusterSpec(**fields), engine)
    assert not blocks_routed_access(choose_announcement(spec, site), engine, spec.announce)


@pytest.mark.parametrize(("version", "clients"), [("28.5.2", "all containers"), ("29.0.0", "containers on valkey-net")])
def test_the_default_gateway_needs_no_password(version, clients):
    engine = Engine("nested", version)
    chosen = choose_announcement(ClusterSpec(), Site("docker", (Host("h"),), NEW, engine=engine))
    (note,) = announcement_notes(chosen, ClusterSpec(), engine)
    assert clients in note


@pytest.mark.parametrize("place", ["local", "rootless"])
def test_podman_on_linux_cannot_announce_a_host_name(place: EngineLocation) -> None:
    site = Site("docker", (Host("h"),), NEW, engine=Engine(place, "5.8.2", product="podman"), names={"me.lan": MAPPED})
    with pytest.raises(UsageError, match="Podman on Linux has no fixed `host-gateway` address"):
        choose_announcement(ClusterSpec(announce_host="me.lan"), site)


@pytest.mark.parametrize(("address", "blocked"), [("127.0.0.1", True), ("192.168.1.5", False)])
def test_opened_ports_are_not_blocked(address: str, blocked: bool) -> None:
    chosen = Announcement("host-name", "because", "me.lan", address)
    assert blocks_routed_access(chosen, Engine("local", "20.10.24")) == blocked


@pytest.mark.parametrize("place", ["desktop", "rootless", "remote", "dind"])
@pytest.mark.parametrize("strategy", ["host-name", "client-address"])
def test_neighbours_of_other_engines_need_no_blocking(place: EngineLocation, strategy: Strategy) -> None:
    chosen, engine = Announcement(strategy, "because"), Engine(place, "20.10.24")
    assert len(announcement_notes(chosen, ClusterSpec(), engine)) == 1
    assert not blocks_routed_access(chosen, engine)


@pytest.mark.parametrize("version", ["", "edge", "library-import"])
def test_an_engine_without_a_version_counts_as_new(version: str) -> None:
    chosen = Announcement("fixed-address", "because")
    assert not blocks_routed_access(chosen, Engine("local", version))


@pytest.mark.parametrize(
    ("strategy", "address", "warned"),
    [
        ("host-name", "192.168.1.5", True),
        ("host-name", "10.0.0.1", True),
        ("host-name", "127.0.0.1", False),
        ("host-name", "127.0.1.1", False),
        ("gateway", "", False),
        ("client-address", "", False),
    ],
)
def test_a_name_that_opens_ports_to_the_network_is_warned_of(strategy: Strategy, address: str, warned: bool) -> None:
    chosen = Announcement(strategy, "because", "me.lan", address)
    warnings = announcement_warnings(chosen, ClusterSpec(), Engine("local", "28.0.0"))
    assert len(warnings) == warned
    assert all(f"the ports are open to the network of {address} without a password" in warning for warning in warnings)
    assert all("map me.lan to 127.0.0.1" in warning for warning in warnings)


@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize(("neighbours", "full"), [(991, True), (992, False), (0, False)])
def test_more_nodes_than_the_kernel_can_connect_are_warned_of(strategy: Strategy, neighbours: int, full: bool) -> None:
    # Through the gateway, and by a name that resolves to it, every container has one neighbour.
    chosen = Announcement(strategy, "because", "me.lan", "127.0.0.1")
    warnings = announcement_warnings(chosen, ClusterSpec(nodes=31), Engine("local", "28.0.0", neighbours=neighbours))
    assert bool(warnings) == (full and strategy not in ("gateway", "host-name"))
    assert all("31 nodes need 992 entries" in warning and "gc_thresh3" in warning for warning in warnings)


@pytest.mark.parametrize(
    ("setting", "before", "since"),
    [
        ("cluster-announce-human-nodename", (7, 1, 999), (7, 2, 0)),
        ("cluster-ping-interval", (7, 1, 999), (7, 2, 0)),
        ("availability-zone", (7, 2, 9), (8, 0, 0)),
        ("cluster-announce-client-ipv4", (8, 0, 9), (8, 1, 0)),
    ],
)
def test_settings_that_only_newer_servers_know(setting: str, before: Version, since: Version) -> None:
    assert not ServerInfo("valkey", before, "").has(setting)
    assert ServerInfo("valkey", since, "").has(setting)
    assert ServerInfo("valkey", (10, 0, 0), "").has(setting)
    assert ServerInfo("redis", (8, 4, 0), "").has(setting) == (setting == "cluster-ping-interval")
    assert ServerInfo("redis", (7, 0, 0), "").has("cluster-announce-hostname")


def test_servers_of_this_machine_have_one_address_for_everybody() -> None:
    here = Address("127.0.0.1", 7000)
    assert local_addresses(7000) == NodeAddresses(here, here, here, here, 17000, None)


def test_external_servers_are_met_at_the_address_of_their_name() -> None:
    there, met = Address("db1.lan", 7000), Address("10.0.0.1", 7000)
    assert external_addresses(there, "10.0.0.1") == NodeAddresses(there, there, there, met, 17000, None)
    assert external_addresses(there, "10.0.0.1", 7001).bus == Address("10.0.0.1", 7001)


def test_the_json_form_of_addresses() -> None:
    assert reach_with("gateway").addresses.as_dict() == {
        "host": "127.0.0.1:6380",
        "network": "172.28.0.1:6380",
        "announced": "172.28.0.1:6380",
        "bus": "172.28.0.1:16380",
    }
    assert reach_with("client-address").addresses.as_dict() == {
        "host": "127.0.0.1:6380",
        "network": None,
        "announced": "127.0.0.1:6380",
        "bus": "172.28.0.3:16380",
    }
    assert local_addresses(7000).as_dict()["announced"] is None


@pytest.mark.parametrize("text", ["127.0.0.1:6379", "valkey0:1", "[::1]:65535"])
def test_an_address_round_trips(text: str) -> None:
    assert str(Address.parse(text)) == text


@pytest.mark.parametrize("text", ["", "host", "host:", ":1", "host:0", "host:65536", "::1:6379", "a b:1", "u@h:1"])
def test_invalid_addresses(text: str) -> None:
    with pytest.raises(ValueError, match="is not HOST:PORT"):
        Address.parse(text)


@pytest.mark.parametrize("place", ["desktop", "rootless", "dind"])
def test_no_publish_is_refused_if_clients_need_published_ports(place: EngineLocation) -> None:
    names = {"me.lan": ResolvedAddress("127.0.0.1", "loopback")}
    site = Site("docker", (Host("vm"),), NEW, engine=Engine(place, "28.0.0", machine="me.lan"), names=names)
    with pytest.raises(UsageError) as caught:
        choose_announcement(ClusterSpec(publish=False), site)
    assert caught.value.code == "announce-impossible"
    assert caught.value.cli_hint == "omit --no-publish"


@pytest.mark.parametrize(("whose", "taken"), [("loopback", False), ("own", False), ("elsewhere", True)])
def test_in_a_container_a_name_must_resolve_outside_it(whose: Any, taken: bool) -> None:
    names = {"out.lan": ResolvedAddress("172.17.0.1", whose)}
    engine = Engine("nested", "28.0.0", taken_subnets=("172.17.0.0/16",))
    site = Site("docker", (Host("vm"),), NEW, engine=engine, names=names)
    spec = ClusterSpec(announce_host="out.lan")
    if taken:
        chosen = choose_announcement(spec, site)
        assert (chosen.strategy, chosen.address) == ("host-name", "172.17.0.1")
        return
    with pytest.raises(UsageError) as caught:
        choose_announcement(spec, site)
    assert caught.value.code == "announce-host-elsewhere"
    assert "--add-host out.lan:host-gateway" in caught.value.cli_hint


def test_from_a_container_too_ports_are_opened_to_a_local_network_only_with_a_password() -> None:
    engine = Engine("nested", "28.0.0", taken_subnets=("172.17.0.0/16",))
    names = {"out.lan": ResolvedAddress("192.168.1.5", "elsewhere")}
    site = Site("docker", (Host("vm"),), NEW, engine=engine, names=names)
    with pytest.raises(UsageError) as caught:
        choose_announcement(ClusterSpec(announce_host="out.lan"), site)
    assert caught.value.code == "password-demanded"
    spec = ClusterSpec(announce_host="out.lan", user="me")
    chosen = choose_announcement(spec, site)
    assert chosen.address == "192.168.1.5"
    (warning,) = announcement_warnings(chosen, spec, engine)
    assert warning.endswith("without encryption (use --tls)"), "no other address of the name would work"
    inside = replace(chosen, address="172.17.0.1")
    assert not announcement_warnings(inside, spec, engine)
    assert not announcement_warnings(chosen, spec, replace(engine, place="dind"))


@pytest.mark.parametrize(
    ("place", "asked", "strategy", "served"),
    [
        ("local", {"audience": "both"}, "fixed-address", {"host", "network"}),
        ("local", {"audience": "host"}, "fixed-address", {"host", "network"}),
        ("local", {"audience": "network"}, "fixed-address", {"host", "network"}),
        ("local", {"audience": "host", "announce": "client-address"}, "client-address", {"host"}),
        ("nested", {"audience": "both"}, "gateway", {"host", "network"}),
        ("dind", {"audience": "both"}, "host-name", {"host", "network"}),
        ("desktop", {"audience": "host"}, "client-address", {"host"}),
        ("desktop", {"audience": "network"}, "fixed-address", {"network"}),
        ("desktop", {"audience": "network", "announce": "fixed-address"}, "fixed-address", {"network"}),
        ("desktop", {"audience": "both", "announce_host": "me.lan"}, "host-name", {"host", "network"}),
        ("rootless", {"audience": "network"}, "fixed-address", {"network"}),
        ("rootless", {"audience": "auto"}, "client-address", {"host"}),
    ],
)
def test_a_strategy_serves_the_audience_that_is_asked_for(
    place: EngineLocation, asked: dict[str, Any], strategy: Strategy, served: set[str]
) -> None:
    machine = FAR if place == "dind" else HERE if "announce_host" in asked else None
    chosen = choose(place, NEW, machine=machine, **asked)
    assert chosen.strategy == strategy
    assert served_audiences(chosen) == served


@pytest.mark.parametrize(
    ("place", "asked", "words", "hint"),
    [
        (
            "rootless",
            {"audience": "both"},
            "not possible: Docker is rootless, so containers on the cluster's network cannot connect",
            "export --audience network",
        ),
        (
            "desktop",
            {"audience": "both"},
            "not possible: Docker runs in a virtual machine, so containers on the cluster's network cannot connect",
            "--announce-host",
        ),
        (
            "local",
            {"audience": "network", "announce": "client-address"},
            "not possible: with the client-address strategy, containers on the cluster's network cannot connect",
            "omit --announce",
        ),
        (
            "desktop",
            {"audience": "network", "announce": "client-address"},
            "not possible: with the client-address strategy, containers on the cluster's network cannot connect",
            "omit --announce",
        ),
    ],
)
def test_an_audience_that_cannot_be_served_is_refused(
    place: EngineLocation, asked: dict[str, Any], words: str, hint: str
) -> None:
    with pytest.raises(UsageError) as caught:
        choose(place, NEW, **asked)
    assert caught.value.code == "audience-impossible"
    assert words in caught.value.message
    assert hint in caught.value.cli_hint


def test_addresses_of_containers_that_only_they_can_use() -> None:
    chosen = Announcement("fixed-address", "because", routed=False)
    where = apply_strategy(chosen, "valkey1", 6380, "172.28.0.3", "172.28.0.1").addresses
    assert where.control == Address("127.0.0.1", 6380), "the only way from here"
    assert where.announced == where.meet == Address("172.28.0.3", 6380)


@pytest.mark.parametrize(
    ("machine", "product"), [("localhost", "docker"), ("127.0.0.1", "docker"), ("me.lan", "rancher-desktop")]
)
def test_no_name_is_announced_that_containers_could_not_use(machine, product):
    engine = Engine("desktop", "28.0.0", machine, product=product)
    site = replace(Site.assumed(), engine=engine, names={machine: MAPPED})
    assert choose_announcement(ClusterSpec(), site).strategy == "client-address"


def test_a_plain_server_serves_both_audiences_without_an_address_map():
    assert choose("desktop", mode="standalone", audience="both").strategy == "client-address"


@pytest.mark.parametrize("asked", [{"announce": "gateway"}, {"announce_host": "me.lan"}, {"expose": "192.168.1.5"}])
def test_a_dev_container_cannot_use_published_ports(asked):
    assert choose("dev-container", audience="both").attached
    with pytest.raises(RuntimeUnavailable, match="only announce their container addresses") as refused:
        choose("dev-container", **asked)
    assert refused.value.code == "inside-desktop"
