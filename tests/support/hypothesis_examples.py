"""The settings of Hypothesis: no test depends on a clock, or on chance outside `scripts/test all`."""

from __future__ import annotations

from hypothesis import HealthCheck, settings

from tests.support.prerequisites import THOROUGH

DIVISOR = 1 if THOROUGH else 4

PROFILE = settings(
    settings.get_profile("default"),  # not the current one, which depends on the environment variable CI
    deadline=None,
    suppress_health_check=[HealthCheck.too_slow],
    derandomize=not THOROUGH,
    print_blob=THOROUGH,
)
"""The default of all tests."""


def examples(number: int) -> settings:
    """Return settings for `number` random examples in a thorough run, or a fixed set a quarter that size otherwise."""
    return settings(PROFILE, max_examples=number // DIVISOR)
