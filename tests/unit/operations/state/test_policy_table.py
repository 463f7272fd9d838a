"""The table that decides whether a command may begin."""

import pytest

from valkey_bootstrap import Conflict
from valkey_bootstrap.cli.app import COMMANDS
from valkey_bootstrap.operations.state.policy_table import (
    CLUSTER_ONLY_ROWS,
    NODE_STARTS,
    POLICY_TABLE,
    SKIP_DATA_LOSS_CHECK,
    Intent,
    admit_command,
)
from valkey_bootstrap.reconcile.rules.pending_state import Condition, PendingState

EXEMPT_COMMANDS = {
    "run": "is `create`, and then `delete`",
    "batch": "runs other commands",
    "delete": "has to work in every state, also in one that cannot be read",
    "form": "is for external servers, which have no record",
    **dict.fromkeys(("call", "cli"), "sends what the user says, and takes no lock"),
    **dict.fromkeys(("list", "status", "wait", "logs", "doctor", "export", "completion"), "changes nothing"),
}
"""The commands that the table does not cover, each with the reason."""


def pending_state(condition, subject=""):
    return PendingState(condition, "it lasts", "end it", code="its-code", subject=subject)


def test_every_command_has_a_row_or_a_reason():
    with_row = {row.split()[0] for row in POLICY_TABLE}
    assert with_row | EXEMPT_COMMANDS.keys() == COMMANDS.keys()
    assert with_row.isdisjoint(EXEMPT_COMMANDS)


def test_every_row_has_a_cell_for_every_condition():
    assert {len(cells) for cells in POLICY_TABLE.values()} == {len(Condition)}


def test_the_other_tables_name_only_rows():
    assert {*CLUSTER_ONLY_ROWS, *SKIP_DATA_LOSS_CHECK, *NODE_STARTS} <= POLICY_TABLE.keys()


def test_a_refusal_names_the_pending_state_and_how_to_end_it():
    with pytest.raises(Conflict) as refusal:
        admit_command(Intent("restart"), [pending_state(Condition.LOADING), pending_state(Condition.UPGRADING)])
    assert (refusal.value.message, refusal.value.hint, refusal.value.code) == ("it lasts", "end it", "its-code")


def test_only_the_same_change_continues_an_interrupted_one():
    interrupted = [pending_state(Condition.RESHAPING, "add-node --primary")]
    assert admit_command(Intent("add-node", "add-node --primary"), interrupted).repeats == {Condition.RESHAPING}
    with pytest.raises(Conflict):
        admit_command(Intent("add-node", "add-node"), interrupted)


def test_a_command_that_does_the_missing_work_is_not_warned_of_it():
    half_loaded = [pending_state(Condition.LOADING, "/seed.rdb")]
    assert admit_command(Intent("load", "/seed.rdb"), half_loaded).warnings == ()
    assert admit_command(Intent("load", "/other.rdb"), half_loaded).warnings == ("it lasts; end it",)


def test_a_command_ends_only_the_faults_that_are_in_its_way():
    faults = [pending_state(Condition.NODES_LOST), pending_state(Condition.MEMORY_FULL)]
    assert admit_command(Intent("rebalance"), faults).finish_first == {Condition.MEMORY_FULL}
    assert admit_command(Intent("start"), faults).finish_first == {Condition.NODES_LOST, Condition.MEMORY_FULL}
