"""The blocking API under libraries that patch the interpreter: freezegun, time-machine, gevent and eventlet."""

import sys

import pytest

from tests.support.applications import run_application
from tests.support.commands.rigs import every_mode, open_rig

pytestmark = [pytest.mark.servers, pytest.mark.slow]

FAULTS = """
import freezegun, pytest

with freezegun.freeze_time("2001-01-01"):
    import valkey_bootstrap

    with valkey_bootstrap.blocking.cluster(**SPEC) as cluster:
        with cluster.killed(0, promote=True), pytest.raises(valkey_bootstrap.NotConverged):
            cluster.wait(timeout=0.2)

        def delete_while_locked(event):
            with pytest.raises(valkey_bootstrap.Conflict):
                cluster.delete()
            refusals.append(event)

        refusals = []
        cluster.heal(observer=delete_while_locked)
        cluster.reset()
        print(bool(refusals), cluster.status().healthy)
"""


@pytest.mark.sampled("process-sentinel")
@every_mode
def test_waits_deadlines_and_locks_ignore_a_frozen_clock(rig):
    assert run_application(FAULTS, rig.spec(nodes=2, replicas=1)) == "True True\n"
    rig.assert_nothing_left()


CERTIFICATES = """
import freezegun, time_machine, valkey_bootstrap

for clock in (freezegun.freeze_time("2101-01-01", auto_tick_seconds=100), time_machine.travel(0, tick=False)):
    with clock, valkey_bootstrap.blocking.cluster(**SPEC) as server, server.client() as client:
        print(client.ping())
"""


def test_certificates_are_valid_at_the_real_time(tmp_path):
    with open_rig("process", tmp_path / "state", "valkey-8.1") as rig:
        assert run_application(CERTIFICATES, rig.spec(mode="standalone", tls=True)) == "True\nTrue\n"


GREENLETS = """
from gevent import monkey

monkey.patch_all()

import gevent, valkey_bootstrap

with valkey_bootstrap.blocking.cluster(**SPEC) as server, server.client() as client:
    client.set("key", "value")
    server.reset()
    greenlets = [gevent.spawn(server.status) for _ in range(3)]
    print(client.dbsize(), all(greenlet.get().healthy for greenlet in greenlets))
"""


@pytest.mark.sampled("docker-late", "process-early")
@pytest.mark.parametrize("first_line", ["", "import valkey_bootstrap.blocking"], ids=["late import", "early import"])
def test_a_block_works_under_gevent(rig, first_line):
    assert run_application(first_line + GREENLETS, rig.spec(mode="standalone")) == "0 True\n"
    rig.assert_nothing_left()


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="nest_asyncio breaks `asyncio.current_task` on Python 3.14")
def test_a_block_works_under_gevent_and_nest_asyncio(processes):
    code = GREENLETS.replace("patch_all()", "patch_all(); import nest_asyncio; nest_asyncio.apply()")
    assert run_application(code, processes.spec(mode="standalone")) == "0 True\n"
    processes.assert_nothing_left()


EVENTLET = """
import warnings

with warnings.catch_warnings(action="ignore"):  # eventlet announces its deprecation
    import eventlet

eventlet.monkey_patch()

import valkey_bootstrap

with valkey_bootstrap.blocking.cluster(**SPEC) as server, server.client() as client:
    client.set("key", "value")
    server.reset()
    greenlets = [eventlet.spawn(server.status) for _ in range(3)]
    print(client.dbsize(), all(greenlet.wait().healthy for greenlet in greenlets))
"""


@pytest.mark.sampled("process-standalone")
@every_mode
def test_a_block_works_under_eventlet(rig):
    assert run_application(EVENTLET, rig.spec(nodes=2, replicas=1)) == "0 True\n"
    rig.assert_nothing_left()


NATIVE_THREADS = """
from gevent import monkey

monkey.patch_all(thread=False)

import valkey_bootstrap

try:
    valkey_bootstrap.blocking.create(**SPEC)
except valkey_bootstrap.RuntimeUnavailable as error:
    print(error.hint)
"""


def test_gevent_with_native_threads_is_refused(processes):
    assert "without `thread=False`" in run_application(NATIVE_THREADS, processes.spec(mode="standalone"))
