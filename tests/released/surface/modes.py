"""What the modes `standalone` and `sentinel` give a script: JSON, environment variables, node names and ports."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

from .results import default_plan
from .session import Session
from .words import Item, literal

# No other test uses the ports from 19960 to 19969.
PORT = 19960
SENTINEL_PORT = 19965

NAME = "surface-modes"

FLAGS = {
    "standalone": f"--mode standalone --replicas 1 --base-port {PORT}",
    "sentinel": f"--mode sentinel --replicas 1 --base-port {PORT} --sentinel-port {SENTINEL_PORT}"
    " --sentinel-set down-after-milliseconds=2000",
}


def describe(mode: str) -> Iterator[Item]:
    with tempfile.TemporaryDirectory() as directory:
        session = Session(Path(directory), VALKEY_BOOTSTRAP_RUNTIME="process", VALKEY_BOOTSTRAP_NAME=NAME)
        create = f"create {FLAGS[mode]}"
        if not session.knows(create):
            return  # before a099fa3
        try:
            _create(session, create)
            _inspect(session, mode)
            _change_data_and_settings(session)
            _fail_over(session, create)
        finally:
            session.note_json(f"delete {NAME}")
        _run(session, mode)
        yield from session.results
        yield from default_plan(session, f"--mode {mode}")


def _note_nodes(session: Session, line: str, *, case: str = "") -> None:
    """Run a command that prints a status. Also note each node's name, position, role and address."""
    status = session.note_json(line, case=case)
    verb = line.partition(" ")[0]
    for position, node in enumerate(status["nodes"]):
        subject = ", ".join(filter(None, (verb, case, node["name"])))
        session.note(subject, f"position={position}", f"address={node['addresses']['host']}")
        session.note(subject, *(f"{key}={literal(node[key])}" for key in ("index", "role", "primary")))


def _create(session: Session, create: str) -> None:
    session.note_json(f"{create} --dry-run", case="dry run")
    session.note_json(f"{create} --dry-run --verbose", case="dry run with commands")
    session.note_json(f"{create} --dry-run --runtime docker", case="dry run for containers")
    session.note_json(f"{create} --nodes 5", case="impossible numbers")
    _note_nodes(session, create)
    session.note_json(create, case="again")
    session.note_json("create --mode cluster", case="conflict")
    session.note_text(f"{create} --quiet", case="quiet")
    session.note_text(f"{create} --output env", case="variables")


def _inspect(session: Session, mode: str) -> None:
    for line in ("list", "status", "wait", "doctor", "call PING", "export"):
        session.note_json(line)
    session.note_json("wait --serving", case="serving")
    session.note_json(f"export --format compose --mode {mode}", case="compose")
    if mode == "sentinel":
        session.note_json("call SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", case="Sentinels")
        # With another state root, these are servers that this tool did not start.
        session.note_json(f"doctor 127.0.0.1:{SENTINEL_PORT} --state-root other", case="external servers")


def _change_data_and_settings(session: Session) -> None:
    (session.folder / "commands.txt").write_text("SET key value\n")
    session.note_json("load commands.txt", case="commands")
    session.note_json("save saved")
    session.note_json("load saved")
    session.note_json(f"reset {NAME} --from saved")
    session.note_json("set maxmemory=64mb")
    session.note_json("rebalance", case="only for clusters")


def _fail_over(session: Session, create: str) -> None:
    session.note_json("kill 0")
    session.note_json("status --exit-code", case="fault")
    _note_nodes(session, "heal")
    _note_nodes(session, "failover 1")
    session.note_text(f"{create} --output env", case="variables after a failover")
    session.note_json("restart --node 0")
    session.note_json("stop")
    session.note_json("status", case="stopped")
    _note_nodes(session, "start")


def _run(session: Session, mode: str) -> None:
    run = f"run {FLAGS[mode]} --tls --user app --generate-password"
    if mode == "sentinel":
        run += " --sentinel-auth --primary-name jobs"
    session.note_text(f"{run} -- env", case="variables with credentials and TLS")
