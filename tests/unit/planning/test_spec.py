"""All problems of a specification are reported at once, by field, each with a hint that helps."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from valkey_bootstrap.errors import SpecError
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.field_values import memory_bytes
from valkey_bootstrap.planning.reserved_settings import RESERVED_SETTINGS, WARNED_SETTINGS
from valkey_bootstrap.planning.server_config import render_config
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec, replica_counts
from valkey_bootstrap.planning.spec_fields import (
    DEFAULT_IMAGE,
    MAX_ANNOUNCED_LENGTH,
    SPEC_FLAGS,
    container_only_field,
    node_name,
)
from valkey_bootstrap.planning.spec_parsing import parse_spec


def problems_by_field(**fields: Any) -> dict[str, str]:
    """Field -> what is wrong with it; every problem names what would work."""
    problems = ClusterSpec(**fields).problems()
    assert all(problem.hint for problem in problems)
    return {problem.field: problem.message for problem in problems}


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"name": "a", "nodes": 1, "replicas": 0},
        {"nodes": 1000, "base_port": 54536},
        {"nodes": 1000, "replicas": 999, "base_port": 1},
        {"base_port": "auto", "min_primaries": 3},
        {"runtime": "process", "server": "/usr/bin/valkey-server", "pull": "never"},
        {"runtime": "docker", "image": DEFAULT_IMAGE, "pull": "always"},
        {"image": "localhost:5000/team/valkey:9.1-alpine"},
        {"image": "valkey/valkey@sha256:" + "0" * 64},
        {"announce": "fixed-address", "publish": False},
        {"announce": "gateway", "memory": "16m"},
        {"announce": "host-name", "announce_host": "myhost.local"},
        {"announce_host": "a" * MAX_ANNOUNCED_LENGTH},
        {"announce_host": "host-1.example.com"},
        {"announce_host": "192.168.1.5"},  # for an engine of another machine
        {"announce": "client-address", "ephemeral": True, "memory": "1g"},
        {"zones": ("eu-1a", "eu-1b"), "settings": {"maxmemory": "10mb", "save": ""}},
    ],
    ids=str,
)
def test_valid_specifications(fields: dict[str, Any]) -> None:
    assert problems_by_field(**fields) == {}
    ClusterSpec(**fields).check()


@pytest.mark.parametrize(
    ("fields", "field", "words"),
    [
        ({"name": ""}, "name", "is not a valid name"),
        ({"name": "Valkey"}, "name", "'Valkey' is not a valid name"),
        ({"name": "-a"}, "name", "is not a valid name"),
        ({"name": "a" * 41}, "name", "is not a valid name"),
        ({"name": None}, "name", "None is not a valid name"),
        ({"nodes": 0}, "nodes", "0 is less than 1"),
        ({"nodes": 1001}, "nodes", "1001 is too many: a cluster has at most 1000 nodes"),
        ({"nodes": True}, "nodes", "True is not an integer"),
        ({"nodes": "6"}, "nodes", "'6' is not an integer"),
        ({"nodes": 3, "replicas": 3}, "nodes", "3 is too few for a primary with 3 replicas: that takes 4 nodes"),
        ({"nodes": "6", "base_port": 7000, "min_primaries": 9}, "nodes", "is not an integer"),
        ({"replicas": -1}, "replicas", "-1 is less than 0"),
        (
            {"replicas": 1000},
            "replicas",
            "1000 is too many: a cluster has at most 1000 nodes, primaries and replicas combined",
        ),
        ({"min_primaries": 0}, "min_primaries", "0 is less than 1"),
        ({"min_primaries": "3"}, "min_primaries", "'3' is not an integer"),
        (
            {"min_primaries": 4},
            "nodes",
            "1 replica per primary make 3 primaries, but the minimum is 4",
        ),
        ({"extra_replica_of": ("0",)}, "extra_replica_of", "6 nodes with 1 replica per primary leave no extra replica"),
        ({"nodes": 7, "extra_replica_of": ("valkey3",)}, "extra_replica_of", "'valkey3' is not a primary"),
        ({"extra_replica_of": "valkey0"}, "extra_replica_of", "is not a list of names"),
        ({"runtime": "podman"}, "runtime", "'podman' is not one of auto, docker, process"),
        ({"base_port": 0}, "base_port", "0 is not a port"),
        (
            {"base_port": 55531},
            "base_port",
            "55531 is too high for 6 nodes: each also needs a bus port at PORT + 10000",
        ),
        ({"base_port": "6379"}, "base_port", "'6379' is not a port"),
        ({"base_port": True}, "base_port", "True is not a port"),
        # Containers.
        ({"image": ""}, "image", "'' is not a valid image name"),
        ({"image": "-rm"}, "image", "'-rm' is not a valid image name"),
        ({"image": "a b"}, "image", "'a b' is not a valid image name"),
        ({"image": "a" * 256}, "image", "is not a valid image name"),
        ({"image": 7}, "image", "7 is not a valid image name"),
        ({"pull": "sometimes"}, "pull", "'sometimes' is not one of missing, always, never"),
        ({"announce": "nat"}, "announce", "'nat' is not one of auto, fixed-address, gateway, host-name"),
        ({"announce": "host-name"}, "announce", "host-name needs the name to announce"),
        ({"announce_host": ""}, "announce_host", "'' is not a valid hostname"),
        ({"announce_host": "a b"}, "announce_host", "'a b' is not a valid hostname"),
        ({"announce_host": "-a.b"}, "announce_host", "'-a.b' is not a valid hostname"),
        ({"announce_host": "a..b"}, "announce_host", "'a..b' is not a valid hostname"),
        ({"announce_host": "::1"}, "announce_host", "'::1' is not a valid hostname"),
        ({"announce_host": 7}, "announce_host", "7 is not a valid hostname"),
        ({"announce_host": "a" * 46}, "announce_host", "has 46 characters, but servers can announce at most 45"),
        ({"announce_host": "localhost"}, "announce_host", "containers cannot reach this machine as localhost"),
        ({"announce_host": "LocalHost"}, "announce_host", "containers cannot reach this machine as LocalHost"),
        ({"announce_host": "127.0.0.1"}, "announce_host", "containers cannot reach this machine as 127.0.0.1"),
        ({"announce_host": "0.0.0.0"}, "announce_host", "containers cannot reach this machine as 0.0.0.0"),
        ({"announce_host": "7"}, "announce_host", "containers cannot reach this machine as 7"),
        (
            {"announce": "gateway", "announce_host": "a"},
            "announce_host",
            "cannot be combined with the gateway strategy",
        ),
        ({"expose": "127.0.0.1"}, "expose", "is not an address on a local network"),
        ({"expose": "name"}, "expose", "is not an address on a local network"),
        ({"expose": "192.168.1.5", "announce": "gateway"}, "expose", "cannot be combined with another way to announce"),
        ({"expose": "192.168.1.5", "publish": False}, "expose", "needs published ports"),
        ({"tls": "x"}, "tls", "not a boolean"),
        ({"user": "a b"}, "user", "is not a valid username"),
        ({"announce_host": "a", "publish": False}, "publish", "hostname needs published ports"),
        ({"publish": "no"}, "publish", "'no' is not a boolean"),
        ({"ephemeral": 1}, "ephemeral", "1 is not a boolean"),
        ({"memory": "lots"}, "memory", "'lots' is not a valid memory limit"),
        ({"memory": "15m"}, "memory", "'15m' is not a valid memory limit"),
        ({"memory": "1t"}, "memory", "'1t' is not a valid memory limit"),
        ({"memory": ""}, "memory", "'' is not a valid memory limit"),
        ({"memory": 268435456}, "memory", "268435456 is not a valid memory limit"),
        # Incompatible combinations.
        ({"runtime": "process", "image": "x"}, "runtime", "do not support the `image` option"),
        ({"runtime": "process", "announce": "gateway"}, "runtime", "do not support the `announce` option"),
        ({"runtime": "process", "announce_host": "a"}, "runtime", "do not support the `announce_host` option"),
        ({"runtime": "process", "publish": False}, "runtime", "do not support the `publish` option"),
        ({"runtime": "process", "ephemeral": True}, "runtime", "do not support the `ephemeral` option"),
        ({"runtime": "process", "memory": "1g"}, "runtime", "do not support the `memory` option"),
        ({"server": "x", "image": "y"}, "server", "cannot be combined with `image`"),
        ({"server": "x", "memory": "1g"}, "server", "cannot be combined with `memory`"),
        ({"server": "x", "runtime": "docker"}, "server", "containers run an image, not a server binary"),
        # Zones and settings.
        ({"zones": "a"}, "zones", "'a' is not a list of names"),
        ({"zones": ("a", "a b")}, "zones", "'a b' is not a valid zone"),
        ({"zones": ("a", "a")}, "zones", "the same zone is listed twice"),
        ({"zones": (["a"],)}, "zones", "['a'] is not a valid zone"),
        ({"modules": "/x.so"}, "modules", "'/x.so' is not a list of modules"),
        ({"modules": ("x.so",)}, "modules", "'x.so' does not start with an absolute module path"),
        ({"modules": ("/x.so 'a",)}, "modules", "does not start with an absolute module path"),
        ({"modules": ("/x.so\nport 1",)}, "modules", "does not start with an absolute module path"),
        ({"modules": (None,)}, "modules", "None does not start with an absolute module path"),
        ({"settings": "save"}, "settings", "'save' is not a table of settings"),
        ({"settings": {"Save It": "1"}}, "settings", "'Save It' is not a valid setting name"),
        ({"settings": {"save": [1]}}, "settings", "the value of save is a list"),
        ({"settings": {"save": "1\nport 1"}}, "settings", "the value of save must be a single line"),
        ({"settings": {"cluster-announce-ip": "x"}}, "settings", "cluster-announce-ip is reserved"),
        ({"settings": {"port": "1"}}, "settings", "port is reserved"),
        ({"settings": {"loadmodule": "/x.so"}}, "settings", "loadmodule is reserved"),
        ({"settings": {"requirepass": "x"}}, "settings", "requirepass is reserved"),
    ],
    ids=str,
)
def test_specifications_with_one_problem(fields: dict[str, Any], field: str, words: str) -> None:
    problems = problems_by_field(**fields)
    assert list(problems) == [field]
    assert words in problems[field]


@pytest.mark.parametrize(
    ("fields", "hint"),
    [
        ({"nodes": 3, "replicas": 3}, "valid node counts: 4 (1 primary), 8 (2 primaries), 12 (3 primaries)"),
        ({"nodes": 7, "extra_replica_of": ("x",)}, "primaries are valkey0 to valkey2"),
        ({"min_primaries": 5}, "use --nodes 10 or more"),
        ({"nodes": 5, "min_primaries": 6}, "use --nodes 12 or more"),
        ({"nodes": 5, "replicas": 0, "min_primaries": 6}, "use --nodes 6 or more"),
        ({"nodes": 5, "extra_replica_of": ("0",)}, "use --replicas 1 and an odd number of nodes"),
        ({"base_port": 60000}, "use 1 to 55530"),
        ({"extra_replica_of": ("0",)}, "use 7 nodes"),
    ],
    ids=str,
)
def test_the_hints_name_values_that_work(fields: dict[str, Any], hint: str) -> None:
    (problem,) = ClusterSpec(**fields).problems()
    assert problem.hint == hint


@pytest.mark.parametrize(
    "setting",
    [
        *("bind", "port", "tls-port", "cluster-enabled", "cluster-config-file", "cluster-port", "dir", "logfile"),
        *("daemonize", "supervised", "pidfile", "include", "protected-mode", "availability-zone"),
        *(f"cluster-announce-{each}" for each in ("ip", "port", "bus-port", "tls-port", "hostname")),
        *(f"cluster-announce-{each}" for each in ("human-nodename", "client-ipv4", "client-ipv6", "client-port")),
        *("cluster-preferred-endpoint-type", "replica-announce-ip", "replica-announce-port"),
        *("slave-announce-ip", "slave-announce-port", "replicaof", "slaveof"),
        *("requirepass", "masterauth", "masteruser", "primaryauth", "primaryuser", "user", "aclfile"),
    ],
)
def test_settings_that_would_break_what_is_planned_are_refused(setting: str) -> None:
    assert f"{setting} is reserved" in problems_by_field(settings={setting: "x"})["settings"]


def test_all_problems_are_reported_together() -> None:
    fields: dict[str, Any] = {
        "name": "No", "nodes": 0, "image": "", "pull": "x", "announce_host": "localhost", "publish": False,
        "memory": "1", "server": "x", "zones": ("a", "a"), "settings": {"port": "1"},
    }  # fmt: skip
    assert list(problems_by_field(**fields)) == [
        "name", "nodes", "pull", "image", "memory", "announce_host", "publish", "server", "zones", "settings",
    ]  # fmt: skip
    with pytest.raises(SpecError) as caught:
        ClusterSpec(**fields).check()
    assert len(caught.value.problems) == 10
    assert caught.value.code == "invalid-spec"


@pytest.mark.parametrize(
    ("fields", "flag"),
    [
        ({}, ""),
        ({"pull": "always", "zones": ("a",), "runtime": "docker"}, ""),
        ({"image": "x", "memory": "1g"}, "--image"),
        ({"announce": "gateway"}, "--announce"),
        ({"announce_host": "a"}, "--announce-host"),
        ({"publish": False}, "--no-publish"),
        ({"ephemeral": True}, "--ephemeral"),
        ({"memory": "1g"}, "--memory"),
    ],
    ids=str,
)
def test_fields_that_only_containers_have(fields: dict[str, Any], flag: str) -> None:
    assert SPEC_FLAGS.get(container_only_field(ClusterSpec(**fields)), "") == flag


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("16777216", 16 * 1024**2),
        ("16384k", 16 * 1024**2),
        ("16m", 16 * 1024**2),
        ("16M", 16 * 1024**2),
        (" 256mb ", 256 * 1024**2),
        ("1G", 1024**3),
        ("0", 0),
    ],
)
def test_amounts_of_memory(text: str, number: int) -> None:
    assert memory_bytes(text) == number


@pytest.mark.parametrize("text", ["", "m", "-1m", "1.5g", "1 g", "0x10", "1" * 13, "1mm", "²"])
def test_invalid_amounts_of_memory(text: str) -> None:
    with pytest.raises(ValueError, match="is not a valid memory size"):
        memory_bytes(text)


def test_numbers_and_lists_may_be_given_as_strings() -> None:
    raw = {
        "nodes": " 7 ", "replicas": "1", "min_primaries": "2", "base_port": "7000", "zones": "a, b",
        "extra_replica_of": "0", "modules": "/x.so a, /y.so", "publish": "off", "ephemeral": "Yes",
        "settings": {"appendonly": False, "activerehashing": True, "maxclients": 100},
    }  # fmt: skip
    assert parse_spec(raw) == ClusterSpec(
        nodes=7,
        replicas=1,
        min_primaries=2,
        base_port=7000,
        zones=("a", "b"),
        extra_replica_of=("0",),
        modules=("/x.so a", "/y.so"),
        publish=False,
        ephemeral=True,
        settings={"appendonly": "no", "activerehashing": "yes", "maxclients": "100"},
    )


@pytest.mark.parametrize("field", ["publish", "ephemeral"])
def test_words_for_true_and_false(field: str) -> None:
    for number, words in enumerate(("no false 0 off NO", "yes true 1 on True")):
        for word in words.split():
            assert getattr(parse_spec({field: word}), field) is bool(number)


def test_unknown_fields_are_reported_with_wrong_values() -> None:
    with pytest.raises(SpecError) as caught:
        parse_spec({"publish": "maybe", "nodes": "six", "shards": 3})
    assert [problem.field for problem in caught.value.problems] == ["shards", "nodes", "publish"]
    assert "no such field" in caught.value.message


def test_a_callers_lists_are_copied() -> None:
    zones, settings = ["a", "b"], {"save": ""}
    spec = ClusterSpec(zones=zones, settings=settings)
    zones.append("c")
    settings["save"] = "1"
    assert (spec.zones, spec.settings) == (("a", "b"), {"save": ""})


def test_names_of_nodes_read_well() -> None:
    assert [node_name("valkey", 12), node_name("web1", 12)] == ["valkey12", "web1-12"]


@pytest.mark.parametrize(
    ("fields", "counts"),
    [
        ({"nodes": 6}, (1, 1, 1)),
        ({"nodes": 5, "replicas": 1}, (2, 1)),
        ({"nodes": 11, "replicas": 2}, (3, 3, 2)),
        ({"nodes": 11, "replicas": 2, "extra_replica_of": ("2",)}, (2, 2, 4)),
        ({"nodes": 11, "replicas": 2, "extra_replica_of": ("valkey2", 0)}, (3, 2, 3)),
        ({"nodes": 3, "replicas": 0}, (0, 0, 0)),
    ],
    ids=str,
)
def test_nodes_that_are_left_over_become_extra_replicas(fields: dict[str, Any], counts: tuple[int, ...]) -> None:
    assert replica_counts(ClusterSpec(**fields)) == counts


@pytest.mark.parametrize(("nodes", "counts"), [(1, (0,)), (3, (0,) * 3), (5, (0,) * 5), (6, (1,) * 3), (7, (2, 1, 1))])
def test_primaries_get_a_replica_by_default_if_three_primaries_are_left(nodes: int, counts: tuple[int, ...]) -> None:
    spec = ClusterSpec(nodes=nodes)
    plan = build_plan(spec, Site.assumed(spec))
    assert tuple(len(shard.replicas) for shard in plan.layout.shards) == counts
    assert plan.spec.replicas == min(counts), "the plan and the record have the number"


def test_every_setting_that_the_plan_decides_is_reserved_or_may_be_set() -> None:
    """The user's settings replace those of the plan. So settings that must not be replaced have to be reserved."""
    may_be_set = {"cluster-node-timeout", "appendonly", "appendfsync", "cluster-migration-barrier"}
    for spec in (ClusterSpec(runtime="process", zones=("a",)), ClusterSpec(zones=("a",))):
        node = build_plan(spec, Site.assumed(spec)).nodes[0]
        assert {key for key, _ in node.settings} - RESERVED_SETTINGS.keys() == may_be_set


