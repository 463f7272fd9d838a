"""How applications reach a deployment with a password and mutual TLS: URLs and `cli`, also after `--promote`."""

from __future__ import annotations

import shlex
import tempfile
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from .session import Session
from .words import PACKAGE, Item

# No other test uses the ports from 19971 to 19979.
PORT = 19971
SENTINEL_PORT = 19976

NAME = "shop"
PASSWORD = "p@ss:w/rd?#%"

FLAGS = {
    "cluster": "--nodes 4 --replicas 1",
    "standalone": "--replicas 1",
    "sentinel": f"--replicas 1 --sentinel-port {SENTINEL_PORT} --sentinel-auth",
}

CLI_LINES = (
    "SET a 1", "RPUSH b x y", "GET a", "GET missing", "LRANGE b 0 -1", "DBSIZE", "INCR b", "--node 1 PING",
    "--no-raw GET a", "--no-raw GET missing", "--no-raw LRANGE b 0 -1", "--no-raw DBSIZE",
)  # fmt: skip
"""In a cluster, the keys `a` and `b` belong to different primaries."""


def describe() -> Iterator[Item]:
    for mode, flags in FLAGS.items():
        with tempfile.TemporaryDirectory() as directory:
            session = Session(Path(directory), VALKEY_BOOTSTRAP_RUNTIME="process")
            if not session.knows("cli"):
                return  # before 41b2b2b
            try:
                cluster = _create(session, f"--mode {mode} {flags}")
                _read_urls(session, cluster)
                _use_cli(session)
                _pass_urls(session, cluster)
                _promote(session, cluster)
            finally:
                session.run(f"delete {NAME}")
            yield from ((f"{mode}, {subject}", word) for subject, word in session.results)


def _create(session: Session, flags: str) -> Any:
    (session.folder / "password").write_text(PASSWORD)
    security = "--user app --password-file password --tls --set tls-auth-clients=yes"
    status = session.note_json(f"create {NAME} {flags} --base-port {PORT} {security}")
    session.note_values("create", url=status["url"], **status["tls"])
    return import_module(PACKAGE).blocking.attach(NAME, runtime="process", state_root=str(session.folder / "state"))


def _read_urls(session: Session, cluster: Any) -> None:
    session.note_output("status --output url")
    session.note_output(f"run --name {NAME} --url-env REDIS_URL -- printenv REDIS_URL")
    session.note_text("status --output env", case="variables")
    session.note_values("handle", url=cluster.url, sentinels=cluster.sentinels)
    session.note_values("env", **cluster.env)
    kwargs = cluster.connection_kwargs()
    session.note_values("sentinel_kwargs", **kwargs.pop("sentinel_kwargs", {}))
    session.note_values("connection_kwargs", **kwargs)


def _use_cli(session: Session) -> None:
    for line in CLI_LINES:
        session.note_output(f"cli {line}")
    session.note_output("cli", case="piped transaction", stdin='MULTI\nSET c "two words"\nGET c\nEXEC\n')
    session.note_output("cli", case="piped error", stdin="INCR b\nGET a\n")
    session.note_output("cli", case="piped open transaction", stdin="MULTI\nGET a\n")


def _pass_urls(session: Session, cluster: Any) -> None:
    url = cluster.url
    # With another state root, all that the command knows comes from the URL.
    for scheme in ("rediss", "valkeys"):
        argument = shlex.quote(url.replace("rediss", scheme, 1))
        session.note_output(f"cli --state-root other {argument} GET a", case=f"{scheme} URL")
    if cluster.mode == "cluster":
        session.note_json(f"status --state-root other {shlex.quote(url)}", case="URL")


def _promote(session: Session, cluster: Any) -> None:
    fault = session.note_json("kill 0 --promote")
    session.note_values("kill", nodes=fault["nodes"], successors=fault["successors"])
    session.note_output("cli RPUSH b z", case="after the promotion")
    session.note_json("heal")
    with cluster.frozen(0, promote=True) as fault:
        session.note_values("frozen", kind=fault.kind, nodes=fault.nodes, successors=dict(fault.successors))
        ports = (urlsplit(cluster.url).port, cluster.connection_kwargs().get("port"))
        session.note_values("frozen", clients_avoid_it=PORT not in ports)
