"""Chooses batch sizes for slot migration: keys per round trip, and slots per job."""

from __future__ import annotations

import math
from collections.abc import Sequence

MAX_BATCH_KEYS = 1000
"""The maximum number of keys per MIGRATE. A source serializes, sends and deletes that many in a few milliseconds."""

MAX_BATCH_BYTES = 1 << 20
"""The approximate maximum size of one MIGRATE, based on `MEMORY USAGE`. This limit matters for large values."""

MAX_BATCH_COMMANDS = 16
"""The maximum number of MIGRATEs per round trip. If the target hangs, each blocks the source until it times out."""

TARGET_SECONDS = 0.004
"""How long one round trip should keep a source busy."""

JOB_BYTES = 64 << 20
"""The approximate amount of data per job.

At the end of a job the source pauses writes until the target has caught up. The larger the job, the longer this pause.
If a job is cancelled, all its data must be sent again. But smaller jobs mean more pauses
(docs/reference/benchmarks.md).
"""

MAX_JOBS = 256
"""The maximum number of jobs for all slots of a source. Each job forks the source, which is slower with more data."""

MIN_BATCH_KEYS = 10
INITIAL_BATCH_KEYS = 100
SAMPLES = 3


def adjust_batch_size(batch_size: int, keys: int, seconds: float) -> int:
    """Return the maximum keys per round trip, after one that moved `keys` and kept the source busy for `seconds`."""
    if seconds > 2 * TARGET_SECONDS:
        return max(MIN_BATCH_KEYS, min(batch_size, keys) // 2)
    if seconds < TARGET_SECONDS and 2 * keys > batch_size:
        return min(MAX_BATCH_KEYS, batch_size * 3 // 2)
    return batch_size


def keys_per_command(sizes: Sequence[int], batch_size: int) -> int:
    """Return how many keys of a slot go in one MIGRATE, at least 1."""
    mean = max(1, sum(sizes) // len(sizes)) if sizes else 1
    return max(1, min(batch_size, MAX_BATCH_KEYS, MAX_BATCH_BYTES // mean))


def sample_indexes(count: int) -> tuple[int, ...]:
    """Return the indexes of the keys whose size is measured, out of `count` keys."""
    if count <= SAMPLES:
        return tuple(range(count))
    return tuple(index * (count - 1) // (SAMPLES - 1) for index in range(SAMPLES))


def slots_per_job(slots: int, owned: int, used_bytes: int) -> int:
    """Return how many slots go in one job of a source, at least 1.

    Args:
        slots: how many slots move.
        owned: how many slots the source owns. Its data is assumed to be spread over them evenly.
        used_bytes: the memory usage of the source; 0 if unknown.
    """
    by_size = JOB_BYTES * owned // max(1, used_bytes)
    by_number_of_jobs = math.ceil(owned / MAX_JOBS)
    wanted = max(by_size, by_number_of_jobs)
    return max(1, min(slots, wanted))
