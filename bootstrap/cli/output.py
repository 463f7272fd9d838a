"""Defines how a command shows its progress and its result."""

from __future__ import annotations

from dataclasses import dataclass

from valkey_bootstrap.cli import style


@dataclass(frozen=True, slots=True)
class OutputOptions:
    """How a command shows its progress and its result.

    `state_root` is the value of ``--state-root``. Commands that are printed for copying have to repeat it.
    """

    format: str = "text"
    progress: str = "auto"
    color: str = "auto"
    quiet: bool = False
    verbose: int = 0
    state_root: str | None = None

    @property
    def shows_messages(self) -> bool:
        """Whether to write human-readable status messages to stderr."""
        return not self.quiet and self.progress not in ("json", "quiet")

    @property
    def shows_notes(self) -> bool:
        """Whether to write the command's own notes to stderr, as text or as JSON."""
        return self.shows_messages or self.progress == "json"

    @property
    def shows_details(self) -> bool:
        """Whether to also show notes and warnings that need no decision from the user."""
        return self.verbose > 0 or self.format == "json"

    def print_message(self, message: str) -> None:
        """Write a status message to stderr, unless the flags suppress it."""
        if self.shows_messages:
            style.stderr(self.color).write_wrapped(style.adapt_commands(message, self.state_root))
