"""Folders of the checkout."""

from pathlib import Path

PROJECT = Path(__file__).parents[2]

GOLDEN = PROJECT / "tests" / "integration" / "golden"
"""Output of commands, as tests expect it."""
