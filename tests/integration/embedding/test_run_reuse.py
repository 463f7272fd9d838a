"""``run --reuse`` on real servers."""

import os
import shlex
import signal
import socket
import sys
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.support.commands.rigs import every_mode
from tests.support.network.free_ports import free_block
from tests.support.suites import Suite
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.operations.reuse.request import project_prefix

pytestmark = [pytest.mark.servers, pytest.mark.slow]

CLI = shlex.join([sys.executable, "-m", "valkey_bootstrap"])
SIZE = ("--nodes", 2, "--replicas", 1)
RUN = ("run", "--reuse", *SIZE, "--from", "seed.txt", "sh", "-c")


@pytest.fixture
def project(rig, tmp_path, monkeypatch):
    """A rig without a cluster name, in the directory of a project with seed data."""
    directory = tmp_path / "shop"
    directory.mkdir()
    monkeypatch.chdir(directory)
    Path("seed.txt").write_text("SET visits 10")
    yield rig.without("NAME")
    for name in kept_names(rig, directory):
        blocking.delete(name, **rig.where)


def kept_names(rig, directory=Path()):
    prefix = project_prefix(directory, for_run=True)
    return [record.name for record in blocking.clusters(**rig.where) if record.name.startswith(prefix)]


@contextmanager
def running_command(project):
    """Provide a `run --reuse` whose command has written a key, and waits."""
    pid_file = Path("pid")
    with project.start(*RUN, f"{CLI} cli INCR visits && echo $$ >pid.new && mv pid.new pid && exec sleep 120") as run:
        try:
            until(pid_file.exists, 120)
            yield run
        finally:
            run.kill()
            with suppress(FileNotFoundError, ProcessLookupError):
                os.kill(int(pid_file.read_text()), signal.SIGKILL)
            pid_file.unlink(missing_ok=True)


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_the_data_stays_after_a_failure_and_the_next_command_gets_todays_seed_data(project):
    failed = project(*RUN, f"{CLI} cli INCR visits; exit 7")
    (name,) = kept_names(project)
    assert (failed.returncode, failed.stdout) == (7, "11\n"), failed.stderr
    assert project.ok("cli", "-c", name, "GET", "visits") == "11\n"

    Path("seed.txt").write_text("SET visits 20")
    rerun = project(*RUN, f"{CLI} cli INCR visits && ({CLI} fill-memory 0 && {CLI} reset) >&2 && {CLI} cli GET visits")
    assert (rerun.returncode, rerun.stdout) == (0, "21\n20\n"), rerun.stderr
    assert "note: reused " in rerun.stderr

    # Only the setting is a reason for a replacement, not the fault that the reset has ended.
    project.ok("call", "-c", name, "CONFIG", "SET", "timeout", 12345)
    assert "because the setting timeout was changed" in project.stderr(*RUN, "true")
    assert kept_names(project) == [name]


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_a_worker_that_outlives_its_run_cannot_reach_the_next_one(project):
    project.ok(*RUN, "true")
    old = blocking.attach(*kept_names(project), **project.where)
    with old.client() as worker:
        worker.rpop("jobs")
        assert "because a client was still connected (last command: " in project.stderr(*RUN, "true")
    new = blocking.attach(*kept_names(project), **project.where)
    assert {node.address for node in old.nodes}.isdisjoint(node.address for node in new.nodes)
    assert "note: reused " in project.stderr(*RUN, "true")


@pytest.mark.only("process")
def test_with_fixed_ports_the_worker_has_to_be_stopped(project):
    port = free_block(2)
    run = ("run", "--reuse", *SIZE, "--base-port", port, "true")
    project.ok(*run)
    with socket.create_connection(("127.0.0.1", port)):
        assert "stop it, or it can reconnect to the fixed ports" in project.stderr(*run)


@pytest.mark.only("process")
def test_invalid_seed_data_costs_no_cluster(project):
    project.ok(*RUN, "true")
    Path("seed.txt").write_text("STE visits 1")
    assert "unknown command STE" in project(*RUN, "true").stderr
    Path("seed.txt").write_text("SET visits 1")
    assert "note: reused " in project.stderr(*RUN, "true")


@pytest.mark.only("process")
def test_hints_about_a_loaded_file_do_not_lead_to_a_replacement(project):
    Path("more.txt").write_text("CONFIG SET timeout 5\nACL SETUSER app")
    stderr = project.stderr(*RUN, "valkey-bootstrap load more.txt")
    assert "create the cluster with --set KEY=VALUE" in stderr
    assert "create the cluster with --acl-file FILE" in stderr
    assert "valkey-bootstrap set" not in stderr


@pytest.mark.sampled("process")
def test_an_interrupted_run_keeps_its_cluster_and_a_killed_one_loses_it(project):
    with running_command(project) as run:
        (name,) = kept_names(project)
        assert f'created new cluster "{name}-1x"' in project.stderr(*RUN, "true")
        run.send_signal(signal.SIGINT)
        assert run.wait(60) == 128 + signal.SIGINT
    assert project.ok("cli", "-c", name, "GET", "visits") == "11\n"
    assert "note: reused " in project.stderr(*RUN, "true")

    with running_command(project) as run:
        run.kill()
        run.wait(60)
        assert "because the last `run` was killed" in project.stderr(*RUN, "true")


@pytest.mark.sampled("process")
def test_a_plain_run_deletes_the_cluster_of_a_deleted_project(project, tmp_path, monkeypatch):
    project.ok(*RUN, "true")
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop").rename(tmp_path / "moved")
    assert "the project's directory no longer exists" in project.stderr("run", "--nodes", 1, "true")
    assert kept_names(project, tmp_path / "shop") == []


@pytest.mark.only("process")
def test_pytest_says_which_flag_keeps_the_cluster_of_run(project):
    suite = Suite(Path.cwd(), project.command)
    suite.write("test_it.py", "def test_it(valkey_run_cluster): assert valkey_run_cluster.created_by_run")
    pytest_argv = ("env", "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1", *suite.argv("--valkey-reuse"))
    note = "--valkey-reuse does not keep `valkey_run_cluster`"
    assert note in project.ok("run", "--nodes", 1, *pytest_argv)
    assert note not in project.ok("run", "--reuse", "--nodes", 1, *pytest_argv)
