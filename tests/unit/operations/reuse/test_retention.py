"""Which kept clusters a session deletes."""

from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from valkey_bootstrap.operations.reuse.request import ReuseRequest, project_prefix
from valkey_bootstrap.operations.reuse.retention import choose_replaced, is_new_request, is_unwanted
from valkey_bootstrap.planning.field_values import is_cluster_name
from valkey_bootstrap.runtimes.base import Record
from valkey_bootstrap.runtimes.owners import is_kept, owner_info

OURS, THEIRS = project_prefix(Path("/shop")), project_prefix(Path("/shop/worktree"))
REQUEST = ReuseRequest(OURS, "f" * 64, "test_a")
ELSEWHERE = "host 0123 pid:[1]"


def kept(key="0", *, project=OURS, idle=True, hours=0, directory="/", copy="", **owner):
    since = (datetime.now(UTC) - timedelta(hours=hours)).isoformat()
    record = Record(f"{project}{key * 5}d{copy}", "docker", {}, 0, (), "2001-01-01T00:00:00+00:00", "")
    return replace(record, owner=owner_info() | {"since": since, **owner}, orphan=idle, working_directory=directory)


def test_every_copy_has_a_valid_kept_name():
    names = [*replace(REQUEST, copies=12).names("docker"), *REQUEST.names("process")]
    assert len(set(names)) == 13
    assert all(is_kept(name) and is_cluster_name(name) for name in names)


@pytest.mark.parametrize(
    ("record", "with_flag", "without_flag"),
    [
        (kept(), False, True),
        (kept(hours=100), False, True),
        (kept(idle=False, hours=100), False, False),
        (kept(project=THEIRS, hours=100), False, False),
        (kept(project=THEIRS, directory="/deleted"), True, True),
        (kept(project=THEIRS, directory="/deleted", idle=False), False, False),
        (kept(project=THEIRS, directory="/invisible", machine=ELSEWHERE), False, False),
        (kept(project=THEIRS, directory="/invisible", machine=ELSEWHERE, hours=25), True, True),
        (kept(idle=False, machine=ELSEWHERE, hours=23), False, False),
        (kept(idle=False, machine=ELSEWHERE, hours=25), True, True),
    ],
)
def test_which_are_unwanted(record, with_flag, without_flag):
    assert is_unwanted(record, OURS, reuses=True) == with_flag
    assert is_unwanted(record, OURS, reuses=False) == without_flag


def test_a_request_is_new_unless_any_copy_exists():
    assert is_new_request(REQUEST, [kept("0"), kept("f", project=THEIRS)])
    assert not is_new_request(REQUEST, [kept("f", copy="-1x")])


def test_new_options_replace_all_copies_for_the_same_requester():
    outdated = [kept("1", requester="test_a"), kept("1", copy="-1x", requester="test_b")]
    others = [kept("2", requester="test_b"), kept("3", requester="test_a", idle=False)]
    others.append(kept("4", requester="test_a", project=THEIRS))
    assert choose_replaced(REQUEST, [*outdated, *others], has_fixed_ports=False) == outdated
    assert choose_replaced(REQUEST, [*outdated, *others], has_fixed_ports=True) == [*outdated, others[0]]


def test_a_replacement_costs_no_other_cluster():
    records = [kept("1", requester="test_a"), kept("2"), kept("3"), kept("4")]
    assert choose_replaced(REQUEST, records, has_fixed_ports=False) == records[:1]


def test_a_symlink_leads_to_the_same_project(tmp_path):
    (tmp_path / "link").symlink_to(tmp_path)
    assert project_prefix(tmp_path / "link") == project_prefix(tmp_path)


def test_only_the_two_most_recently_used_others_stay():
    records = [kept("1", hours=3), kept("2", hours=1), kept("2", hours=9, copy="-1x"), kept("3", hours=2)]
    assert choose_replaced(REQUEST, records, has_fixed_ports=False) == records[:1]
