"""Decides how many examples Hypothesis tries."""

from __future__ import annotations

from hypothesis import settings

from tests.support.needs import THOROUGH

PART = 1 if THOROUGH else 4


def examples(number: int) -> settings:
    """Return settings for this many new examples in a thorough run. Any other run tries the same ones, a quarter."""
    return settings(deadline=None, derandomize=PART > 1, max_examples=number // PART)
