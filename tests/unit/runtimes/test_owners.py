"""When a kept cluster is idle, and which processes an owner may have started."""

import json
import platform
import subprocess
import sys

import pytest

from valkey_bootstrap.runtimes import owners

KEPT = "kept-0123456789d"


@pytest.mark.parametrize(
    ("name", "expected"),
    [(KEPT, True), ("kept-abcdef0123p-12x", True), ("kept-cache", False), (f"{KEPT}2", False), ("kept", False)],
)
def test_only_generated_names_are_kept(name, expected):
    assert owners.is_kept(name) == expected


def test_a_kept_cluster_without_an_owner_is_idle_but_another_one_is_permanent():
    assert owners.is_orphan(KEPT, {})
    assert not owners.is_orphan("kept-cache", {})


def test_a_new_hostname_does_not_hide_that_a_session_has_ended(monkeypatch):
    running = owners.owner_info()
    killed = {**running, "started": "earlier"}
    monkeypatch.setattr(platform, "node", lambda: "on-another-network")
    assert not owners.is_orphan(KEPT, running)
    assert owners.is_orphan(KEPT, killed)
    assert not owners.is_orphan(KEPT, killed, is_remote=lambda: True)
    assert owners.is_on_this_machine(killed)


def test_after_a_change_of_hostname_only_an_owner_that_has_exited_becomes_stale(monkeypatch):
    running = owners.owner_info()
    killed = {**running, "started": "earlier"}
    monkeypatch.setattr(platform, "node", lambda: "on-another-network")
    assert not owners.is_stale(running, "2001-01-01T00:00:00+00:00")
    assert owners.is_stale(killed, "2001-01-01T00:00:00+00:00")


def test_a_session_in_another_container_has_ended_only_if_it_says_so():
    owner = {"pid": 1, "started": "then", "machine": "host 0123 pid:[1]"}
    assert not owners.is_orphan(KEPT, owner)
    assert owners.is_orphan(KEPT, {**owner, "released": True})
    assert not owners.is_on_this_machine(owner)
    assert owners.may_have_started_this_process(owner)


ASK = """
import json, os, sys, time, types, psutil
from valkey_bootstrap.runtimes import owners
if os.environ["PLATFORM"] == "macOS":
    parents = psutil.Process.parents
    psutil.Process.parents = lambda process: [*parents(process), types.SimpleNamespace(pid=0)]
owner, shell = map(int, sys.argv[1:])
deadline = time.monotonic() + 60
while os.getppid() == shell and time.monotonic() < deadline:
    time.sleep(0.01)
print(json.dumps(owners.may_have_started_this_process(owners.owner_info(owner))))
"""


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ('"$0" -c "$1" $$ 0; true', True),
        # The background job waits until its shell has exited. `cat` keeps the owner alive until the job has answered.
        ("""sh -c '"$0" -c "$1" $2 $$ &' "$0" "$1" $$ | cat""", True),
        ('sleep 60 >/dev/null & "$0" -c "$1" $! 0; kill $!', False),
    ],
    ids=["child", "background job", "sibling"],
)
@pytest.mark.parametrize("system", ["Linux", "macOS"])
def test_which_commands_an_owner_may_have_started(script, expected, system, monkeypatch):
    monkeypatch.setenv("PLATFORM", system)  # on macOS, psutil lists the kernel among the ancestors
    line = ["sh", "-c", script, sys.executable, ASK]
    done = subprocess.run(line, stdout=subprocess.PIPE, start_new_session=True, timeout=120, check=True)
    assert json.loads(done.stdout) == expected
