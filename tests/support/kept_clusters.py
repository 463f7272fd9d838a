"""Lists and ages the kept clusters of servers in memory."""

from datetime import timedelta

from valkey_bootstrap import blocking, clock
from valkey_bootstrap.runtimes.owners import is_kept


def kept_records():
    return {record.name: record for record in blocking.clusters(runtime="process") if is_kept(record.name)}


def kept_names():
    return sorted(kept_records())


def change_owner(runtime, name, **fields):
    owner = {**kept_records()[name].owner, **fields}
    blocking.run(lambda: runtime.store_owner(name, owner))


def set_idle_hours(runtime, name, hours):
    change_owner(runtime, name, since=(clock.now() - timedelta(hours=hours)).isoformat())
