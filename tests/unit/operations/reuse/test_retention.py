"""Which kept clusters a test run deletes."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from valkey_bootstrap.operations.reuse.request import RUN_REQUESTER, ReuseRequest, project_prefix
from valkey_bootstrap.operations.reuse.retention import Replaced, choose_replaced, choose_run_surplus, describe_expiry
from valkey_bootstrap.planning.field_values import is_cluster_name
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.owners import is_kept, owner_info

OURS, THEIRS = project_prefix(Path("/shop")), project_prefix(Path("/shop/worktree"))
REQUEST = ReuseRequest(OURS, "f" * 64, "test_a")
ELSEWHERE = "host 0123 pid:[1]"
RENAMED = " ".join(["earlier-hostname", *owner_info()["machine"].split(" ")[1:]])


def kept(key="0", *, project=OURS, idle=True, hours=0, directory="/", copy="", port=7001, **owner):
    since = (datetime.now(UTC) - timedelta(hours=hours)).isoformat()
    nodes = (SimpleNamespace(port=port),)
    record = Record(f"{project}{key * 5}d{copy}", "docker", {}, 0, nodes, "2001-01-01T00:00:00+00:00", "")
    return replace(record, owner=owner_info() | {"since": since, **owner}, orphan=idle, working_directory=directory)


def test_every_copy_has_a_valid_kept_name():
    names = [*replace(REQUEST, copies=12).names("docker"), *REQUEST.names("process")]
    assert len(set(names)) == 13
    assert all(is_kept(name) and is_cluster_name(name) for name in names)


@pytest.mark.parametrize(
    ("record", "reason"),
    [
        (kept(hours=23), ""),
        (kept(hours=25), "idle for over a day"),
        (kept(hours=25, copy="-1x"), "idle for over a day"),
        (kept(idle=False, hours=100), ""),
        (kept(directory="/deleted"), "the project's directory no longer exists"),
        (kept(directory="/deleted", idle=False), ""),
        (kept(directory="/invisible", machine=ELSEWHERE), ""),
        (kept(directory="/invisible", machine=ELSEWHERE, hours=25), "idle for over a day"),
        (replace(kept(machine=ELSEWHERE, hours=25), runtime="process"), ""),
        (kept(idle=False, machine=RENAMED, hours=25), ""),
        (kept(idle=False, machine=ELSEWHERE, hours=23), ""),
        (kept(idle=False, machine=ELSEWHERE, hours=25), "in use in another container for over a day"),
    ],
)
def test_which_have_expired(record, reason):
    assert describe_expiry(record) == reason


def test_new_options_replace_all_copies_for_the_same_requester():
    outdated = [kept("1", requester="test_a"), kept("1", copy="-1x", requester="test_b")]
    others = [kept("2", requester="test_b"), kept("3", requester="test_a", idle=False)]
    others.append(kept("4", requester="test_a", project=THEIRS))
    assert choose_replaced(REQUEST, [*outdated, *others], ()) == Replaced(outdated, [])


def test_a_replacement_costs_no_other_cluster():
    records = [kept("1", requester="test_a"), kept("2"), kept("3"), kept("4")]
    assert choose_replaced(REQUEST, records, ()) == Replaced(records[:1], [])


def test_a_further_copy_costs_no_other_cluster():
    records = [kept("f", idle=False), kept("1", requester="test_a"), kept("2"), kept("3")]
    assert not any(choose_replaced(REQUEST, records, ()))


def test_fixed_ports_cost_only_the_projects_idle_clusters_that_have_them():
    records = [kept("1"), kept("2", port=8001), kept("3", idle=False), kept("4", project=THEIRS)]
    assert choose_replaced(REQUEST, records, {7001}) == Replaced([], records[:1])


def test_another_run_command_line_replaces_nothing():
    request = replace(REQUEST, requester=RUN_REQUESTER)
    records = [kept("1", requester=RUN_REQUESTER), kept("2", requester=RUN_REQUESTER)]
    assert not any(choose_replaced(request, records, ()))


@pytest.mark.parametrize(("in_use", "surplus"), [(0, 0), (5, 0), (6, 1), (8, 3), (9, 3)])
def test_run_keeps_eight_and_all_that_are_in_use(in_use, surplus):
    idle = [kept("1", hours=1), kept("2", hours=2), kept("1", hours=3, copy="-1x")]
    busy = [kept("3", idle=False, hours=9, copy=f"-{number}x") for number in range(in_use)]
    records = [*reversed(idle), *busy, kept("4", project=THEIRS, hours=20), kept("5", project=THEIRS, idle=False)]
    assert choose_run_surplus(records, OURS) == idle[len(idle) - surplus :]


def test_only_the_two_most_recently_used_others_stay():
    records = [kept("1", hours=3), kept("2", hours=1), kept("2", hours=9, copy="-1x"), kept("3", hours=2)]
    assert choose_replaced(REQUEST, records, ()) == Replaced(surplus=records[:1])


def test_a_symlink_leads_to_the_same_project(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    assert project_prefix(tmp_path / "link") == project_prefix(tmp_path)
