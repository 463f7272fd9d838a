"""Chooses batch sizes for slot migration: keys per round trip, and slots per job."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

MOST_KEYS = 1000
"""The maximum number of keys per MIGRATE. A source serializes, sends and deletes that many in a few milliseconds."""

MOST_BYTES = 1 << 20
"""The approximate maximum size of one MIGRATE, based on `MEMORY USAGE`. This limit matters for large values."""

MOST_COMMANDS = 16
"""The maximum number of MIGRATEs per round trip. If the target hangs, each blocks the source until it times out."""

AIM_SECONDS = 0.004
"""How long one round trip should keep a source busy."""

JOB_BYTES = 64 << 20
"""The approximate amount of data per job.

At the end of a job the source pauses writes until the target has caught up. The larger the job, the longer this pause.
If a job is cancelled, all its data must be sent again. But smaller jobs mean more pauses (docs/benchmarks.md).
"""

MOST_JOBS = 256
"""The maximum number of jobs for all slots of a source. Each job forks the source, which is slower with more data."""

LEAST_KEYS = 10
SAMPLES = 3


@dataclass(frozen=True, slots=True)
class BatchSize:
    """The maximum number of keys per round trip. `adjusted` adapts it to the measured round-trip time."""

    keys: int = 100

    def after(self, keys: int, seconds: float) -> BatchSize:
        """Return the size after a round trip that moved `keys` keys and kept the source busy for `seconds`."""
        if seconds > 2 * AIM_SECONDS:
            return replace(self, keys=max(LEAST_KEYS, min(self.keys, keys) // 2))
        if seconds < AIM_SECONDS and 2 * keys > self.keys:
            return replace(self, keys=min(MOST_KEYS, self.keys * 3 // 2))
        return self


def keys_in_one(sizes: Sequence[int], most: BatchSize) -> int:
    """Return how many keys of a slot go in one MIGRATE, at least 1."""
    mean = max(1, sum(sizes) // len(sizes)) if sizes else 1
    return max(1, min(most.keys, MOST_KEYS, MOST_BYTES // mean))


def samples(count: int) -> tuple[int, ...]:
    """Return the indexes of the keys whose size is measured, out of `count` keys."""
    if count <= SAMPLES:
        return tuple(range(count))
    return tuple(index * (count - 1) // (SAMPLES - 1) for index in range(SAMPLES))


def slots_in_job(slots: int, owned: int, data: int) -> int:
    """Return how many slots go in one job of a source, at least 1.

    Args:
        slots: how many slots move.
        owned: how many slots the source owns. Its data is assumed to be spread over them evenly.
        used_bytes: the memory usage of the source; 0 if unknown.
    """
    by_size = JOB_BYTES * owned // max(1, data)
    by_number_of_jobs = math.ceil(owned / MOST_JOBS)
    wanted = max(by_size, by_number_of_jobs)
    return max(1, min(slots, wanted))
