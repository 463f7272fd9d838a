"""What `[tool.valkey-bootstrap]` configures for commands and fixtures, and how the marker `valkey_cluster` replaces it.

Which cluster a command without a name acts on is described in `selection`.
"""

from __future__ import annotations

import json
import shlex
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .session import Session
from .words import PACKAGE, Item

PORT = 7000
"""Only dry runs use the table's port."""

TABLE = f"""
[tool.valkey-bootstrap]
name = "shop"
runtime = "process"
primaries = 2
replicas = 0
base-port = {PORT}
from = "seed.txt"
url_env = "REDIS_URL"
settings = {{ maxmemory = "64mb", appendonly = false }}
"""

APPLICATION = f"""
import os, redis

with redis.RedisCluster.from_url(os.environ["REDIS_URL"]) as client:
    print(len(client.get_nodes()), client.get("seed"), client.config_get("maxmemory"))
print(os.environ["VALKEY_CLUSTER_NAME"] == "shop", os.environ["VALKEY_PORT"] == "{PORT}")
"""

TESTS = f"""
import json, pathlib, pytest

@pytest.fixture(autouse=True)
def describe(request, valkey_clean_cluster, valkey_cluster_client):
    cluster, client = valkey_clean_cluster, valkey_cluster_client
    facts = client.config_get("maxmemory") | client.config_get("appendonly")
    facts |= dict(mode=cluster.mode, roles=[node.role for node in cluster.plan.nodes], seeded=client.exists("seed"))
    facts |= dict(has_table_name=cluster.name == "shop", has_table_port=cluster.plan.base_port == {PORT})
    pathlib.Path(request.node.originalname + ".json").write_text(json.dumps(facts))

def test_table(): ...

@pytest.mark.valkey_cluster(primaries=1, replicas=1)
def test_marker(): ...

@pytest.mark.valkey_cluster("standalone", replicas=2)
class TestMarked:
    @pytest.mark.valkey_cluster(replicas=0)
    def test_closest_marker(self): ...
"""

SERVER_TESTS = """
import json, pathlib, pytest

@pytest.mark.valkey_cluster(nodes=1)
def test_servers(valkey_cluster, valkey_standalone):
    facts = dict(marker=valkey_cluster.plan.server.path, standalone=valkey_standalone.plan.server.path)
    pathlib.Path("servers.json").write_text(json.dumps(facts))
"""


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        (project / "pyproject.toml").write_text(TABLE)
        (project / "seed.txt").write_text("SET seed value\n")
        (project / "src").mkdir()
        session = Session(project / "src")
        if not session.knows("run --url-env REDIS_URL"):
            return  # before 41b2b2b
        _plan(session)
        _run(session)
        _use_fixtures(session)
        _inherit_server(session, project)
        for case, line in {"unknown field": "nonsense = 1", "insecure": "insecure = true"}.items():
            (project / "pyproject.toml").write_text(TABLE + line)
            session.note_json("create --dry-run", case=case)
            session.note_json("list --runtime process", case=case)
        yield from session.results


def _plan(session: Session) -> None:
    def note(case: str, flags: str = "", **variables: str) -> None:
        plan = Session(session.folder, **variables).note_json(f"create --dry-run {flags}")
        nodes = [(node["role"], node["addresses"]["host"]) for node in plan["nodes"]]
        session.note_values(f"plan, {case}", name=plan["name"], runtime=plan["runtime"], nodes=nodes)

    note("table")
    note("variable over table", VALKEY_BOOTSTRAP_NODES="3")
    note("flag over variable", "--nodes 4", VALKEY_BOOTSTRAP_NODES="3")
    note("other name", "--name blog")
    note("other mode", "--mode standalone")
    note("table disabled", "--config /dev/null")
    (session.folder / ".git").mkdir()
    note("table outside the repository")
    (session.folder / ".git").rmdir()


def _run(session: Session) -> None:
    (session.folder / "application.py").write_text(APPLICATION)
    session.note_output(f"run -- {shlex.quote(sys.executable)} application.py", case="table")


def _run_tests(session: Session, tests: str) -> None:
    (session.folder / "test_project.py").write_text(tests)
    plugin = f"--disable-plugin-autoload -p {PACKAGE}.pytest_plugin --valkey-runtime process"
    done = session.run_module("pytest", f"{plugin} --strict-markers --assert plain")
    assert done.returncode == 0, done.stdout + done.stderr


def _inherit_server(session: Session, project: Path) -> None:
    """Since f445f234, every fixture runs the table's server, even if another field is invalid."""
    server = session.folder / "pinned"
    server.write_text('#!/bin/sh\nexec valkey-server "$@"\n')
    server.chmod(0o755)
    (project / "pyproject.toml").write_text(f'{TABLE}server = "{server}"\nnonsense = 1')
    _run_tests(session, SERVER_TESTS)
    session.note_values("fixture, server", **json.loads((session.folder / "servers.json").read_text()))


def _use_fixtures(session: Session) -> None:
    _run_tests(session, TESTS)
    for file in session.folder.glob("test_*.json"):
        session.note_values(f"fixture, {file.stem}", **json.loads(file.read_text()))
