"""The table that decides whether a command may begin."""

import pytest

from valkey_bootstrap import Conflict
from valkey_bootstrap.cli.app import COMMANDS
from valkey_bootstrap.operations.state.table import TABLE, WITHOUT_ROW, Condition, Intent, PendingState, decide


def lasting(condition, subject=""):
    return PendingState(condition, "it lasts", "end it", code="its-code", subject=subject)


def test_every_command_has_a_row_or_a_reason():
    with_row = {row.split()[0] for row in TABLE}
    assert with_row | WITHOUT_ROW.keys() == COMMANDS.keys()
    assert with_row.isdisjoint(WITHOUT_ROW)


def test_every_row_has_a_cell_for_every_condition():
    assert {len(cells) for cells in TABLE.values()} == {len(Condition)}


def test_a_refusal_says_what_lasts_and_how_to_end_it():
    with pytest.raises(Conflict) as refusal:
        decide(Intent("restart"), [lasting(Condition.LOADING), lasting(Condition.UPGRADING)])
    assert (refusal.value.message, refusal.value.hint, refusal.value.code) == ("it lasts", "end it", "its-code")


def test_only_the_same_change_continues_an_interrupted_one():
    interrupted = [lasting(Condition.RESHAPING, "add-node --primary")]
    assert decide(Intent("add-node", "add-node --primary"), interrupted).repeats == {Condition.RESHAPING}
    with pytest.raises(Conflict):
        decide(Intent("add-node", "add-node"), interrupted)


def test_a_command_that_does_the_missing_work_is_not_warned_of_it():
    half_loaded = [lasting(Condition.LOADING, "/seed.rdb")]
    assert decide(Intent("load", "/seed.rdb"), half_loaded).warnings == ()
    assert decide(Intent("load", "/other.rdb"), half_loaded).warnings == ("it lasts; end it",)


def test_a_command_ends_only_the_faults_that_are_in_its_way():
    faults = [lasting(Condition.NODES_LOST), lasting(Condition.MEMORY_FULL)]
    assert decide(Intent("rebalance"), faults).finish_first == {Condition.MEMORY_FULL}
    assert decide(Intent("start"), faults).finish_first == {Condition.NODES_LOST, Condition.MEMORY_FULL}
