"""Replies of three servers, captured verbatim in looks.json, and replies that no server would give."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.hostile_input import check_view
from tests.support.hypothesis_examples import examples
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.server_versions import Version
from valkey_bootstrap.planning.site import parse_version
from valkey_bootstrap.reconcile.connections.base import ServerError, parse_poll
from valkey_bootstrap.reconcile.rules.views import (
    NodeView,
    PollFailure,
    make_view,
    parse_cluster_slots,
    parse_functions,
    parse_nodes,
    responding_servers,
)

CAPTURED_REPLIES: dict[str, Any] = json.loads(Path(__file__).with_name("looks.json").read_text())
SERVERS: list[tuple[str, str, Version, int]] = [
    ("valkey-9.1.2", "valkey", (9, 1, 2), 21000),
    ("valkey-8.1.8", "valkey", (8, 1, 8), 21100),
    ("redis-7.0.15", "redis", (7, 0, 15), 21200),
]
servers = pytest.mark.parametrize(("name", "flavor", "version", "port"), SERVERS)
LINE = "a" * 40 + " 127.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-16383"


def captured_view(name: str, which: str) -> NodeView:
    replies = [ServerError(reply["E"]) if isinstance(reply, dict) else reply for reply in CAPTURED_REPLIES[name][which]]
    view = parse_poll(replies)
    assert isinstance(view, NodeView), view
    return view


@servers
def test_a_blank_node(name: str, flavor: str, version: Version, port: int) -> None:
    view = captured_view(name, "blank")
    assert (view.flavor, view.version, view.state, view.epoch) == (flavor, version, "fail", 0)
    assert view.blank
    assert (view.myself.address, view.myself.bus_port) == (Address("", port), port + 10000)
    assert view.myself.flags == {"myself", "master"}
    assert (view.keys, view.functions, view.listed, view.link, view.zone) == ({}, (), {}, "", "")


@servers
def test_a_server_without_cluster_mode(name: str, flavor: str, version: Version, port: int) -> None:
    view = captured_view(name, "plain")
    assert (view.flavor, view.version, view.cluster_mode) == (flavor, version, False)
    assert responding_servers({"it": view}) == {}


@servers
def test_a_primary_and_its_replica(name: str, flavor: str, version: Version, port: int) -> None:
    first, second, third = CAPTURED_REPLIES[name]["ids"]
    primary, replica = captured_view(name, "primary"), captured_view(name, "replica")
    assert (primary.id, replica.id) == (first, third)
    assert primary.myself.slots == ((0, 8191),)
    assert (primary.myself.role, primary.link, primary.epoch) == ("primary", "", 3)
    assert (replica.myself.role, replica.myself.primary, replica.link) == ("replica", first, "up")
    assert replica.epoch == replica.myself.epoch == 3, "a replica has its primary's epoch"
    for view in (primary, replica):
        assert view.state == "ok"
        assert not view.blank
        assert view.offset > 0
        assert view.keys == {"db0": 1}
        assert view.functions == ("mylib",)
        assert {each: peer.slots for each, peer in view.peers.items()} == {
            first: ((0, 8191),),
            second: ((8192, 16383),),
            third: (),
        }
        assert (
            {each: peer.address for each, peer in view.peers.items()}
            == view.listed
            == {each: Address("127.0.0.1", port + at) for at, each in enumerate((first, second, third))}
        )
        assert all(peer.connected and not peer.faults and not peer.handshake for peer in view.peers.values())


@servers
def test_handshakes(name: str, flavor: str, version: Version, port: int) -> None:
    peers = parse_nodes(CAPTURED_REPLIES[name]["handshake"])
    pending = [peer for peer in peers.values() if peer.handshake]
    assert sorted(peer.address.port for peer in pending) == [port + 1, port + 2]
    assert not any(peer.connected for peer in pending)


def test_rare_parts_of_real_lines() -> None:
    text = "\n".join([
        LINE + " [93-<-" + "b" * 40 + "] [77->-" + "b" * 40 + "]",
        "b" * 40 + " ::1:7001@17001,valkey1.example slave,fail?,noaddr " + "a" * 40 + " 0 0 1 disconnected",
        "c" * 40 + " :0@0 master,fail,noaddr - 0 0 7 disconnected 5 7-9",
        "d" * 40 + " 10.0.0.1:7000@17000,,shard-id=69bc080733d1355567173199cff4a6a039a2f024 master - 0 0 2 connected",
    ])  # fmt: skip
    mine, replica, lost, other = parse_nodes(text).values()
    assert len(mine.open_slots) == 2
    assert mine.slots == ((0, 16383),)
    assert (replica.address, replica.faults) == (Address("::1", 7001), ("fail?", "noaddr"))
    assert (replica.hostname, other.hostname) == ("valkey1.example", "")
    assert not replica.connected
    assert (lost.address, lost.bus_port, lost.slots, lost.faults) == (
        Address("", 0),
        0,
        ((5, 5), (7, 9)),
        ("fail", "noaddr"),
    )
    assert other.address == Address("10.0.0.1", 7000)


@pytest.mark.parametrize(
    ("text", "version"),
    [
        ("9.1.2", (9, 1, 2)),
        ("8.0", (8, 0, 0)),
        ("9.0.0-rc1", (9, 0, 0)),
        ("255.255.255", (255, 255, 255)),
        ("", (0, 0, 0)),
        ("7.²", (7, 0, 0)),
        ("9" * 5000, (999999999, 0, 0)),
    ],
)
def test_versions(text: str, version: Version) -> None:
    assert parse_version(text) == version


def test_a_missing_host_differs_from_an_unknown_name() -> None:
    reply = [[0, 5, ["", 7000, "a", []], ["?", 7001, "b"]], [9, 9, [None, 7002, "c", ["hostname", "x"]]]]
    assert parse_cluster_slots(reply) == {"a": Address("", 7000), "b": Address("?", 7001), "c": Address("", 7002)}


@pytest.mark.parametrize(
    "reply",
    [
        None,
        "text",
        {},
        [[]],
        [[0]],
        [[0, 1, "node"]],
        [[0, 1, ["h", 1]]],
        [[0, 1, ["h", None, "id"]]],
        [[0, 1, ["h", "7000x", "id"]]],
        [None],
    ],
)
def test_slot_lists_that_no_server_gives(reply: Any) -> None:
    with pytest.raises(ValueError, match="CLUSTER SLOTS"):
        parse_cluster_slots(reply)


def test_function_lists_of_both_protocols() -> None:
    assert parse_functions([["library_name", "one", "engine", "LUA"], {"library_name": "two"}, []]) == (
        "one",
        "two",
        "?",
    )
    assert parse_functions(ServerError("NOPERM")) == ()


@pytest.mark.parametrize(
    "line",
    [
        "garbage",
        LINE.replace("7000", "port"),
        LINE.replace(" 1 connected", " epoch connected"),
        LINE.replace("0-16383", "0-16384"),
        LINE.replace("0-16383", "9-3"),
        LINE.replace("0-16383", "0-999999999999999"),
        LINE.replace("0-16383", "-5"),
        LINE.replace("0-16383", "x"),
        LINE.replace("@17000", "@bus"),
    ],
)
def test_lines_that_no_server_writes(line: str) -> None:
    with pytest.raises(ValueError):  # noqa: PT011 - only the type of the error is promised
        parse_nodes(line)
    replies = ["", "", "", "cluster_enabled:1", "cluster_state:ok", line, [], []]
    view = parse_poll(replies)
    assert isinstance(view, PollFailure)
    assert view.code == "garbage"
    assert view.reason.startswith("its replies cannot be parsed: ")


@pytest.mark.parametrize(("pong", "links"), [(1_000_900, 0), (1_001_100, 1)])
def test_a_restarted_node_that_has_heard_of_no_other_has_no_links(pong: int, links: int) -> None:
    """It reports them as connected, even if all others have moved."""
    other = LINE.replace("a" * 40, "b" * 40).replace("myself,", "").split()
    lines = "\n".join([LINE, " ".join([*other[:5], str(pong), *other[6:]])])
    info = {"uptime_in_seconds": "3", "server_time_usec": "1003500000"}
    assert make_view(info, "ok", lines, [], []).links == links


@pytest.mark.parametrize(("counted", "links"), [("", 0), ("cluster_stats_messages_pong_received:2", 1)])
def test_a_new_node_has_links_if_its_last_pong_came_in_its_first_second(counted: str, links: int) -> None:
    """It started at 1000.3 and formed its cluster until 1000.8. Its next ping is due at 1002.2."""
    other = LINE.replace("a" * 40, "b" * 40).replace("myself,", "").split()
    lines = "\n".join([LINE, " ".join([*other[:5], "1000800", *other[6:]])])
    server = "uptime_in_seconds:2\r\nserver_time_usec:1002100000"
    view = parse_poll([server, "", "", "cluster_enabled:1", f"cluster_state:ok\r\n{counted}", lines, [], []])
    assert view.links == links


@pytest.mark.parametrize("count", [0, 2])
def test_a_node_is_itself_exactly_once(count: int) -> None:
    lines = [LINE.replace("a" * 40, str(number) * 40) for number in range(count)]
    with pytest.raises(ValueError, match=f"{count} lines flagged myself"):
        make_view({}, "ok", "\n".join(lines), [], [])


@pytest.mark.parametrize("at", range(4))
@pytest.mark.parametrize(
    ("error", "code"),
    [("NOAUTH Authentication required.", "login"), ("NOPERM no", "forbidden"), ("LOADING it is", "busy")],
)
def test_refused_sections_are_a_poll_failure(at: int, error: str, code: str) -> None:
    replies: list[Any] = list(CAPTURED_REPLIES["valkey-9.1.2"]["primary"])
    replies[at] = ServerError(error)
    view = parse_poll(replies)
    assert isinstance(view, PollFailure)
    assert view.code == code
    assert error in view.reason


def test_a_node_that_loads_its_data_is_a_poll_failure() -> None:
    """Since Valkey 8, such a node refuses only the last command."""
    view = parse_poll([*CAPTURED_REPLIES["valkey-9.1.2"]["primary"][:-1], ServerError("LOADING it is")])
    assert view == PollFailure.busy("LOADING it is")


anything: st.SearchStrategy[Any] = st.recursive(
    st.none() | st.integers() | st.text(max_size=8) | st.builds(ServerError, st.text(max_size=8)),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=12), inner, max_size=2),
    max_leaves=12,
)
words = st.text(alphabet="0123456789abcf:@,- []\n²myselfmaster", max_size=120)


@examples(200)
@given(st.integers(0, 7), st.integers(0, 400), anything | words, st.sampled_from([name for name, *_ in SERVERS]))
def test_corrupt_replies_raise_no_error(which: int, at: int, damage: Any, name: str) -> None:
    replies: list[Any] = list(CAPTURED_REPLIES[name]["replica"])
    whole = replies[which]
    texts = isinstance(whole, str) and isinstance(damage, str)
    replies[which] = whole[:at] + damage + whole[at + 5 :] if texts else damage
    check_view(parse_poll(replies))


def test_a_blank_line_among_the_nodes_is_skipped() -> None:
    info = {"uptime_in_seconds": "3", "server_time_usec": "1003500000"}
    assert make_view(info, "ok", f"\n{LINE}", [], []).links == 0
