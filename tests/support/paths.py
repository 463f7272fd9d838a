"""Directories in the checkout."""

from pathlib import Path

PROJECT = Path(__file__).parents[2]

GOLDEN = PROJECT / "tests" / "integration" / "golden"
"""The expected output of commands."""
