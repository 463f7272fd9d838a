"""`run --cluster-compat`: runs the command against one standalone server, and reports what a cluster would refuse."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, nullcontext
from dataclasses import dataclass, field
from pathlib import Path

from valkey_bootstrap.cli import style
from valkey_bootstrap.cli.compat_flags import REPORTS_ENV_VAR, enclosing_check
from valkey_bootstrap.cli.compat_report import format_report
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.progress import show_note
from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.cluster_compat.follow import follow_commands
from valkey_bootstrap.operations.cluster_compat.nested_runs import collect_reports, publishing
from valkey_bootstrap.operations.cluster_compat.report import Report
from valkey_bootstrap.operations.lifecycle.create_result import CreateResult

_HAS_ERRORS = 7
_OTHER_LAYOUT = "a nested `run` was not checked: omit its layout flags, such as --replicas"


@dataclass(slots=True)
class CompatRun:
    """The check of one `run`. Unless it `is_requested` by the flag, it only adds to the check that encloses it.

    Args:
        is_checked: False for a nested `run` that has asked for its own layout.
    """

    output: OutputOptions
    is_requested: bool
    is_checked: bool
    _report: Report = field(default_factory=Report)
    _has_run: bool = False

    @contextmanager
    def reporting(self) -> Iterator[None]:
        """Deliver the report at the end of the block, so that it follows all other output."""
        directory = enclosing_check()
        try:
            with publishing(self._report, directory) if directory else nullcontext():
                yield
        finally:
            # Deleting the server may fail after the command has run.
            if self.is_requested and self._has_run:
                self._print_report()

    @asynccontextmanager
    async def following(self, server: CreateResult) -> AsyncIterator[dict[str, str]]:
        """Check the commands that are sent during the block. Yield the environment variables for the child process."""
        if not self.is_checked:
            # A real cluster needs no check.
            if server.plan.spec.mode != "cluster":
                self._report.gaps.add(_OTHER_LAYOUT)
            yield {}
            return
        with tempfile.TemporaryDirectory(prefix="valkey-bootstrap-") as directory:
            async with follow_commands(server.deployment, server.plan, self._report):
                # The Node.js helper may start its next `run` with these variables, after this one has ended.
                yield {REPORTS_ENV_VAR: directory} if self.is_requested else {}
            await collect_reports(Path(directory), self._report)
        self._has_run = True

    @property
    def exit_code(self) -> int:
        """The exit code of `run` if its command has succeeded."""
        if not self.is_requested:
            return 0
        if self._report.errors:
            return _HAS_ERRORS
        return 0 if self._report.is_complete else NodeFailed.exit_code

    def _print_report(self) -> None:
        stream = style.stderr(self.output.color)
        lines = format_report(self._report, stream, None if self.output.verbose else stream.screen_size())
        if self.output.progress == "json":
            show_note(self.output, "\n".join(lines))
        else:
            stream.write("\n".join(["", *lines]))
