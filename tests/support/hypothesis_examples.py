"""Decides how many examples Hypothesis tries."""

from __future__ import annotations

from hypothesis import settings

from tests.support.prerequisites import THOROUGH

DIVISOR = 1 if THOROUGH else 4


def examples(number: int) -> settings:
    """Return settings for `number` random examples in a thorough run, or a fixed set a quarter that size otherwise."""
    return settings(deadline=None, derandomize=DIVISOR > 1, max_examples=number // DIVISOR)
