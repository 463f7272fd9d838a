"""Measures the time per test with the plugin's client fixtures, and with minimal fixtures on the same servers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median

from scripts._bench.fixture import run_suite
from scripts._bench.results import spread
from scripts._bench.turns import record
from valkey_bootstrap import ClusterSpec

CONFTEST = """\
import contextlib, json, pathlib, time
import pytest, redis

seconds = {}

@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item):
    started = time.perf_counter()
    result = yield
    seconds.setdefault("{kind} {setup}".format_map(item.callspec.params), []).append(time.perf_counter() - started)
    return result

def pytest_sessionfinish():
    pathlib.Path("found.json").write_text(json.dumps(seconds))

SEED = [("SET", f"key:{number}", "value") for number in range(1000)]

@pytest.fixture(scope="session")
def urls(valkey_cluster_factory):
    return {mode: valkey_cluster_factory(mode=mode).url for mode in ("cluster", "standalone")}

@pytest.fixture(scope="session")
def seeded(valkey_cluster_factory, tmp_path_factory):
    file = tmp_path_factory.mktemp("seed") / "seed.txt"
    file.write_text("\\n".join(map(" ".join, SEED)))
    return valkey_cluster_factory(mode="cluster", from_=file)

@pytest.fixture(scope="session")
def attached(valkey_cluster_factory):
    from valkey_bootstrap import blocking
    return blocking.attach(valkey_cluster_factory(mode="cluster").name)

@pytest.fixture(scope="session")
def connect(urls, seeded, valkey_cluster_factory):
    group = valkey_cluster_factory(mode="sentinel")
    sentinels = [(address.host, address.port) for address in group.endpoints()]
    seeded_url = seeded.url
    return {
        "cluster": lambda: redis.RedisCluster.from_url(urls["cluster"]),
        "standalone": lambda: redis.Redis.from_url(urls["standalone"]),
        "sentinel": lambda: redis.Sentinel(sentinels).master_for(group.primary_name),
        "seeded": lambda: redis.RedisCluster.from_url(seeded_url),
    }

def flush(client, setup):
    client.flushall()
    if setup == "seeded":
        pipeline = client.pipeline()
        for _, key, value in SEED:
            pipeline.set(key, value)
        pipeline.execute()
    return client

def client_after_reset(cluster):
    cluster.reset()
    with cluster.client() as client:
        yield client

@pytest.fixture
def valkey_attached_client(attached):
    yield from client_after_reset(attached)

@pytest.fixture
def valkey_seeded_client(seeded):
    yield from client_after_reset(seeded)

@pytest.fixture
def minimal_client(connect, setup):
    with connect[setup]() as client:
        yield flush(client, setup)

@pytest.fixture(scope="session")
def clients(connect):
    with contextlib.ExitStack() as stack:
        yield {setup: stack.enter_context(new_client()) for setup, new_client in connect.items()}

@pytest.fixture
def session_client(clients, setup):
    return flush(clients[setup], setup)
"""
# The fixtures alternate in blocks of ten tests, so that a change in the machine's speed affects all of them.
SUITE = """\
import pytest

SETUPS = ("cluster", "standalone", "sentinel", "seeded")
FIXTURES = [(kind, setup) for setup in SETUPS for kind in ("valkey", "minimal", "session")] + [("valkey", "attached")]

@pytest.mark.parametrize(("kind", "setup"), [fixture for fixture in FIXTURES for _ in range(10)] * 5)
def test_it_has_no_earlier_keys(request, kind, setup):
    client = request.getfixturevalue(f"valkey_{setup}_client" if kind == "valkey" else f"{kind}_client")
    assert client.incr("counter") == 1
"""
BASELINES = {
    "cluster": "cluster",
    "attached": "cluster",
    "standalone": "standalone",
    "sentinel": "sentinel",
    "seeded": "seeded",
}
"""The setup that each row measures, and the setup of the minimal and session fixtures that it is compared with."""


def measure_per_test(spec: ClusterSpec) -> dict[str, float]:
    """Return each fixture's median milliseconds per test, including set-up and teardown."""
    options = {"runtime": spec.runtime, "server": spec.server, "image": spec.image}
    flags = [f"--valkey-{name}={value}" for name, value in options.items() if value]
    return {fixture: 1000 * median(seconds) for fixture, seconds in run_suite(CONFTEST, SUITE, flags).items()}


def run_per_test(specs: Sequence[ClusterSpec], runs: int, log: Callable[[str], None]) -> list[str]:
    """Return the table rows."""
    lines = ["runtime  setup       fixture  minimal  session  fixture/minimal      fixture/session"]
    for spec in specs:
        results = []
        for number in range(runs):
            log(f"{spec.runtime:8} {number + 1}/{runs}")
            results.append(measure_per_test(spec))
            record(f"fixture, {spec.runtime}", **{f"{setup}_ms": results[-1][f"valkey {setup}"] for setup in BASELINES})
        for setup, baseline in BASELINES.items():
            plugin = [result[f"valkey {setup}"] for result in results]
            minimal = [result[f"minimal {baseline}"] for result in results]
            session = [result[f"session {baseline}"] for result in results]
            medians = " ".join(f"{median(times):8.1f}" for times in (plugin, minimal, session))
            ratios = f"{_ratio(plugin, minimal):20} {_ratio(plugin, session)}"
            lines.append(f"{spec.runtime:8} {setup:10} {medians}  {ratios}")
    return lines


def _ratio(times: Sequence[float], baseline: Sequence[float]) -> str:
    return str(spread(slow / fast for slow, fast in zip(times, baseline, strict=True)))
