"""What `run --reuse` keeps since 46840513, and what its command and the next one get.

Left out are the notes, which are for people, how many clusters a project keeps, and what a `run` gets while the kept
cluster is in use.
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

TABLE = """
[tool.valkey-bootstrap]
name = "shop"
mode = "standalone"
base-port = "auto"
from = "seed.txt"
"""

SCRIPT = f"""
import json, os, sys
from {PACKAGE} import blocking

cluster = blocking.attach()
with cluster.client(decode_responses=True) as client:
    facts = dict(seed=client.get("seed"), visits=client.incr("visits"), timeout=client.config_get("timeout")["timeout"])
    facts.update(created_by_run=cluster.created_by_run, attached=cluster.name == os.environ["VALKEY_CLUSTER_NAME"])
    print(json.dumps([facts, client.info()["run_id"]]))
sys.exit(7)
"""


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        (project / "src").mkdir()
        (project / "pyproject.toml").write_text(TABLE)
        (project / "seed.txt").write_text("SET seed old\n")
        variables = {"VALKEY_BOOTSTRAP_RUNTIME": "process", "VALKEY_BOOTSTRAP_STATE_ROOT": str(project / "state")}
        # `attach()` reads neither variable, and would take the only container cluster that another test has just made.
        variables["DOCKER_HOST"] = f"unix://{project}/no-engine"
        session = Session(project, **variables)
        with_variable = Session(project / "src", VALKEY_BOOTSTRAP_REUSE="1", **variables)
        try:
            session.run("create").check_returncode()
            _keep_and_reuse(session, with_variable)
        finally:
            session.run("delete --all")
        yield from session.results
        yield from with_variable.results


def _keep_and_reuse(session: Session, with_variable: Session) -> None:
    first_server = _run_script(session, "first run", "--reuse")
    [kept] = _list_other_clusters(session)
    name = kept["name"]
    session.note_values("list", kept=kept["kept"], orphan=kept["orphan"], running=kept["running"])
    session.note_values("cli with its name", stdout=session.run(f"cli -c {name} GET visits").stdout)
    _run_script(session, "run with its name", f"--name {name}")

    (session.folder / "seed.txt").write_text("SET seed new\n")
    case = "by the variable, in a subdirectory"
    session.note_values(case, same_server=_run_script(with_variable, case) == first_server)

    session.run(f"cli -c {name} CONFIG SET timeout 5").check_returncode()
    case = "after a changed setting"
    session.note_values(case, same_server=_run_script(session, case, "--reuse") == first_server)

    _run_script(session, "without reuse")
    session.note_values("without reuse", stays=[each["name"] for each in _list_other_clusters(session)] == [name])
    session.note_values("the flag with a name", exit=session.run("run --reuse --name shop true").returncode)
    _run_script(with_variable, "the variable with a name", "--name shop")

    deleted = json.loads(session.run("delete --orphans --json").stdout)["deleted"]
    session.note_values("delete --orphans", only_it=deleted == [name])


def _run_script(session: Session, case: str, flags: str = "") -> str:
    """Note what the command of `run` sees, and return the run ID of its server."""
    done = session.run(f"run {flags} -- {shlex.join([sys.executable, '-c', SCRIPT])}")
    assert done.stdout, done.stderr
    facts, run_id = json.loads(done.stdout)
    session.note_values(case, exit=done.returncode, **facts)
    return run_id


def _list_other_clusters(session: Session) -> list[dict]:
    """Return all but the development cluster."""
    return [each for each in json.loads(session.run("list --json").stdout)["clusters"] if each["name"] != "shop"]