def test_a_value_is_quoted_as_servers_read_it() -> None:
    spec = ClusterSpec(runtime="process", nodes=1, replicas=0, settings={"logfile-like": 'a "b" \\c ${folder}'})
    (node,) = build_plan(spec, Site.assumed(spec)).nodes
    assert render_config(node).decode().splitlines()[-1] == 'logfile-like "a \\"b\\" \\\\c ${folder}"'


def test_modules_are_loaded_with_their_arguments() -> None:
    spec = ClusterSpec(nodes=1, modules=("/y.so 'a b' c", "/search/libsearch.so"), settings={"search.threads": "2"})
    site = Site.assumed(spec)
    site = replace(site, server=replace(site.server, modules=("/x.so", "/y.so")))
    plan = build_plan(spec, site)
    assert plan.modules == ("/x.so", "/y.so 'a b' c", "/search/libsearch.so")
    assert render_config(plan.nodes[0]).decode().splitlines()[-4:] == [
        'search.threads "2"', 'loadmodule "/x.so"', 'loadmodule "/y.so" "a b" "c"', 'loadmodule "/search/libsearch.so"',
    ]  # fmt: skip
    assert any("--module '/search/libsearch.so --use-coordinator'" in warning for warning in plan.cli_warnings)


def test_a_mistyped_field_suggests_the_right_one() -> None:
    with pytest.raises(SpecError) as caught:
        parse_spec({"base_prt": 7000})
    assert (caught.value.message, caught.value.hint) == ("base_prt: no such field", "did you mean base_port?")


@pytest.mark.parametrize("key", WARNED_SETTINGS)
def test_a_dangerous_setting_is_warned_of(key: str) -> None:
    asked = ClusterSpec(settings={key: "yes"})
    (warning,) = build_plan(asked, Site.assumed(asked)).warnings
    assert warning == f"{key} yes {WARNED_SETTINGS[key]}"
    assert not build_plan(ClusterSpec(settings={key: "no"}), Site.assumed()).warnings
