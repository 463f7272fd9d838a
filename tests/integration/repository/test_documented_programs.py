"""The snippets in docs/guides/python.md run, and print the documented output."""

from __future__ import annotations

import re
import sys
from dataclasses import dataclass

import pytest

from tests.support.doc_reader import PROJECT, DocReader
from tests.support.external_servers import ExternalServers
from tests.support.prerequisites import find_server
from tests.support.tls import server_with_tls

pytestmark = pytest.mark.servers

DOCUMENTS = ("docs/guides/python.md",)
BLOCK = re.compile(r"^```python\n(.*?)^```\n(?:\n^```\n(.*?)^```\n)?", re.DOTALL | re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Snippet:
    """A block of Python, and the output below it."""

    document: str
    line: int
    code: str
    output: str

    def __str__(self) -> str:
        return f"{self.document}:{self.line}"


def snippets(document: str) -> list[Snippet]:
    text = (PROJECT / document).read_text()
    return [
        Snippet(document, text.count("\n", 0, match.start()) + 1, match[1], match[2] or "")
        for match in BLOCK.finditer(text)
    ]


ALL = [snippet for document in DOCUMENTS for snippet in snippets(document)]


def test_the_docs_have_snippets() -> None:
    assert len(ALL) == 8


@pytest.mark.parametrize("snippet", ALL, ids=str)
def test_it_runs_and_prints_what_is_shown(reader: DocReader, snippet: Snippet) -> None:
    code = snippet.code
    servers = ExternalServers(reader.directory)
    if "tls=True" in code:
        (reader.directory / "bin" / "valkey-server").symlink_to(server_with_tls("redis-7.0"))
    try:
        for port in sorted(set(re.findall(r"\b700\d\b", code))):
            code = code.replace(port, str(servers.start(binary=find_server("valkey-9.1")).port))
        done = reader.run(sys.executable, "-W", "error", "-c", code)
    finally:
        servers.close()
    assert (done.returncode, done.stderr) == (0, "")
    if "structlog" in code:
        assert re.search(r"\[warning *\] warning.raised .*cluster=vb-.* message='?no automatic failover", done.stdout)
        assert re.search(r"\[info *\] cluster.ready .*created=True", done.stdout)
    shown, printed = snippet.output.splitlines(), done.stdout.splitlines()
    if shown[-1:] == ["..."]:
        del shown[-1], printed[len(shown) :]
    assert printed == shown or not shown
