"""The table of configuration risks, and the spellings of settings."""

import pytest

from valkey_bootstrap.planning.config_risks import RISK_RULES, ConfigChange, find_risks, tightened_settings
from valkey_bootstrap.planning.resource_usage import ResourceUsage
from valkey_bootstrap.planning.server_config import persistence_disabled
from valkey_bootstrap.planning.settings import merge_settings, normalize_settings, parse_rewritten_config
from valkey_bootstrap.text import MEGABYTE

LRU = {"maxmemory-policy": "allkeys-lru"}


def usage(*, keys=100, expiring=0, backlog=0, databases=(0,), connections=11, is_primary=True):
    return ResourceUsage(is_primary, keys, expiring, databases, 50 * MEGABYTE, 2 * MEGABYTE, backlog, connections)


def verdict(settings, used=None, **fields):
    """``refused``, ``warning`` or None."""
    case = ConfigChange(settings, 6, 1, "valkey0", used or usage(), **fields)
    risks = find_risks([case], settings)
    if not risks:
        return None
    return "refused" if any(cost.fatal for cost in risks) else "warning"


EXAMPLES = [
    ({**LRU, "maxmemory": "100"}, usage(), "refused"),
    ({**LRU, "maxmemory": "100"}, usage(keys=0), "warning"),
    ({**LRU, "maxmemory": "100"}, usage(is_primary=False), None),
    ({**LRU, "maxmemory": "20mb"}, usage(), None),
    ({**LRU, "maxmemory": "8mb"}, usage(), "warning"),
    ({**LRU, "maxmemory": "20mb", "repl-backlog-size": "100mb"}, usage(), "warning"),
    ({**LRU, "maxmemory": "8mb"}, usage(backlog=10 * MEGABYTE), "refused"),
    ({**LRU, "maxmemory": "8mb", "repl-backlog-size": "1mb"}, usage(backlog=10 * MEGABYTE), None),
    ({**LRU, "maxmemory": "0"}, usage(), None),
    ({"maxmemory": "8mb"}, usage(), "warning"),
    ({"maxmemory": "lots"}, usage(), None),
    ({"maxmemory": "100", "maxmemory-policy": "volatile-lru"}, usage(expiring=99), "warning"),
    ({"maxmemory": "100", "maxmemory-policy": "volatile-lru"}, usage(expiring=100), "refused"),
    ({"cluster-databases": "2"}, usage(databases=(0, 2)), "refused"),
    ({"cluster-databases": "3"}, usage(databases=(0, 2)), None),
    ({"slave-ignore-maxmemory": "no", "maxmemory": "1gb", **LRU}, usage(), "warning"),
    ({"repl-diskless-load": "flush-before-load"}, usage(), "warning"),
    ({"maxclients": "12"}, usage(), "refused"),
    ({"maxclients": "13"}, usage(), None),
    ({"maxclients": "50"}, usage(connections=60), "refused"),
    ({"maxmemory-clients": "100"}, usage(), "warning"),
    ({"maxmemory-clients": "10%"}, usage(), None),
    ({"client-output-buffer-limit": "normal 100 0 0"}, usage(), "warning"),
    ({"client-output-buffer-limit": "normal 0 0 0 pubsub 100 0 0"}, usage(), None),
    ({"min-slaves-to-write": "2"}, usage(), "warning"),
    ({"min-replicas-to-write": "1"}, usage(), None),
    ({"cluster-node-timeout": "5"}, usage(), "warning"),
    ({"cluster-link-sendbuf-limit": "10"}, usage(), "warning"),
    ({"repl-timeout": "5"}, usage(), "warning"),
    ({"repl-timeout": "5", "repl-ping-replica-period": "1"}, usage(), None),
    ({"appendonly": "no"}, usage(), "warning"),
    ({"save": ""}, usage(), None),
    ({"shutdown-on-sigterm": "now force"}, usage(), "warning"),
    ({"shutdown-on-sigterm": "safe"}, usage(), "warning"),
    ({"aof-load-truncated": "no"}, usage(), "warning"),
]


@pytest.mark.parametrize(("settings", "used", "expected"), EXAMPLES)
def test_the_risk_of_a_value(settings, used, expected):
    assert verdict(settings, used) == expected


MODES = ({"mode": "cluster"}, {"mode": "standalone"}, {"mode": "sentinel", "sentinels": 3})
IN_USE = usage(databases=(0, 2), connections=0)
SELECTED = (0, 4)

