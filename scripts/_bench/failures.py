"""The error that aborts a benchmark."""

from __future__ import annotations


class BenchmarkError(Exception):
    """This machine does not allow the measurement, or a server or tool did not work as expected.

    Args:
        message: what is wrong, in one line.
        hint: what to do about it.
    """

    def __init__(self, message: str, hint: str) -> None:
        super().__init__(message)
        self.hint = hint
