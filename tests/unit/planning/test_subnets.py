"""The subnet of a cluster's network: it is large enough, free, and the same each time."""

from __future__ import annotations

import ipaddress
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from tests.support.hypothesis_examples import examples
from valkey_bootstrap.errors import Conflict
from valkey_bootstrap.planning.subnets import LAST_POOL, POOL, POOLS, EngineNetwork, Network, choose_network

names = st.from_regex(r"[a-z][a-z0-9]{0,20}", fullmatch=True)
sizes = st.integers(1, 1000)
usual = examples(100)


@st.composite
def subnets(draw: st.DrawFn) -> str:
    """Draw a subnet as engines, interfaces and routes write it: in the pool, around it or elsewhere."""
    if draw(st.integers(0, 9)) == 0:
        return "fd00::/64"
    prefix = draw(st.integers(12, 30))
    first = draw(st.integers(int(IPv4Address("172.16.0.0")), int(IPv4Address("172.31.255.255"))))
    network = ipaddress.ip_network((first, prefix), strict=False)
    return f"{network.network_address}/{draw(st.sampled_from([network.prefixlen, network.netmask]))}"


def check_capacity(network: Network, nodes: int) -> IPv4Network:
    """Check that each node has its own address, and that there is room for more. Return the whole subnet."""
    subnet, clients = IPv4Network(network.subnet), IPv4Network(network.clients)
    fixed = [IPv4Address(network.address(index)) for index in range(nodes)]
    assert len(set(fixed)) == nodes
    lower, upper = subnet.subnets(prefixlen_diff=1)
    assert clients == upper
    assert all(each in lower for each in fixed)
    assert not {subnet.network_address, subnet.broadcast_address, IPv4Address(network.gateway)} & set(fixed)
    assert IPv4Address(network.gateway) in lower
    # Besides two reserved addresses, there is room for twice the nodes, and for as many clients.
    assert lower.num_addresses - 2 >= 2 * nodes
    assert clients.num_addresses - 2 >= 2 * nodes
    assert any(map(subnet.subnet_of, POOLS))
    return subnet


@usual
@given(names, sizes, st.lists(subnets(), max_size=30))
@example("valkey", 1, [])
@example("valkey", 1000, [])
@example("valkey", 6, ["172.16.0.0/12"])
def test_the_subnet_is_large_enough_and_free(name: str, nodes: int, taken: list[str]) -> None:
    network = choose_network(name, nodes, taken)
    subnet = check_capacity(network, nodes)
    if not subnet.subnet_of(POOL):
        # The second pool is only used if no subnet of this size is free in the first.
        others = [IPv4Network(each) for each in taken if ":" not in each]
        ways = POOL.subnets(new_prefix=subnet.prefixlen)
        assert all(any(one.overlaps(other) for other in others) for one in ways)
    assert not any(subnet.overlaps(IPv4Network(each)) for each in taken if ":" not in each)
    assert network.name == f"{name}-net"
    assert choose_network(name, nodes, list(taken)) == network


@pytest.mark.parametrize("nodes", [1, 13, 14, 15, 16, 29, 30, 31, 32, 33, 500, 510, 511, 512, 999, 1000])
def test_capacity_at_the_edges(nodes: int) -> None:
    check_capacity(choose_network("valkey", nodes, ()), nodes)


@usual
@given(names, sizes, st.lists(subnets(), max_size=10))
def test_taken_subnets_elsewhere_make_no_difference(name: str, nodes: int, taken: list[str]) -> None:
    first = choose_network(name, nodes, ())
    elsewhere = [each for each in taken if ":" in each or not IPv4Network(each).overlaps(IPv4Network(first.subnet))]
    assert choose_network(name, nodes, elsewhere) == first


def test_different_names_get_different_subnets() -> None:
    chosen = {choose_network(f"cluster{number}", 6, ()).subnet for number in range(100)}
    assert len(chosen) > 90


@pytest.mark.parametrize("nodes", [1000, 500])
def test_the_pool_is_used_up_to_the_last_subnet(nodes: int) -> None:
    taken: list[str] = []

    def fill() -> None:
        while True:
            taken.append(choose_network(f"c{len(taken)}x", nodes, taken).subnet)

    with pytest.raises(Conflict) as caught:
        fill()
    assert sum(IPv4Network(each).num_addresses for each in taken) == sum(pool.num_addresses for pool in POOLS)
    assert len({IPv4Network(each) for each in taken}) == len(taken)
    assert caught.value.code == "no-free-subnet"
    assert caught.value.exit_code == 4
    assert f"{nodes} nodes" in caught.value.message
    # A smaller subnet fits as soon as there is a gap.
    assert IPv4Network(choose_network("small", 1, taken[1:]).subnet).subnet_of(IPv4Network(taken[0]))


VPN_ROUTES = ("10.0.0.0/255.0.0.0", "172.16.0.0/255.240.0.0")


@pytest.mark.parametrize("nodes", [1, 1000])
def test_a_vpn_leaves_the_last_pool(nodes):
    taken = (*VPN_ROUTES, "192.168.0.0/20", "192.168.178.0/24")
    assert IPv4Network(choose_network("valkey", nodes, taken).subnet).subnet_of(LAST_POOL)


@pytest.mark.parametrize(
    ("route", "unused", "remedies"),
    [
        ("192.168.208.0/255.255.240.0", True, ["prune"]),
        ("192.168.208.0/255.255.240.0", False, ["VPN", "remove one"]),
        ("192.168.0.0/255.255.0.0", True, ["VPN"]),
    ],
)
def test_only_remedies_that_free_a_subnet_are_advised(route, unused, remedies):
    networks = [EngineNetwork("shop", str(LAST_POOL), unused), EngineNetwork("elsewhere", "192.168.0.0/20", True)]
    taken = [*VPN_ROUTES, route, *(network.subnet for network in networks)]
    with pytest.raises(Conflict, match=r"routes to 10.0.0.0/8.* 172.16.0.0/12.*networks \(shop\)") as caught:
        choose_network("valkey", 6, taken, networks=networks)
    assert [word for word in ("prune", "VPN", "remove one") if word in caught.value.hint] == remedies
