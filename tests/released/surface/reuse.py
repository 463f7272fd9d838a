"""What `pytest --valkey-reuse` keeps since 0875f195, and how commands and later sessions treat a kept cluster.

The lines of pytest's summary are for people, and are not described.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from pathlib import Path

from .session import Session
from .words import PACKAGE, Item

TABLE = """
[tool.valkey-bootstrap]
mode = "standalone"
from = "seed.txt"
"""

TESTS = """
import json, pathlib

def test_it(valkey_cluster):
    with valkey_cluster.client(decode_responses=True) as client:
        facts = dict(made=valkey_cluster.created.made, seed=client.get("seed"), visits=client.incr("visits"))
    pathlib.Path("facts.json").write_text(json.dumps(facts))
"""


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        project = Path(directory)
        (project / "pyproject.toml").write_text(TABLE)
        (project / "test_it.py").write_text(TESTS)
        # The plugin finds the state directory by XDG_STATE_HOME.
        state = project / "valkey-bootstrap"
        session = Session(project, VALKEY_BOOTSTRAP_RUNTIME="process", VALKEY_BOOTSTRAP_STATE_ROOT=str(state))
        try:
            _keep_and_reuse(session)
        finally:
            session.run("delete --all")
        yield from session.results


def _keep_and_reuse(session: Session) -> None:
    _run_tests(session, "first session", "--valkey-reuse", seed="old")
    [kept] = _list_clusters(session)
    session.note_values("list", kept=kept["kept"], orphan=kept["orphan"], running=kept["running"])
    session.note_values("cli with its name", stdout=session.run(f"cli -c {kept['name']} GET visits").stdout)
    session.note_values("start without a name", exit=session.run("start").returncode)

    _run_tests(session, "second session, by the ini option", "-o valkey_reuse=true", seed="new")
    orphans = json.loads(session.run("delete --orphans --dry-run --json").stdout)["would_delete"]
    session.note_values("delete --orphans", includes_it=orphans == [kept["name"]])

    _run_tests(session, "session without reuse", "", seed="new")
    session.note_values("session without reuse", remaining=len(_list_clusters(session)))


def _run_tests(session: Session, case: str, flags: str, *, seed: str) -> None:
    (session.folder / "seed.txt").write_text(f"SET seed {seed}\n")
    plugin = f"--disable-plugin-autoload -p {PACKAGE}.pytest_plugin --valkey-runtime process"
    done = session.run_module("pytest", f"{plugin} --assert plain {flags}")
    assert done.returncode == 0, done.stdout + done.stderr
    session.note_values(case, **json.loads((session.folder / "facts.json").read_text()))


def _list_clusters(session: Session) -> list[dict]:
    return json.loads(session.run("list --json").stdout)["clusters"]
