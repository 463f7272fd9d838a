"""With the options of the connect guide, client libraries read from a new cluster's replicas."""

import re

import pytest
import redis

from tests.support.clients.reading_loop import reading
from tests.support.paths import PROJECT
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import blocking

ROWS = {
    "redis-py": "redis-py 5.3" if redis.VERSION >= (5, 3) else "valkey-py, older redis-py",
    "valkey-py": "valkey-py",
    "glide": "GLIDE",
    "node-redis": "node-redis",
    "ioredis": "ioredis",
    "iovalkey": "ioredis, iovalkey",
}
"""A library -> the start of its row in the guide."""

CLIENT_OPTION = re.compile(r"^ +(startup_nodes=|\[NodeAddress|slotsRefreshInterval|topologyRefresh).*", re.MULTILINE)
"""The line of each snippet after which another option can go."""


def snippet_with_documented_option(cluster, library):
    section = (PROJECT / "docs/guides/connect.md").read_text().partition("## Read from replicas")[2]
    cell = re.search(rf"^\| {ROWS[library]}[^|]*\|([^|]+)", section, re.MULTILINE)[1]
    option, *modules = re.findall("`(.+?)`", cell)
    text, count = CLIENT_OPTION.subn(rf"\g<0> {option},", cluster.snippet(library))
    assert count == 1
    for module in modules:
        class_name = re.search(r"=(\w+)", option)[1]
        text = f"from {module} import {class_name}\n{text}"
    return text


@pytest.mark.slow
def test_a_replica_serves_the_reads(processes, tmp_path):
    cluster = blocking.create(**processes.spec(nodes=2, replicas=1))
    replica = cluster.node(1).address.port
    for library in ROWS:
        ask(replica, "CONFIG", "RESETSTAT")
        with reading(library, snippet_with_documented_option(cluster, library), tmp_path / library):
            until(lambda: ask(replica, "INFO", "COMMANDSTATS").get("cmdstat_get", {}).get("calls"))
