"""Builds hints on how to resume a failed load, so that no command runs twice and no source is skipped."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from valkey_bootstrap.errors import NodeFailed, UsageError
from valkey_bootstrap.operations.transfer.source_order import ORDER_HINT
from valkey_bootstrap.operations.transfer.source_summary import CommandFile, SnapshotGroup
from valkey_bootstrap.text import plural


class LoadFailed(NodeFailed):
    """Loading stopped partway. `ResumeHint.for_error` builds the hint.

    Args:
        reply: the server's error reply, if it sent one.
        next_step: how to resume a command file without repeating a line.
    """

    default_code = "refused"

    def __init__(self, message: str, *, code: str = "", reply: str = "", next_step: str = "") -> None:
        super().__init__(message, code=code)
        self.is_out_of_memory = "OOM command not allowed" in reply
        self.next_step = next_step


class ResumeHint(NamedTuple):
    """The part that is being loaded, and the parts before and after it."""

    before: Sequence[SnapshotGroup | CommandFile]
    part: SnapshotGroup | CommandFile
    after: Sequence[SnapshotGroup | CommandFile]

    @property
    def has_run_commands(self) -> bool:
        return any(isinstance(part, CommandFile) for part in (*self.before, self.part))

    @property
    def suffix(self) -> str:
        """The end of a resume hint, which covers the earlier and later sources."""
        text = "; the earlier sources are already loaded" if self.before else ""
        if self.after:
            text += f"; after that, load {_format_names(self.after)}"
        return text

    @property
    def reload_hint(self) -> str:
        """The hint for snapshots, whose keys can safely be sent again."""
        return f"load {_format_names([self.part])} again{self.suffix}"

    def skipped_keys_error(self, count: int) -> UsageError:
        """Return the error for keys in this part's snapshots that an earlier source has written."""
        message = f"{plural(count, 'key')} from {_format_names([self.part])} cannot be loaded after the earlier sources"
        return UsageError(f"{message}, which wrote the same names", code="bad-source", hint=ORDER_HINT)

    def for_error(self, error: NodeFailed, remedy: str) -> str:
        """Return the hint for an error in this part. `remedy` describes how to fix the cause."""
        if not self.has_run_commands:
            return f"{remedy}; then run the same command again to resume"
        if isinstance(self.part, SnapshotGroup):
            return f"{remedy}; then {self.reload_hint}"
        if error.code == "keys-missing":
            return f"{remedy}; all lines of {_format_names([self.part])} have run{self.suffix}"
        if isinstance(error, LoadFailed):
            return f"{remedy}; then {error.next_step}{self.suffix}"
        return f"{error.cli_hint}{self.suffix}"


def _format_names(parts: Iterable[SnapshotGroup | CommandFile]) -> str:
    files = (file for part in parts for file in (part.files if isinstance(part, SnapshotGroup) else [part.script]))
    return ", ".join(f"`{file.name}`" for file in files)
