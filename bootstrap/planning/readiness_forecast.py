"""Finds settings that a server accepts, but with which a new cluster fails its readiness check."""

from __future__ import annotations

from valkey_bootstrap.errors import NodeFailed, NotConverged
from valkey_bootstrap.planning.config_risks import ConfigChange
from valkey_bootstrap.planning.plan import Plan
from valkey_bootstrap.text import MEGABYTE, plural

_AMPLE_MEMORY = 8 * MEGABYTE
"""Below this, it depends on the server's build and on the number of nodes whether a key fits."""


def forecast_readiness(plan: Plan) -> list[str]:
    """Raise the error that the readiness check would end with, or return what has to be assumed."""
    settings = ConfigChange.from_spec(plan.spec)
    needed = settings.number("min-replicas-to-write")
    fewest = min(len(shard.replicas) for shard in plan.layout.shards)
    is_enforced = settings.value("min-replicas-max-lag") != "0"
    if needed > fewest and is_enforced:
        raise NodeFailed(
            f"writes would fail: min-replicas-to-write is {needed}, but a primary has {plural(fewest, 'replica')}",
            code="proof-failed",
            hint=f"add replicas, or use --set min-replicas-to-write={fewest}",
        )
    if plan.sentinels and plan.replicas and settings.value("replica-announced") == "no":
        raise NotConverged("the Sentinels would never list the replicas", hint="use --set replica-announced=yes")
    if 0 < settings.number("maxmemory") < _AMPLE_MEMORY:
        return ["maxmemory leaves room for a test key (not checked: an empty server needs a few MB)"]
    return []
