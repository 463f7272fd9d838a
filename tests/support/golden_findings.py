"""Compares the doctor's output with `golden/findings.md`, or writes it there.

``VALKEY_BOOTSTRAP_WRITE_DOCS=1 pytest -n 0 tests/integration/health/test_doctor*.py`` writes the file.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.commands.shell import run_line
from tests.support.paths import GOLDEN, PROJECT

FINDINGS = GOLDEN / "findings.md"

_SECTION = "### {cause}: {title}\n\n```\n{printed}\n```\n"

_PORT = 6379
_BUS_OFFSET = 10000


def normalize_output(printed: str, names: Mapping[str, str], ports: list[int]) -> str:
    """Replace everything that differs from run to run: ports, addresses, ids, process ids, times, patch versions."""
    text = printed.replace("python -m valkey_bootstrap", "valkey-bootstrap")
    text = re.sub(r" --state-root \S+", "", text)
    # Each text is replaced in one pass, since a placeholder such as 16383 may also be a real port.
    placeholders = {str(port + _BUS_OFFSET): str(_PORT + index + _BUS_OFFSET) for index, port in enumerate(ports)}
    placeholders |= {str(port): str(_PORT + index) for index, port in enumerate(ports)}
    text = re.sub(r"\b\d+\b", lambda number: placeholders.get(number[0], number[0]), text)
    if names:
        longest_first = sorted(names, key=len, reverse=True)
        text = re.sub("|".join(map(re.escape, longest_first)), lambda name: names[name[0]], text)
    # The addresses of containers depend on the other containers of the network.
    container_ips = list(dict.fromkeys(re.findall(r"\b172\.28\.0\.\d+\b", text)))
    text = re.sub(r"\b172\.28\.0\.\d+\b", lambda match: f"172.28.0.{container_ips.index(match[0]) + 2}", text)
    # The first characters of an id may all be digits.
    for node_id in set(re.findall(r"\b[0-9a-f]{40}\b", text)):
        text = re.sub(rf"\b{node_id[:8]}\b", "1f0c1f0c", text.replace(node_id, "1f0c" * 10))
    text = re.sub(r"\bpid \d+|-(?:CONT|9) \d+", lambda match: match[0].split()[0] + " 4711", text)
    text = re.sub(r"\d+:[MSC] \d+ \w+ \d{4} [\d:.]+ ", "4711:M 01 Jan 2026 12:00:00.000 ", text)
    text = re.sub(r"\b(valkey|redis) (\d+\.\d+)\.\d+\b", r"\1 \2.0", text)
    return re.sub(r"\b([0-9a-f]{8})\b(?=[ ,)]| at)", lambda m: m[1] if m[1].isdigit() else "1f0c1f0c", text)


def extract_finding(printed: str, cause: str) -> str:
    """One finding and the repairs below it, with only the first line of evidence: their number varies."""
    blocks = [block for block in printed.split("\n\n") if f"({cause}" in block.partition("\n    repair ")[0]]
    assert blocks, f"{cause} is not among:\n{printed}"
    findings, _, _ = blocks[0].partition("\n    repair ")
    lines = next(text for text in re.split(r"\n(?=\S)", findings) if f"({cause}" in text).splitlines()
    seen = [line for line in lines if line.startswith("    seen ")]
    kept = "\n".join(line for line in lines if line not in seen[1:])
    return (kept + blocks[0].removeprefix(findings)).rstrip()


def check_golden_finding(cause: str, title: str, printed: str) -> None:
    """Compare a printed finding with its section, or write the section."""
    section = _SECTION.format(cause=cause, title=title, printed=printed)
    text = FINDINGS.read_text()
    pattern = re.compile(rf"^### {re.escape(cause)}: .*?^```\n.*?^```\n", re.MULTILINE | re.DOTALL)
    if os.environ.get("VALKEY_BOOTSTRAP_WRITE_DOCS"):
        text = pattern.sub(lambda _: section, text) if pattern.search(text) else f"{text.rstrip()}\n\n{section}"
        FINDINGS.write_text(text)
        return
    match = pattern.search(text)
    assert match is not None, f"golden/findings.md has nothing about {cause}"
    assert match[0] == section


MANUAL_REPAIRS = {
    "handshake": "no server is there",
    "mixed-versions": "servers have to be upgraded",
    "no-cluster-mode": "servers read it from their configuration when they start",
    "replica-older": "servers have to be upgraded",
    "same-node-id": "the files belong to the user",
    "server-nodes-conf-unsaved": "the user knows which files are not needed",
}
"""The causes that no command repairs, each with the reason. The commands of all others are run as they are printed."""


def run_repair(printed: str, cause: str, env: Mapping[str, str], inside: Sequence[str] = ()) -> None:
    """Run the commands of a finding exactly as printed.

    Args:
        printed: the finding as the doctor printed it.
        cause: its cause.
        env: the doctor's environment.
        inside: the command prefix that enters the doctor's network namespace.
    """
    repair = "\n".join(line for line in printed.splitlines() if line.startswith("    repair "))
    commands = re.findall(r"`((?:\S*python\S* -m|valkey-bootstrap|kill|docker) [^`]+)`", repair)
    assert commands, f"the repair of {cause} names no command, and `MANUAL_REPAIRS` does not say why: {repair}"
    for command in commands:
        # Use the tests' own `python`, in the directory that contains the package.
        path = f"{Path(sys.executable).parent}{os.pathsep}{env.get('PATH', '')}"
        result = run_line(command, env={**env, "PATH": path}, cwd=PROJECT, inside=inside)
        assert result.returncode == 0, f"{command}\n{result.stdout}"
