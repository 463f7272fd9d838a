"""``pytest --valkey-reuse``, with each session in a subprocess."""

import re
import shlex
import shutil
import signal
import socket
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.commands.rigs import Rig, every_mode
from tests.support.prerequisites import find_server
from tests.support.suites import Suite
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.operations.reuse.request import project_prefix

pytestmark = [pytest.mark.servers, pytest.mark.slow]

REUSE = "--valkey-reuse"

# It checks that it gets a cluster like a new one, and then runs the code in LEAVE.
TEST = """
import os, pathlib, time

def test_it(valkey_cluster):
    cluster, client = valkey_cluster, valkey_cluster.client(decode_responses=True)
    assert client.get("seed") == pathlib.Path("seed.txt").read_text().split()[2]
    assert client.incr("visits") == 1
    assert [node.role for node in cluster.status().nodes] == [node.role for node in cluster.plan.nodes]
    assert "12345" not in str(cluster.call("CONFIG", "GET", "timeout"))
    assert "intruder" not in str(cluster.call("ACL", "USERS"))
    assert "cmdstat_echo" not in str(cluster.call("INFO", "commandstats"))
    print("CLUSTER", cluster.name, "new" if cluster.created.made else "reused", flush=True)
    cluster.call("ECHO", "x")
    exec(os.environ.get("LEAVE", ""))
"""


@dataclass
class Project:
    rig: Rig
    directory: Path

    def __post_init__(self):
        self.directory.mkdir()
        self.suite = Suite(self.directory, self.rig.command)
        self.configure()
        self.suite.write("seed.txt", "SET seed 1")
        self.suite.write("test_it.py", TEST)

    def configure(self, **fields):
        self.suite.spec(**self.rig.spec(**{"nodes": 2, "replicas": 1, "from_": "seed.txt", **fields}))

    def start(self, *args, leave=""):
        env = self.suite.env() | {"LEAVE": leave}
        argv = self.suite.argv(*args)
        streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        return subprocess.Popen(argv, cwd=self.directory, env=env, text=True, **streams)

    def run(self, *args, leave="", code=0):
        with self.start(*args, leave=leave) as session:
            output, _ = session.communicate(timeout=180)
        assert session.returncode == code, output
        return output

    def session(self, *args, **options):
        """Run with reuse, and return whether each test's cluster was "new" or "reused"."""
        return " ".join(sorted(re.findall(r"(?m)^CLUSTER \S+ (\w+)", self.run(REUSE, *args, **options))))

    def kept(self):
        prefix = project_prefix(self.directory)
        return [record.name for record in blocking.clusters(**self.rig.where) if record.name.startswith(prefix)]


@pytest.fixture
def make_project(rig, tmp_path):
    projects = []

    def make(name):
        projects.append(Project(rig, tmp_path / name))
        return projects[-1]

    yield make
    for project in projects:
        for name in project.kept():
            blocking.delete(name, **rig.where)


@pytest.fixture
def project(make_project):
    return make_project("shop")


@pytest.mark.sampled("process-sentinel", "docker-cluster")
@every_mode
def test_a_cluster_is_kept_reused_with_todays_seed_data_and_deleted_without_the_flag(project, rig):
    output = project.run(REUSE, leave="assert False", code=1)
    (name,) = project.kept()
    in_report, in_summary = re.findall("look inside: valkey-bootstrap (.*)", output)
    assert in_report == in_summary
    assert rig.command(*shlex.split(in_summary), "GET", "visits").stdout == "1\n"

    project.suite.write("seed.txt", "SET seed 2")
    crash = "with cluster.killed(key='visits', promote=True): pass" if rig.mode != "standalone" else ""
    assert project.session(leave=crash) == "reused"
    assert project.session() == "reused"
    assert project.kept() == [name]

    assert "look inside" not in project.run()
    assert project.kept() == []
    rig.assert_nothing_left()


@pytest.mark.sampled("process-cluster")
@every_mode
def test_a_changed_or_broken_cluster_is_replaced(project, rig):
    changes = [
        "cluster.call('CONFIG', 'SET', 'timeout', 12345)",
        "cluster.call('ACL', 'SETUSER', 'intruder')",
        "cluster.stop(1)",
        "cluster.freeze(1, wait=False)",
    ]
    if rig.mode == "cluster":
        changes.append("cluster.add_node()")
    if rig.mode == "sentinel":
        sentinel = "__import__('redis').Redis(*cluster.sentinels[0])"
        changes.append(f"{sentinel}.sentinel_set(cluster.primary_name, 'parallel-syncs', 7)")
    assert [project.session(leave=change) for change in [*changes, ""]] == ["new"] * (len(changes) + 1)
    assert len(project.kept()) == 1


@pytest.mark.only("process")
def test_other_options_or_another_binary_replace_it(project, rig, tmp_path):
    binary = tmp_path / "valkey-server"
    binary.symlink_to(rig.spec()["server"])
    project.configure(nodes=1, replicas=0)
    project.suite.write("seed.txt", "SET seed 1")
    assert project.session() == "new"
    project.suite.write("seed.txt", "STE seed 1")
    assert "unknown command STE" in project.run(REUSE, code=1)
    project.suite.write("seed.txt", "SET seed 1")
    assert project.session() == "reused"
    project.configure(nodes=1, replicas=0, password="secret", server=str(binary))
    assert [project.session(), project.session()] == ["new", "reused"]
    binary.unlink()
    binary.symlink_to(find_server("redis-7.0"))
    assert "because the server binary or image has changed" in project.run(REUSE)
    assert len(project.kept()) == 1


