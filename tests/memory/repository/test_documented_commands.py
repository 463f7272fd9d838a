"""The commands in the README and docs/ print what is shown there."""

from __future__ import annotations

import re
import shlex
import shutil

import pytest

from tests.support.commands.in_memory import InMemoryCli
from tests.support.paths import PROJECT
from valkey_bootstrap import runtimes
from valkey_bootstrap.errors import RuntimeUnavailable
from valkey_bootstrap.planning.addressing import Address

PAGES = [PROJECT / "README.md", *sorted((PROJECT / "docs").rglob("*.md"))]
BLOCK = re.compile(r"^(?:<!-- after: (.+) -->\n)?```\n\$ (valkey-bootstrap (?:.*\n)+?)```$", re.MULTILINE)
"""Commands with their output. The comment above them, which readers do not see, has the commands to run before."""
TIME = re.compile(r"\d+\.\ds|\d{4}-\d\d-\d\d \d\d:\d\d")


@pytest.fixture
def shell(command: InMemoryCli, monkeypatch: pytest.MonkeyPatch) -> InMemoryCli:
    """A command line on a machine without a container engine."""

    def runtime_for(_: object, kind: str, **__: object) -> object:
        if kind == "docker":
            raise RuntimeUnavailable("there is no Docker Engine", code="no-engine")
        return command.runtime

    monkeypatch.delenv("VALKEY_BOOTSTRAP_RUNTIME")
    monkeypatch.setattr(shutil, "which", lambda _: None)
    monkeypatch.setattr(runtimes, "runtime_for", runtime_for)
    return command


@pytest.mark.parametrize(
    ("before", "examples"),
    [
        pytest.param(*match.groups(""), id=f"{page.name}: {match[2].splitlines()[0]}")
        for page in PAGES
        for match in BLOCK.finditer(page.read_text().replace("$ python -m bootstrap", "$ valkey-bootstrap"))
    ],
)
def test_documented_commands(shell: InMemoryCli, before: str, examples: str) -> None:
    for server in sorted(set(re.findall(r"127\.0\.0\.1:70\d\d", before + examples))):
        shell.servers.add(server, Address.parse(server))
    for line in filter(None, before.split("; ")):
        shell.ok(*shlex.split(line))
    for example in re.split(r"^\$ ", examples, flags=re.MULTILINE):
        line, _, shown = example.replace("\\\n", "").partition("\n")
        done = shell(*shlex.split(line)[1:])
        # The check of a dry run comes after the plan. Other messages come before the result.
        printed = done.stdout + done.stderr if done.stderr.startswith("checked:") else done.stderr + done.stdout
        # Times may differ, and `...` stands for any text.
        pattern = re.escape(TIME.sub("TIME", shown)).replace(re.escape("..."), ".*")
        assert re.fullmatch(pattern, TIME.sub("TIME", printed), re.DOTALL), f"$ {line}\n{printed}"


def test_the_report_in_the_readme_is_that_of_the_guide():
    """It needs a real server, on which `test_documented_sessions.py` runs the guide."""
    report = re.search(r"--cluster-compat -- pytest\n\.\.\.\n(.+?```)", (PROJECT / "README.md").read_text(), re.DOTALL)
    assert report[1] in (PROJECT / "docs" / "guides" / "move-to-a-cluster.md").read_text()
