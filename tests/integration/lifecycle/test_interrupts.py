"""Signals while a cluster is created or deleted: nothing is left, or the same command finishes what is left."""

import json
import re
import signal

import pytest

from tests.support.commands.rigs import fields, nth_event
from tests.support.prerequisites import find_server
from tests.support.waiting import read_stderr_until, until

pytestmark = pytest.mark.servers

MOMENTS = ("plan.made", "start", "node.started", "slots", "meet", "replicas", "agree", "proof")
"""Events and phases of a creation, in their order."""
each_signal = pytest.mark.parametrize("signum", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda s: s.name)


def create(rig):
    """Return the flags for `create`. Containers are slower, so use just enough nodes to exercise every step."""
    return "--nodes", 2 if rig.runtime == "docker" else 4, "--replicas", 1


def at_or_after(moment):
    """Match the first event of a moment. A phase without work is not reported: then the next one counts."""
    late = MOMENTS[MOMENTS.index(moment) :]
    return lambda event: event["event"] == moment or event.get("phase") in late


def signalled(rig, when, signum, *flags):
    """Run a creation, and signal it at the first matching event. Return its exit code and its events."""
    events = []
    with rig.start(*create(rig), *flags, "--progress", "json") as process:
        for line in process.stderr:
            events.append(json.loads(line))
            if when(events[-1]):
                process.send_signal(signum)
                break
        events += map(json.loads, process.stderr)
        assert fields(events, "cluster.ready", "event") or process.stdout.read() == ""
        return process.wait(60), events


def signal_and_repeat(rig, when, signum):
    """Interrupt a creation, check its end, and finish what is left. Return whether the signal came before the end."""
    code, events = signalled(rig, when, signum)
    finished = fields(events, "cluster.ready", "event")
    # A signal that comes after the end of the work finds nothing to interrupt.
    assert code == (0 if finished and code == 0 else -signum if signum == signal.SIGKILL else 128 + signum), events
    if finished or signum == signal.SIGKILL:
        assert rig.json(*create(rig))["health"] == rig.json("status")["health"] == "ok"
        rig.ok("delete")
    elif fields(events, "node.started", "node"):
        assert fields(events, "rollback.finished", "left") == [[]]
    rig.assert_nothing_left()
    return code != 0


# SIGINT and SIGTERM have the same handler, so each of them gets every second moment.
@pytest.mark.sampled(
    "process-SIGKILL-start",
    "SIGKILL-node.started",
    "process-SIGKILL-meet",
    "process-SIGKILL-proof",
    "process-SIGINT-plan.made",
    "SIGTERM-node.started",
    "process-SIGINT-meet",
    "process-SIGTERM-replicas",
    "process-SIGINT-agree",
    "process-SIGTERM-proof",
)
@pytest.mark.parametrize("moment", MOMENTS)
@each_signal
def test_a_signal_at_each_moment(rig, signum, moment):
    # The last two phases are so short that the work may end before the signal arrives.
    assert signal_and_repeat(rig, at_or_after(moment), signum) or moment in MOMENTS[-2:]


@pytest.mark.only("process", "SIGKILL")
@pytest.mark.slow
@pytest.mark.thorough
@pytest.mark.parametrize("first", [1, 2, 3, 4])
@each_signal
def test_a_signal_after_any_event(rig, signum, first):
    interrupted = (signal_and_repeat(rig, nth_event(number), signum) for number in range(first, 100, 4))
    assert not all(interrupted), "a creation has 100 events or more"


def waits_for_connections(event):
    return event.get("message", "").endswith("to accept connections")


@pytest.mark.parametrize("finish", ["create", "start"])
def test_servers_of_a_killed_creation_that_do_not_listen_yet_are_waited_for(processes, tmp_path, finish):
    gate, server = tmp_path / "gate", tmp_path / "server"
    held = f'[ "$1" = --version ] || until [ -e "{gate}" ]; do sleep 0.02; done'
    server.write_text(f'#!/bin/sh\n{held}\nexec "{find_server("valkey-9.1")}" "$@"\n')
    server.chmod(0o700)
    creation = ("--nodes", 1, "--server", server)
    killed = processes.disturbed(*creation, when=at_or_after("node.started"), then=lambda process: process.kill())
    assert killed[0] == -signal.SIGKILL
    again = creation if finish == "create" else ("start",)
    code, events = processes.disturbed(*again, when=waits_for_connections, then=lambda _: gate.touch())
    assert (code, events[-1]["event"]) == (0, "cluster.ready")


@pytest.mark.sampled("process-node.started", "process-meet")
@pytest.mark.parametrize("moment", ["node.started", "slots", "meet"])
def test_a_partly_created_cluster_is_deleted(rig, moment):
    assert signalled(rig, at_or_after(moment), signal.SIGKILL)[0] == -signal.SIGKILL
    assert rig.running()
    assert rig.json("delete")["deleted"] == [rig.name]
    rig.assert_nothing_left()


@pytest.mark.sampled("process")
def test_a_second_signal_leaves_it_and_says_how_to_remove_it(rig):
    # The second signal arrives long before the rollback that the first one starts can finish.
    with rig.start(*create(rig), "--progress", "plain") as process:
        read_stderr_until(process, "Started")
        process.send_signal(signal.SIGINT)
        process.send_signal(signal.SIGTERM)
        rest = process.stderr.read()
        # If both signals are pending, the kernel decides which one comes second.
        assert process.wait(60) in (128 + signal.SIGINT, 128 + signal.SIGTERM)
    assert re.search(rf"Stopped without cleaning up.*`[^`]* delete [^`]*{rig.name}`", rest)
    assert rig.json("delete")["deleted"] == [rig.name]
    rig.assert_nothing_left()


@pytest.mark.sampled("process")
def test_an_interrupted_creation_is_kept_on_request(rig):
    code, events = signalled(rig, at_or_after("meet"), signal.SIGINT, "--retain")
    assert (code, fields(events, "rollback.started", "event")) == (130, [])
    assert any(f'the unfinished cluster "{rig.name}" was kept' in event.get("message", "") for event in events)
    servers = rig.running()
    again = rig.json(*create(rig))
    assert (again["created"], again["health"], rig.running()) == (False, "ok", servers)


@pytest.mark.sampled("process")
def test_a_failure_that_is_retained_can_be_deleted(rig):
    rig.error(5, "server-bad-setting", *create(rig), "--set", "no-such-setting=1", "--retain")
    until(lambda: rig.listed()["running"] == 0)
    rig.ok("delete")
    rig.assert_nothing_left()


@pytest.mark.thorough
@pytest.mark.docker
def test_a_killed_deletion_is_finished_by_the_next_one(containers):
    containers.ok("--nodes", 4, "--replicas", 1)
    with containers.start("delete", "--progress", "json") as process:
        # The cluster is partly deleted.
        while len(containers.containers()) == 4:
            assert process.poll() is None
        process.kill()
        process.wait(60)
    containers.ok("delete")
    containers.assert_nothing_left()


def test_a_reader_of_progress_that_goes_away_does_not_stop_the_work(processes):
    with processes.start(*create(processes), "--progress", "json") as process:
        process.stderr.readline()
        process.stderr.close()
        assert process.wait(60) == 0
    assert processes.json("status")["health"] == "ok"
