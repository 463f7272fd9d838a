"""Which cluster a command without a name acts on, inside a project whose table has a `name`.

Versions before 52357af could choose the cluster of another project, so they have no pin of this part.
"""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path

from .session import Session
from .words import PACKAGE, Item

CREATE = "create --nodes 1 --base-port auto"


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory)
        state = root / "state"
        for name in ("shop", "blog"):
            (root / name / "src").mkdir(parents=True)
            (root / name / "pyproject.toml").write_text(f'[tool.valkey-bootstrap]\nname = "{name}"\n')
        variables = {"VALKEY_BOOTSTRAP_RUNTIME": "process", "VALKEY_BOOTSTRAP_STATE_ROOT": str(state)}
        shop = Session(root / "shop" / "src", **variables)
        with_variable = Session(shop.folder, **variables, VALKEY_BOOTSTRAP_NAME="blog")
        blog = Session(root / "blog", **variables)
        outside = Session(root, **variables)
        try:
            blog.run(CREATE).check_returncode()
            _select(shop, "only another project's", "status", "status --quiet", "wait", "doctor", "logs")
            outside.run(f"{CREATE} shop").check_returncode()
            _select(shop, "the table's name", "status", "reset", "status -c blog")
            _select(with_variable, "environment variable")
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


def _select(session: Session, case: str, *lines: str) -> None:
    """Note the cluster that `call` and `delete` choose, and the exit codes of further command lines."""
    for line, field in (("call --json PING", "name"), ("delete --json --dry-run", "would_delete")):
        done = session.run(line)
        session.note_values(f"{case}, {line}", exit=done.returncode, cluster=json.loads(done.stdout or "{}").get(field))
    for line in lines:
        session.note_values(f"{case}, {line}", exit=session.run(line).returncode)
