"""Passes malformed input to every parser of external data. Parsers may raise only the errors caught here.

Shared by the Hypothesis tests and the coverage-guided `scripts/fuzz`.
"""

from __future__ import annotations

import io
import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from tempfile import TemporaryFile
from typing import Any
from unittest.mock import patch

from valkey_bootstrap.cli.repl import _piped_commands
from valkey_bootstrap.cli.replies import format_reply
from valkey_bootstrap.data.file_types import open_stream
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence
from valkey_bootstrap.doctor.query_nodes import parse_node_details
from valkey_bootstrap.doctor.rules.exit_causes import find_exit_cause
from valkey_bootstrap.errors import SpecError, UsageError
from valkey_bootstrap.operations.connect import routing
from valkey_bootstrap.operations.transfer.batches import BatchReader
from valkey_bootstrap.operations.transfer.source_summary import summarize_sources
from valkey_bootstrap.planning.addressing import Address
from valkey_bootstrap.planning.quoting import split_args
from valkey_bootstrap.planning.site import server_from_tag
from valkey_bootstrap.planning.slots import SLOTS
from valkey_bootstrap.planning.spec_parsing import parse_spec
from valkey_bootstrap.reconcile.connections.base import parse_poll
from valkey_bootstrap.reconcile.connections.credentials import Credentials
from valkey_bootstrap.reconcile.connections.urls import format_url, parse_url
from valkey_bootstrap.reconcile.rules.convergence import check_converged, layout_mismatches
from valkey_bootstrap.reconcile.rules.views import NodeView, make_view
from valkey_bootstrap.runtimes.addresses import find_in_hosts_file
from valkey_bootstrap.runtimes.engine.labels import GENERATION, MEMBER, RECORD, read_record
from valkey_bootstrap.runtimes.engine.sidecar import parse_probe_log
from valkey_bootstrap.runtimes.records import load_record

INFO = {"server_name": "valkey", "valkey_version": "9.1.2", "role": "master", "cluster_enabled": "1"}
NODES = f"""\
{"a" * 40} 127.0.0.1:7000@17000 myself,master - 0 0 1 connected 0-99
{"b" * 40} 127.0.0.1:7001@17001 slave {"a" * 40} 0 0 1 connected
"""
REPLICA = make_view(INFO, "ok", NODES.replace("myself,", "").replace("slave", "myself,slave"), [], [])
"""A well-behaved replica of the server that sends malformed replies."""


def check_view(view: object) -> None:
    """Run the usual health checks on a view built from malformed input."""
    if isinstance(view, NodeView):
        views = {"a": view, "b": REPLICA}
        report = check_converged(views)
        if report.layout is not None:
            layout_mismatches(report.layout, report.layout)
        diagnose(Evidence(views))


def nodes(text: str) -> None:
    """Parse CLUSTER NODES from an otherwise well-behaved server."""
    try:
        check_view(make_view(INFO, "ok", text, [], []))
    except ValueError:
        return


def slots(reply: Any) -> None:
    """Parse CLUSTER SLOTS from an otherwise well-behaved server."""
    try:
        check_view(make_view(INFO, "ok", NODES, reply, reply))
    except ValueError:
        return


def info(text: str) -> None:
    """Parse INFO and CLUSTER INFO from an otherwise well-behaved server."""
    check_view(parse_poll([text, "", "", "cluster_enabled:1", text, NODES, [], []]))


def details(reply: Any) -> None:
    """Parse replies to the doctor's queries."""
    parse_node_details([reply, reply, reply])


def record(text: str) -> None:
    """Parse a record from a file or from labels."""
    with suppress(ValueError):
        load_record(text, runtime="fuzz", directory="")
    with suppress(ValueError):
        read_record({RECORD: text}, [])
    with suppress(ValueError):
        read_record(None, [{RECORD: text}])
    with suppress(ValueError):
        read_record(None, [{RECORD: text, MEMBER: text}])
    with suppress(ValueError):
        read_record({RECORD: text}, [{MEMBER: text}], record_volumes=[{GENERATION: text[:4], RECORD: text}])


def specification(text: str) -> None:
    """Parse a user's spec file."""
    try:
        document = json.loads(text)
    except (ValueError, RecursionError):
        return
    if not isinstance(document, dict):
        return
    try:
        parse_spec(document)
    except SpecError:
        return


def words(text: str) -> None:
    """Run the parsers that extract single tokens from a string."""
    server_from_tag(text)
    find_in_hosts_file(text, "name")
    parse_probe_log(text)
    find_exit_cause(text)
    try:
        Address.parse(text)
    except ValueError:
        return


def url(text: str) -> None:
    """Parse a connection URL. Then use the text as a password, which a URL must carry unchanged and never display."""
    with suppress(UsageError):
        parsed = parse_url(text)
        assert parse_url(format_url(parsed.address, parsed.credentials)).address == parsed.address
    if text:
        parsed = parse_url(format_url(Address("localhost", 7000), Credentials(password=text)))
        assert (parsed.name, parsed.credentials.password) == ("redis://localhost:7000", text)


def cli_input(content: bytes) -> None:
    """Read and route the piped input of `cli`. Then print each command as if a server had echoed it."""
    with patch("sys.stdin", io.TextIOWrapper(io.BytesIO(content))), suppress(UsageError):
        for command in _piped_commands():
            routing.needs_all_primaries(command)
            assert routing.reply_count(command) >= 1
            assert b"\x1b" not in format_reply(command, command[-1], raw=False)
            # Users paste printed values back into the prompt.
            quoted = [format_reply([b"ECHO"], argument, raw=False).strip() for argument in command]
            assert split_args(b" ".join(quoted)) == command


TEXTS: Mapping[str, Callable[[str], None]] = {
    "nodes": nodes,
    "info": info,
    "record": record,
    "specification": specification,
    "words": words,
    "url": url,
}
REPLIES: Mapping[str, Callable[[Any], None]] = {"slots": slots, "details": details}


def read_data(content: bytes) -> str:
    """Read a file of data, and pack its keys. Return whether it was ``read`` or ``refused``."""
    # Select the key reader by input length, so that a fuzzer reaches both.
    worth_from = len(content) % 2 * 2**40
    with TemporaryFile() as file, patch("valkey_bootstrap.data.snapshot.FAST_PATH_MIN_BYTES", worth_from):
        file.write(content)
        file.seek(0)
        try:
            data = summarize_sources([open_stream("data", file)], ())
        except UsageError:
            return "refused"
        for joining in (False, True):
            for batch in BatchReader(["node"] * SLOTS, replace=False, use_mset=joining).read_batches(data.snapshots):
                assert b"".join(batch.packed["node"])
    return "read"
