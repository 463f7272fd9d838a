"""Measures the time per test with the plugin's client fixtures, and with minimal fixtures on the same servers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median

from scripts._bench.fixture import run_suite
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec

CONFTEST = """\
import json, pathlib, time
import pytest, redis

seconds = {}

@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    started = time.perf_counter()
    result = yield
    seconds.setdefault(item.callspec.params["fixture"], []).append(time.perf_counter() - started)
    return result

def pytest_sessionfinish():
    pathlib.Path("found.json").write_text(json.dumps(seconds))

@pytest.fixture(scope="session")
def urls(valkey_cluster_factory):
    return {mode: valkey_cluster_factory(mode=mode).url for mode in ("cluster", "standalone")}

def flushed(client):
    with client:
        client.flushall()
        yield client

@pytest.fixture
def minimal_cluster_client(urls):
    yield from flushed(redis.RedisCluster.from_url(urls["cluster"]))

@pytest.fixture
def minimal_standalone_client(urls):
    yield from flushed(redis.Redis.from_url(urls["standalone"]))

@pytest.fixture(scope="session")
def attached(valkey_cluster_factory):
    from valkey_bootstrap import blocking
    return blocking.attach(valkey_cluster_factory(mode="cluster").name)

@pytest.fixture
def attached_cluster_client(attached):
    attached.reset()
    with attached.client() as client:
        yield client

@pytest.fixture(scope="session")
def clients(urls):
    with redis.RedisCluster.from_url(urls["cluster"]) as cluster, redis.Redis.from_url(urls["standalone"]) as server:
        yield {"cluster": cluster, "standalone": server}

@pytest.fixture
def session_cluster_client(clients):
    clients["cluster"].flushall()
    return clients["cluster"]

@pytest.fixture
def session_standalone_client(clients):
    clients["standalone"].flushall()
    return clients["standalone"]
"""
# The fixtures alternate in blocks of ten tests, so that a change in the machine's speed affects all of them.
SUITE = """\
import pytest

FIXTURES = [f"{kind}_{mode}_client" for mode in ("cluster", "standalone") for kind in ("valkey", "minimal", "session")]
FIXTURES.append("attached_cluster_client")

@pytest.mark.parametrize("fixture", [name for name in FIXTURES for _ in range(10)] * 5)
def test_it_starts_empty(request, fixture):
    assert request.getfixturevalue(fixture).incr("counter") == 1
"""
ROWS = (("cluster", "valkey", "cluster"), ("attached", "attached", "cluster"), ("standalone", "valkey", "standalone"))
"""The label of each row, the kind of fixture that it measures, and the mode."""


def measure_per_test(spec: ClusterSpec) -> dict[str, float]:
    """Return each fixture's median milliseconds per test, including set-up and teardown."""
    options = {"runtime": spec.runtime, "server": spec.server, "image": spec.image}
    flags = [f"--valkey-{name}={value}" for name, value in options.items() if value]
    return {fixture: 1000 * median(seconds) for fixture, seconds in run_suite(CONFTEST, SUITE, flags).items()}


def run_per_test(specs: Sequence[ClusterSpec], runs: int, log: Callable[[str], None]) -> list[str]:
    """Return the table rows."""
    lines = ["runtime  mode        fixture  minimal  session  fixture/minimal      fixture/session"]
    for spec in specs:
        results = []
        for number in range(runs):
            log(f"{spec.runtime:8} {number + 1}/{runs}")
            results.append(measure_per_test(spec))
        for label, kind, mode in ROWS:
            plugin = [result[f"{kind}_{mode}_client"] for result in results]
            minimal = [result[f"minimal_{mode}_client"] for result in results]
            session = [result[f"session_{mode}_client"] for result in results]
            medians = " ".join(f"{median(times):8.1f}" for times in (plugin, minimal, session))
            ratios = f"{_ratio(plugin, minimal):20} {_ratio(plugin, session)}"
            lines.append(f"{spec.runtime:8} {label:10} {medians}  {ratios}")
    return lines


def _ratio(times: Sequence[float], baseline: Sequence[float]) -> str:
    return str(spread(slow / fast for slow, fast in zip(times, baseline, strict=True)))