@pytest.mark.only("process")
@pytest.mark.parametrize(
    ("command", "expected"),
    [("RPOP jobs", "new"), ("BLPOP jobs 0", "new"), ("SUBSCRIBE jobs", "new"), ("MONITOR", "reused")],
)
@pytest.mark.sampled("RPOP")
def test_a_worker_that_is_still_connected_gets_no_job_from_the_next_session(project, rig, command, expected):
    project.configure(nodes=1, replicas=0)
    project.session()
    cluster = blocking.attach(*project.kept(), **rig.where)
    address = cluster.nodes[0].address
    with socket.create_connection((address.host, address.port)) as worker:
        worker.sendall(f"{command}\r\n".encode())
        until(lambda: f"cmd={command.split()[0].lower()}" in str(cluster.call("CLIENT", "LIST")))
        output = project.run(REUSE)
    assert re.findall(r"(?m)^CLUSTER \S+ (\w+)", output) == [expected]
    assert ("because a client was still connected" in output) == (expected == "new")


@pytest.mark.only("process")
def test_a_failure_names_only_the_clusters_that_the_test_used(project, rig):
    project.configure(nodes=1, replicas=0)
    tests = f"""
        import pytest

        @pytest.fixture(scope="session")
        def url(valkey_cluster_factory):
            return valkey_cluster_factory(**{rig.spec(nodes=1, replicas=0)!r}).url

        def test_first(valkey_cluster, url): print("DEFAULT", valkey_cluster.name)
        def test_dynamic(request): assert not request.getfixturevalue("valkey_cluster_client")
        def test_own_fixture(url): assert not url
        """
    project.suite.write("test_it.py", tests)
    output = project.run(code=1)
    dynamic, own = re.findall(r"look inside at --pdb: valkey-bootstrap cli -c (\S+)", output)
    assert re.findall(r"(?m)^DEFAULT (\S+)", output) == [dynamic] != [own]


@pytest.mark.sampled("process")
def test_concurrent_sessions_share_nothing_and_a_killed_one_leaves_its_cluster_idle(project, make_project):
    project.configure(nodes=1, replicas=0)
    waiting = project.directory / "waiting"
    with project.start(REUSE, leave="pathlib.Path('waiting').touch(); time.sleep(120)") as first:
        try:
            until(waiting.exists, 120)
            output = project.run(REUSE)
            assert "CLUSTER pytest-" in output
            assert f'because "{project.kept()[0]}" is in use' in output
            project.run()
        finally:
            first.send_signal(signal.SIGKILL)

    other = make_project("blog")
    other.configure(nodes=1, replicas=0)
    other.run()
    assert project.session() == "reused"
    shutil.rmtree(project.directory)
    assert other.run().lstrip().startswith("deleting 1 expired kept cluster ...\n")
    assert project.kept() == []


@pytest.mark.sampled("process")
def test_workers_keep_a_cluster_each_or_share_one(project):
    project.configure(nodes=1, replicas=0)
    each = ("-n", "2", "--dist", "each")
    # Neither worker may release its cluster before the other one has its own.
    meet = """
pathlib.Path(f"ready-{os.getppid()}-{os.getpid()}").touch()
from tests.support.waiting import until
until(lambda: len(list(pathlib.Path().glob(f"ready-{os.getppid()}-*"))) == 2, 120)
"""
    assert project.session() == "new"
    output = project.run(REUSE, *each, leave=meet)
    assert sorted(re.findall(r"(?m)^CLUSTER \S+ (\w+)", output)) == ["new", "reused"]
    assert re.findall(r'(?m)^(reused|created new) cluster "kept-', output) == ["reused", "created new"]
    assert f"delete them: valkey-bootstrap delete {' '.join(sorted(project.kept()))} " in output

    project.suite.write("test_it.py", "def test_it(valkey_cluster_client): assert valkey_cluster_client.incr('n') == 1")
    (name,) = re.findall(r"reused cluster .* -c (\S+)", project.run(REUSE, *each, "--valkey-shared"))
    assert name in output
    with blocking.attach(name, **project.rig.where).client() as client:
        assert client.get("n") == b"1"


@pytest.mark.only("process")
def test_markers_and_the_factory_keep_theirs_while_other_tests_run(project, rig):
    where = rig.spec(nodes=1, replicas=0)
    tests = f"""
        import pytest

        def report(cluster):
            print("CLUSTER", cluster.name, "new" if cluster.created.made else "reused")
            assert cluster.client().incr("visits") == 1

        @pytest.mark.valkey_cluster(**{where!r}, settings={{"timeout": "SECONDS"}})
        def test_marker(valkey_cluster):
            report(valkey_cluster)

        def test_factory(valkey_cluster_factory):
            report(valkey_cluster_factory(**{where!r}))

        def test_temporary_directory(valkey_cluster_factory, tmp_path):
            assert valkey_cluster_factory(**{where!r} | {{"state_root": tmp_path}}).name.startswith("pytest-")
        """
    project.suite.write("test_it.py", tests.replace("SECONDS", "1"))
    assert [project.session("-k", name) for name in ("marker", "factory")] == ["new", "new"]
    project.suite.write("test_it.py", tests.replace("SECONDS", "22"))
    assert project.session() == "new reused"
    assert len(project.kept()) == 2
