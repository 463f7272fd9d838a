"""Which lines of a text file are sent together: no line may follow one that can fail."""

import pytest

from valkey_bootstrap.data.script import ScriptLine
from valkey_bootstrap.operations.transfer.script_groups import pipelined_groups, safe_groups


@pytest.mark.parametrize(
    ("script", "groups"),
    [
        ("SET new 1; RPUSH list x; EXPIRE text 5; SET text 2", [[1, 2, 3, 4]]),
        ("SET new 1; INCR text; SET new 2", [[1, 2], [3]]),
        ("RPUSH text x; SET new 1", [[1], [2]]),
        ("SET new 1; RPUSH new x; SET text 1", [[1, 2], [3]]),
        ("EXPIRE text 5; RPUSH text x; SET new 1", [[1, 2], [3]]),
        ("INCR new; RPUSH new x; RPUSH list x", [[1], [2], [3]]),
        ("INCR new; RPUSH list x; SET text 1", [[1], [2, 3]]),
        ("FLUSHALL; RPUSH list x; SET text 1", [[1], [2], [3]]),
    ],
)
def test_a_group_ends_with_the_first_line_that_can_fail(script, groups):
    lines = [ScriptLine(number, text.encode().split(), number) for number, text in enumerate(script.split(";"), 1)]
    keys = {line.number: line.args[1:2] for line in lines}
    types = {b"new": b"none", b"text": b"string", b"list": b"list"}
    assert [[line.number for line in group] for group in safe_groups(lines, keys, types)] == groups


def test_a_line_without_a_key_waits_for_all_before_it():
    texts = ["INCR a", "INCR b", "FLUSHALL", "FLUSHALL", "INCR a"]
    lines = [ScriptLine(number, text.encode().split(), number) for number, text in enumerate(texts, 1)]
    groups = pipelined_groups(lines, {line.number: line.args[1:] for line in lines})
    assert [[line.number for line in group] for group in groups] == [[1, 2], [3], [4], [5]]
