"""Which cluster a command without a name acts on, inside a project whose table has a `name`, and under `run`.

Versions before 52357af could choose the cluster of another project, so they have no pin of this part.
"""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from .session import Session
from .words import PACKAGE, Item

CREATE = "create --nodes 1 --base-port auto"

SCRIPT = f"""
import json, subprocess, sys
from {PACKAGE} import blocking

def select(line, field):
    done = subprocess.run([sys.executable, "-m", "{PACKAGE}", *line.split()], capture_output=True, text=True)
    return json.loads(done.stdout or "{{}}").get(field)

print(blocking.attach().name, select("call --json PING", "name"), select("delete --json --dry-run", "would_delete"))
"""

TEMPORARY_CLUSTER = f"""
import sys
from {PACKAGE} import blocking

with blocking.cluster(name="tests", nodes=1, runtime="process", state_root=sys.argv[1], base_port="auto"):
    print("ready", flush=True)
    sys.stdin.read()
"""


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        state = root / "state"
        for name in ("shop", "blog"):
            (root / name / "src").mkdir(parents=True)
            (root / name / "pyproject.toml").write_text(f'[tool.valkey-bootstrap]\nname = "{name}"\n')
        variables = {"VALKEY_BOOTSTRAP_RUNTIME": "process", "VALKEY_BOOTSTRAP_STATE_ROOT": str(state)}
        # `attach()` reads neither variable, and would take the only container cluster that another test has just made.
        variables["DOCKER_HOST"] = f"unix://{root}/no-engine"
        shop = Session(root / "shop" / "src", **variables)
        with_variable = Session(shop.folder, **variables, VALKEY_BOOTSTRAP_NAME="blog")
        blog = Session(root / "blog", **variables)
        outside = Session(root, **variables)
        try:
            blog.run(CREATE).check_returncode()
            _select(shop, "only another project's", "status", "status --quiet", "wait", "doctor", "logs")
            _select_under_run(outside, "beside an older cluster")
            _select_under_run(outside, "with its own state directory", "--state-root other")
            outside.run(f"{CREATE} shop").check_returncode()
            _select(shop, "the table's name", "status", "reset", "status -c blog")
            _select(with_variable, "environment variable")
            _select_beside_temporary_cluster(shop, state)
            shop.run(f"{CREATE} ci").check_returncode()
            _select(shop, "several", "status")
            outside.run("delete shop").check_returncode()
            _select(shop, "created in the project", "status")
            records = import_module(PACKAGE).blocking.clusters(runtime="process", state_root=state)
            shop.note("clusters(), state root as a Path", *(record.name for record in records))
        finally:
            for name in ("shop", "blog", "ci"):
                outside.run(f"delete {name}")
        yield from shop.results
        yield from with_variable.results
        yield from outside.results


def _select(session: Session, case: str, *lines: str) -> None:
    """Note the cluster that `call` and `delete` choose, and the exit codes of further command lines."""
    for line, field in (("call --json PING", "name"), ("delete --json --dry-run", "would_delete")):
        done = session.run(line)
        session.note_values(f"{case}, {line}", exit=done.returncode, cluster=json.loads(done.stdout or "{}").get(field))
    for line in lines:
        session.note_values(f"{case}, {line}", exit=session.run(line).returncode)


def _select_beside_temporary_cluster(session: Session, state: Path) -> None:
    """Note what commands choose while tests run in another terminal. This is pinned since 0875f195."""
    argv = [sys.executable, "-c", TEMPORARY_CLUSTER, str(state)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}  # the owner deletes its cluster when stdin closes
    with subprocess.Popen(argv, cwd=session.folder, start_new_session=True, **pipes) as owner:
        assert owner.stdout.readline() == b"ready\n"
        _select(session, "beside a temporary cluster", "status")


def _select_under_run(session: Session, case: str, flags: str = "") -> None:
    """Note the cluster that `attach()`, `call` and `delete` choose in a script. This is pinned since 5a25d940."""
    script = shlex.join([sys.executable, "-c", SCRIPT])
    session.note_output(f"run --name job --nodes 1 --base-port auto {flags} -- {script}", case=case)
