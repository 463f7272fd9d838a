"""Passes malformed input to every parser of external data. Parsers may raise only the errors caught here.

Shared by the Hypothesis tests and the coverage-guided `scripts/fuzz`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from tempfile import TemporaryFile
from typing import Any
from unittest.mock import patch

from valkey_bootstrap.data.file_types import open_stream
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.query_nodes import make_node_details
from valkey_bootstrap.doctor.rules.exit_causes import cause_in_log
from valkey_bootstrap.errors import SpecError, UsageError
from valkey_bootstrap.operations.transfer.batches import BatchReader
from valkey_bootstrap.operations.transfer.source_summary import survey
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.site import server_of_tag
from valkey_bootstrap.planning.slots import SLOTS
from valkey_bootstrap.planning.spec_parsing import parse_spec
from valkey_bootstrap.reconcile.nodes import read_poll
from valkey_bootstrap.reconcile.rules.convergence import check_converged, conforms
from valkey_bootstrap.reconcile.rules.views import NodeView, make_view
from valkey_bootstrap.runtimes.addresses import in_hosts_file
from valkey_bootstrap.runtimes.engine.labels import GENERATION, MEMBER, RECORD, read_record
from valkey_bootstrap.runtimes.engine.sidecar import read_sign
from valkey_bootstrap.runtimes.records import load_record

INFO = {"server_name": "valkey", "valkey_version": "9.1.2", "role": "master", "cluster_enabled": "1"}
NODES = f"""\
{"a" * 40} 127.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-99
{"b" * 40} 127.0.0.1:7001@17001 slave {"a" * 40} 0 0 1 connected
"""
REPLICA = make_view(INFO, "ok", NODES.replace("myself,", "").replace("slave", "myself,slave"), [], [])
"""A well-behaved replica of the server that sends malformed replies."""


def judged(view: object) -> None:
    """Run the usual health checks on a view built from malformed input."""
    if isinstance(view, NodeView):
        views = {"a": view, "b": REPLICA}
        agreement = check_converged(views)
        if agreement.layout is not None:
            conforms(agreement.layout, agreement.layout)
        diagnose(Evidence(views))


def nodes(text: str) -> None:
    """Parse CLUSTER NODES from an otherwise well-behaved server."""
    try:
        judged(make_view(INFO, "ok", text, [], []))
    except ValueError:
        return


def slots(reply: Any) -> None:
    """Parse CLUSTER SLOTS from an otherwise well-behaved server."""
    try:
        judged(make_view(INFO, "ok", NODES, reply, reply))
    except ValueError:
        return


def info(text: str) -> None:
    """Parse INFO and CLUSTER INFO from an otherwise well-behaved server."""
    judged(read_poll([text, "", "", "cluster_enabled:1", text, NODES, [], []]))


def details(reply: Any) -> None:
    """Parse replies to the doctor's queries."""
    make_node_details([reply, reply, reply])


def record(text: str) -> None:
    """Parse a record from a file or from labels."""
    with suppress(ValueError):
        load_record(text, runtime="fuzz", folder="")
    with suppress(ValueError):
        read_record({RECORD: text}, [], runtime="fuzz")
    with suppress(ValueError):
        read_record(None, [{RECORD: text}], runtime="fuzz")
    with suppress(ValueError):
        read_record(None, [{RECORD: text, MEMBER: text}], runtime="fuzz")
    with suppress(ValueError):
        read_record({RECORD: text}, [{MEMBER: text}], runtime="fuzz", renewals=[{GENERATION: text[:4], RECORD: text}])


def specification(text: str) -> None:
    """Parse a user's spec file."""
    try:
        found = json.loads(text)
    except (ValueError, RecursionError):
        return
    if not isinstance(found, dict):
        return
    try:
        parse_spec(found)
    except SpecError:
        return


def words(text: str) -> None:
    """Run the parsers that extract single tokens from a string."""
    server_of_tag(text)
    in_hosts_file(text, "name")
    read_sign(text)
    cause_in_log(text)
    try:
        Address.parse(text)
    except ValueError:
        return


TEXTS: Mapping[str, Callable[[str], None]] = {
    "nodes": nodes,
    "info": info,
    "record": record,
    "specification": specification,
    "words": words,
}
REPLIES: Mapping[str, Callable[[Any], None]] = {"slots": slots, "details": details}


def read_data(content: bytes) -> str:
    """Read a file of data, and pack its keys. Return whether it was ``read`` or ``refused``."""
    # Select the key reader by input length, so that a fuzzer reaches both.
    worth_from = len(content) % 2 * 2**40
    with TemporaryFile() as file, patch("valkey_bootstrap.data.snapshot.WORTH_FROM_BYTES", worth_from):
        file.write(content)
        file.seek(0)
        try:
            data = survey([open_stream("data", file)], ())
        except UsageError:
            return "refused"
        for joining in (False, True):
            for batch in BatchReader(["node"] * SLOTS, replace=False, joining=joining).read_batches(data.snapshots):
                assert b"".join(batch.packed["node"])
    return "read"
