"""Whether a replica's full sync progresses, why it does not, and whether a replica has the keys of its primary."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from tests.support.simulated_formation import healthy_views
from valkey_bootstrap.doctor.diagnose import diagnose
from valkey_bootstrap.doctor.evidence import Evidence, NodeDetails, SyncObservation, SyncSample
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Site
from valkey_bootstrap.planning.spec import ClusterSpec

PLAN = build_plan(ClusterSpec(name="shop", nodes=6, replicas=1), Site.assumed())
PRIMARY, REPLICA = "shop0", "shop4"

SMALL_BUFFER = {"client-output-buffer-limit": "normal 0 0 0 slave 262144 262144 0 pubsub 33554432 8388608 60"}
LARGE_BUFFER = {"client-output-buffer-limit": "normal 0 0 0 slave 268435456 0 0 pubsub 33554432 8388608 60"}
CUT_OFF = "# Client id=7 flags=S db=0 omem=270000 user=default closed for overcoming of output buffer limits.\n"
ATTEMPT = "* Full resync from primary: 1f0c:14\n"
SUCCESS = "* PRIMARY <-> REPLICA sync: Finished with success\n"


def sample(*, replica=None, settings=None, **primary):
    def as_info(figures):
        return {name: str(value) for name, value in figures.items()}

    return SyncSample(NodeDetails(as_info(replica or {})), NodeDetails(as_info(primary), settings or {}))


def finding(first, last=None, **logs):
    """Return the only finding about a replica that is attached to its primary, but not in sync."""
    views = healthy_views(PLAN)
    views[REPLICA] = replace(views[REPLICA], link="down")
    views[PRIMARY] = replace(views[PRIMARY], attached=(views[REPLICA].myself.address.port,))
    copies = {REPLICA: SyncObservation(PRIMARY, first, last or first)}
    (result,) = diagnose(Evidence(views, syncs=copies, logs=logs, cluster="shop"))
    return result


def test_waiting_is_advised_while_the_sync_progresses():
    first = sample(rdb_current_bgsave_time_sec=100, current_save_keys_processed=1000)
    last = sample(rdb_current_bgsave_time_sec=101, current_save_keys_processed=3000)
    assert finding(first, last).repair == "wait until it is done: `valkey-bootstrap wait shop`"


def test_a_stalled_sync_is_an_error():
    result = finding(sample(rdb_current_bgsave_time_sec=100, current_save_keys_processed=1000))
    assert (result.cause, result.level) == ("copy-stands", "error")


@pytest.mark.parametrize(("delay", "cause"), [("5", "redundancy"), ("3600", "copy-stands")])
def test_a_primary_that_waits_for_further_replicas(delay, cause):
    waiting = sample(connected_slaves=1, slave0="state=wait_bgsave", settings={"repl-diskless-sync-delay": delay})
    result = finding(waiting)
    assert result.cause == cause
    assert ("set shop repl-diskless-sync-delay=5`" in result.repair) == (cause == "copy-stands")


def test_the_log_of_the_primary_names_the_buffer_also_if_the_replica_loads_each_snapshot():
    result = finding(sample(settings=SMALL_BUFFER), shop0=3 * CUT_OFF, shop4=3 * (ATTEMPT + SUCCESS))
    assert (result.cause, result.setting) == ("copy-repeats", "client-output-buffer-limit")
    assert "`valkey-bootstrap set shop 'client-output-buffer-limit=replica 256mb 0 0'`" in result.repair


def test_a_limit_that_was_raised_is_not_raised_again():
    assert finding(sample(settings=LARGE_BUFFER), shop0=3 * CUT_OFF, shop4=4 * ATTEMPT).cause == "redundancy"


def test_attempts_before_a_success_do_not_count():
    assert finding(sample(), shop0="* Ready", shop4=5 * ATTEMPT + SUCCESS + ATTEMPT).cause == "redundancy"


@pytest.mark.parametrize(
    ("of_primary", "of_replica", "change"),
    [
        ("# Disconnecting timedout replica (full sync): 10.0.0.2:6379", "", "repl-timeout=120"),
        ("* Ready", "# Timeout receiving bulk data from PRIMARY...", "repl-timeout=120"),
        ("* Ready", "# Opening the temp file needed for PRIMARY <-> REPLICA", "repl-diskless-load=swapdb"),
        ("# Failed opening the temp RDB file temp-7.rdb", "", "repl-diskless-sync=yes"),
    ],
)
def test_the_logs_of_both_nodes_are_read(of_primary, of_replica, change):
    on_disk = sample(settings={"repl-diskless-sync": "no"})
    result = finding(on_disk, shop0=of_primary, shop4=3 * ATTEMPT + of_replica)
    assert f"`valkey-bootstrap set shop {change}`" in result.repair


@pytest.mark.parametrize(
    ("cut_off", "written", "cause"), [(0, 90_000, "redundancy"), (8, 90_000, "copy-repeats"), (8, 14, "redundancy")]
)
def test_without_logs_the_counters_decide_as_long_as_the_writes_continue(cut_off, written, cause):
    counted = partial(sample, sync_full=9, client_output_buffer_limit_disconnections=cut_off, settings=SMALL_BUFFER)
    assert finding(counted(), counted(server_time_usec=1_200_000, master_repl_offset=written)).cause == cause


def test_a_file_with_large_keys_shows_no_progress_for_a_while():
    assert finding(sample(rdb_current_bgsave_time_sec=20, settings={"repl-diskless-sync": "no"})).cause == "redundancy"


def test_a_server_without_that_counter_is_seen_to_begin_again():
    first = sample(sync_full=8, settings=SMALL_BUFFER, replica={"master_sync_in_progress": 1})
    assert finding(first, sample(sync_full=9, settings=SMALL_BUFFER)).setting == "client-output-buffer-limit"


def poll(keys, *, behind=0):
    """Return views in which the primary has 1000 keys, and its replica has `keys` and lags by `behind` bytes."""
    views = healthy_views(PLAN)
    views[PRIMARY] = replace(views[PRIMARY], keys={"db0": 1000}, offset=90_000)
    views[REPLICA] = replace(views[REPLICA], keys={"db0": keys}, offset=90_000 - behind)
    return views


@pytest.mark.parametrize(
    ("before", "now", "differs"),
    [
        (poll(0), poll(0), True),
        (poll(1001), poll(1001), True),
        (poll(400, behind=300), poll(400, behind=350), True),
        (poll(900, behind=5000), poll(900, behind=5000), False),
        (poll(1000), poll(0), False),
        (poll(9000), poll(2000), False),
    ],
    ids=["empty", "one more", "under load", "writes are on their way", "only once", "catches up"],
)
def test_copies_are_compared(before, now, differs):
    causes = [result.cause for result in diagnose(Evidence(now, previous_views=before))]
    assert causes == (["copy-differs"] if differs else [])
