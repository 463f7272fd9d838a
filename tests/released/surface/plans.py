"""What a dry run tells a script since 52357af: the settings, the placement in zones, and what `--survey` refuses.

What `--survey` accepts is described only for a `create` that would work.
"""

from __future__ import annotations

import socket
import tempfile
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from .session import Session
from .words import Item

SECRET = "hunter2"

REFUSED = {
    "an unknown setting": "--set maxmemmory=1gb",
    "too few replicas": "--set min-replicas-to-write=1",
    "a missing source": "--from missing.rdb",
}
"""What `--survey` refuses since f445f234."""


def describe() -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        session = Session(Path(directory), VALKEY_BOOTSTRAP_RUNTIME="process")
        _settings(session)
        _zones(session)
        _survey(session)
        yield from session.results


def _plan(session: Session, flags: str) -> dict:
    """Return a plan without noting its fields, which the other parts have."""
    return Session(session.folder).note_json(f"create --dry-run --runtime process {flags}")


def _settings(session: Session) -> None:
    for mode in ("cluster", "standalone", "sentinel"):
        settings = _plan(session, f"--mode {mode} --set maxmemory=64mb")["nodes"][0]["settings"]
        session.note_values(f"settings, {mode}", **{key: settings[key] for key in ("maxmemory", "port", "appendonly")})
    [node] = _plan(session, "--nodes 1")["nodes"]
    session.note_values("settings, one node", announced=node["settings"]["cluster-announce-ip"])
    plan = _plan(session, "--mode sentinel --sentinel-set failover-timeout=9000")
    session.note_values("sentinel_settings", **plan["sentinel_settings"])
    plan = _plan(session, f"--mode sentinel --sentinel-set tls-key-file-pass={SECRET}")
    session.note_values("sentinel_settings", shows_secrets=SECRET in str(plan))


def _zones(session: Session) -> None:
    nodes = _plan(session, "--nodes 9 --replicas 2 --zones a,b,c")["nodes"]
    session.note_values("primaries per zone", **Counter(node["zone"] for node in nodes if node["role"] == "primary"))


def _survey(session: Session) -> None:
    survey = "create --dry-run --survey --nodes 1"
    session.note_values("create, survey", exit=session.run(f"{survey} --base-port auto").returncode)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        _, port = taken.getsockname()
        # A cluster node would also need a bus port, which may be out of range.
        session.note_json(f"{survey} --mode standalone --base-port {port}", case="survey of a taken port")
    for case, flags in REFUSED.items():
        session.note_json(f"{survey} --base-port auto {flags}", case=f"survey of {case}")
    (session.folder / "state" / "taken").mkdir(parents=True)
    session.note_json(f"{survey} --base-port auto --name taken", case="survey of a taken name")
