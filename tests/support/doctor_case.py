"""Runs the doctor on one cluster, and tries the repairs that it prints."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.support.commands.real import Command
from tests.support.engine.own_engine import Inside, into
from tests.support.golden_findings import BY_HAND, check, finding_in, plain, run_repair
from tests.support.waiting import until

_ERROR = re.compile(r"^✗ .* \(([\w-]+)\)$", re.MULTILINE)
"""The first line of an error, with its cause."""


class Case:
    """One cluster, and the doctor's findings about it."""

    def __init__(self, command: Command, *where: str, ports: list[int]) -> None:
        self.command, self.where, self.ports = command, where or ("valkey",), ports

    def printed(self, *flags: str) -> str:
        """The doctor's output as text."""
        done = self.command("doctor", *self.where, *flags)
        assert done.returncode in (0, 7), done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout

    def found(self, *flags: str) -> dict[tuple[str | None, str], dict[str, Any]]:
        """Return the findings by node and cause. The exit code must be consistent with them."""
        done = self.command("doctor", *self.where, *flags, "--output", "json")
        assert done.returncode in (0, 7), done.stderr
        document = json.loads(done.stdout)
        findings = {(each["node"], each["cause"]): each for each in document["findings"]}
        errors = [each for each in findings.values() if each["level"] == "error"]
        assert (done.returncode == 7, document["health"] == "not ok") == (bool(errors), bool(errors))
        return findings

    def errors(self, *flags: str) -> set[tuple[str | None, str]]:
        """Node and cause of the errors."""
        return {key for key, each in self.found(*flags).items() if each["level"] == "error"}

    def document(self, cause: str, title: str, *, alone: bool = False, wait: bool = False) -> None:
        """Do what `compare` does, and run the repair that the finding advises."""
        self.repaired(cause, self.compare(cause, title, alone=alone, wait=wait))

    def compare(self, cause: str, title: str, *, alone: bool = False, wait: bool = False) -> str:
        """Compare the finding, including its node, with golden/findings.md, and return it as printed.

        Args:
            alone: there must be no other error.
            wait: retry until that is the case. Otherwise the doctor must report it on the first run.
        """

        def fits(printed: str) -> bool:
            return _ERROR.findall(printed) == [cause] if alone else f"({cause})" in printed

        printed = until(self.printed, accept=fits) if wait else self.printed()
        assert fits(printed), printed
        finding = finding_in(printed, cause)
        check(cause, title, plain(finding, self.placeholders(), self.ports))
        return finding

    def placeholders(self) -> dict[str, str]:
        """Map values that vary between runs to their placeholders in golden/findings.md."""
        return {str(self.command.root): "/state"}

    def repaired(self, cause: str, printed: str = "") -> None:
        """Run the suggested commands while a second cluster exists, and wait until the finding disappears."""
        if cause not in BY_HAND:
            self.command.ok("create", "other", "--nodes", 1, "--replicas", 0, "--base-port", "auto")
            inside = into(self.command.pid) if isinstance(self.command, Inside) else ()
            run_repair(printed or finding_in(self.printed(), cause), cause, self.command.env(), inside)
            until(lambda: cause not in {found for _, found in self.found()})