EXAMPLES_BY_MODE = [
    ({"databases": "2"}, [None, "refused", "refused"]),
    ({"databases": "4"}, [None, "warning", "warning"]),
    ({"databases": "5"}, [None, None, None]),
    ({"cluster-databases": "2"}, ["refused", None, None]),
    ({"cluster-databases": "4"}, ["warning", None, None]),
    ({"maxclients": "2"}, ["refused", "refused", "refused"]),
    ({"maxclients": "3"}, ["refused", None, "refused"]),
    ({"maxclients": "8"}, ["refused", None, "refused"]),
    ({"maxclients": "9"}, ["refused", None, None]),
    ({"cluster-node-timeout": "5"}, ["warning", None, None]),
    ({"cluster-link-sendbuf-limit": "10"}, ["warning", None, None]),
    ({"shutdown-on-sigterm": "safe"}, ["warning", None, None]),
    ({"replica-read-only": "no"}, [None, "warning", "warning"]),
    ({"slave-priority": "0"}, [None, None, "warning"]),
    ({"replica-announced": "no"}, [None, None, "warning"]),
]


@pytest.mark.parametrize(("settings", "expected"), EXAMPLES_BY_MODE)
def test_the_risk_of_a_value_in_each_mode(settings, expected):
    assert [verdict(settings, IN_USE, selected=SELECTED, **mode) for mode in MODES] == expected


def test_each_row_has_an_example():
    risky = [ConfigChange(settings, 6, 1, "valkey0", used) for settings, used, expected in EXAMPLES if expected]
    risky += [ConfigChange(settings, 6, 1, "valkey0", IN_USE, selected=SELECTED) for settings, _ in EXAMPLES_BY_MODE]
    assert [row.settings for row in RISK_RULES if not any(map(row.check, risky))] == []


@pytest.mark.parametrize(("given", "meant"), [("100", "100mb"), ("64k", "64mb"), ("1m", "101mb"), ("1", "101mb")])
def test_the_limit_that_was_probably_meant(given, meant):
    (cost,) = find_risks([ConfigChange({**LRU, "maxmemory": given}, 6, 1, "valkey0", usage())], ["maxmemory"])
    assert cost.suggested == {"maxmemory": meant}


@pytest.mark.parametrize(
    ("before", "after", "asks"),
    [
        ({**LRU, "maxmemory": "1gb"}, {**LRU, "maxmemory": "2gb"}, False),
        ({**LRU, "maxmemory": "1gb"}, {**LRU, "maxmemory": "1g"}, True),
        (LRU, {**LRU, "maxmemory": "1gb"}, True),
        ({"maxmemory": "1gb"}, {**LRU, "maxmemory": "1gb"}, True),
        ({}, {"maxmemory": "1"}, False),
        ({"cluster-databases": "4"}, {}, True),
        ({}, {"cluster-databases": "4"}, False),
    ],
)
def test_stopped_servers_are_only_queried_if_keys_are_at_risk(before, after, asks):
    assert bool(tightened_settings(ConfigChange(before, 6, 1), ConfigChange(after, 6, 1))) == asks


@pytest.mark.parametrize(
    ("settings", "nothing"),
    [
        ({"save": ""}, True),
        ({"save": '""'}, True),
        ({"save": " "}, True),
        ({"save": "60 1"}, False),
        ({}, False),
        ({"shutdown-on-sigterm": "now NOSAVE"}, True),
        ({"save": "", "shutdown-on-sigterm": "save"}, False),
    ],
)
def test_whether_servers_without_appendonly_save_at_their_stop(settings, nothing):
    assert persistence_disabled({"appendonly": "No", **settings}) == nothing


def test_classes_of_clients_are_merged_as_servers_do():
    key = "client-output-buffer-limit"
    merged = merge_settings({key: "slave 1gb 0 0 pubsub 1mb 0 0"}, {key: "REPLICA 2gb 0 0"})
    assert merged == {key: "REPLICA 2gb 0 0 pubsub 1mb 0 0"}


def test_aliases_are_one_setting():
    assert merge_settings({"slowlog-max-len": "5"}, {}, ["commandlog-slow-execution-max-len"]) == {}
    assert normalize_settings({"min-slaves-to-write": "1K"}) == {"min-replicas-to-write": "1000"}


def test_the_databases_of_a_rewritten_file_count_only_without_cluster_mode():
    assert parse_rewritten_config(b"databases 1\n") == {"databases": "1"}
    assert parse_rewritten_config(b"cluster-enabled yes\ndatabases 1\n") == {}


def test_a_rewritten_file_is_read_as_the_server_wrote_it():
    content = b'# Generated\n\nproc-title-template "{title} b\\xc3\\xbcro #1"\nsave 60 1\nsave 10 5\n'
    assert parse_rewritten_config(content) == {"proc-title-template": "{title} büro #1", "save": "60 1 10 5"}
