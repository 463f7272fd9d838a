"""Runs the doctor on one cluster, and tries the repairs that it prints."""

from __future__ import annotations

import json
import re
from typing import Any

from tests.support.commands.real import Command
from tests.support.engine.isolated_engine import NetnsCommand, netns_prefix
from tests.support.golden_findings import (
    MANUAL_REPAIRS,
    check_golden_finding,
    extract_finding,
    normalize_output,
    run_repair,
)
from tests.support.waiting import until

_ERROR = re.compile(r"^✗ .* \(([\w-]+)\)$", re.MULTILINE)
"""The first line of an error, with its cause."""


class DoctorCase:
    """One cluster, and the doctor's findings about it."""

    def __init__(self, command: Command, *where: str, ports: list[int]) -> None:
        self.command, self.where, self.ports = command, where or ("valkey",), ports

    def printed(self, *flags: str) -> str:
        """The doctor's output as text."""
        result = self.command("doctor", *self.where, *flags)
        assert result.returncode in (0, 7), result.stderr
        assert "Traceback" not in result.stderr
        return result.stdout

    def found(self, *flags: str) -> dict[tuple[str | None, str], dict[str, Any]]:
        """Return the findings by node and cause. The exit code must be consistent with them."""
        result = self.command("doctor", *self.where, *flags, "--output", "json")
        assert result.returncode in (0, 7), result.stderr
        document = json.loads(result.stdout)
        findings = {(finding["node"], finding["cause"]): finding for finding in document["findings"]}
        errors = [finding for finding in findings.values() if finding["level"] == "error"]
        assert (result.returncode == 7, document["health"] == "not ok") == (bool(errors), bool(errors))
        return findings

    def errors(self, *flags: str) -> set[tuple[str | None, str]]:
        """Node and cause of the errors."""
        return {key for key, finding in self.found(*flags).items() if finding["level"] == "error"}

    def assert_finding_and_repair(self, cause: str, title: str, *, alone: bool = False, wait: bool = False) -> None:
        """Do what `assert_finding` does, and run the repair that the finding advises."""
        self.assert_repair_works(cause, self.assert_finding(cause, title, alone=alone, wait=wait))

    def assert_finding(self, cause: str, title: str, *, alone: bool = False, wait: bool = False) -> str:
        """Compare the finding, including its node, with golden/findings.md, and return it as printed.

        Args:
            alone: there must be no other error.
            wait: retry until that is the case. Otherwise the doctor must report it on the first run.
        """

        def matches(printed: str) -> bool:
            return _ERROR.findall(printed) == [cause] if alone else f"({cause})" in printed

        printed = until(self.printed, accept=matches) if wait else self.printed()
        assert matches(printed), printed
        finding = extract_finding(printed, cause)
        check_golden_finding(cause, title, normalize_output(finding, self.placeholders(), self.ports))
        return finding

    def placeholders(self) -> dict[str, str]:
        """Map values that vary between runs to their placeholders in golden/findings.md."""
        return {str(self.command.root): "/state"}

    def assert_repair_works(self, cause: str, printed: str = "") -> None:
        """Run the suggested commands while a second cluster exists, and wait until the finding disappears."""
        if cause not in MANUAL_REPAIRS:
            self.command.ok("create", "other", "--nodes", 1, "--replicas", 0, "--base-port", "auto")
            inside = netns_prefix(self.command.pid) if isinstance(self.command, NetnsCommand) else ()
            run_repair(printed or extract_finding(self.printed(), cause), cause, self.command.env(), inside)
            until(lambda: cause not in {reported for _, reported in self.found()})
