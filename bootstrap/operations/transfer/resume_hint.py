"""Says how to go on with several sources after an error, so that no command runs twice, and no source is forgotten."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from valkey_bootstrap.errors import NodeFailed
from valkey_bootstrap.operations.transfer.source_summary import CommandFile, SnapshotGroup
from valkey_bootstrap.planning.text import plural

ANY_REMEDY = "correct the cause"
"""How a hint begins if no better remedy is known."""


class ResumeHint(NamedTuple):
    """The part that is being loaded, between those before and after it."""

    before: Sequence[SnapshotGroup | CommandFile]
    part: SnapshotGroup | CommandFile
    after: Sequence[SnapshotGroup | CommandFile]

    @property
    def has_run_commands(self) -> bool:
        return any(isinstance(each, CommandFile) for each in (*self.before, self.part))

    @property
    def about_others(self) -> str:
        """The end of an advice on how to go on."""
        text = "; the earlier sources are loaded" if self.before else ""
        if self.after:
            text += f"; afterwards load {_names(self.after)}"
        return text

    @property
    def load_again(self) -> str:
        """The advice for snapshots, whose keys can be sent a second time."""
        return f"load {_names([self.part])} again{self.about_others}"

    def about_skipped_keys(self, count: int) -> str:
        """Return the warning for keys of this part's snapshots that existed."""
        text = f"skipped {plural(count, 'key')} of {_names([self.part])} that already existed"
        if self.has_run_commands:
            text += "; sources are loaded in order, so pass snapshots before files of commands"
        return text

    def advice(self, error: NodeFailed, cause: str) -> str:
        """Return the hint for an error of this part. `cause` says how to remove its cause."""
        if not self.has_run_commands:
            return f"{cause}; then run the same command again: it goes on"
        if isinstance(self.part, SnapshotGroup):
            return f"{cause}; then {self.load_again}"
        if error.code == "keys-missing":
            return f"{cause}; all lines of {_names([self.part])} have run{self.about_others}"
        return f"{error.hint.replace(ANY_REMEDY, cause)}{self.about_others}"


def _names(parts: Iterable[SnapshotGroup | CommandFile]) -> str:
    files = (file for part in parts for file in (part.files if isinstance(part, SnapshotGroup) else [part.script]))
    return ", ".join(f"`{file.name}`" for file in files)
