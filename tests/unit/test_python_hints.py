"""In Python, hints name arguments, and tracebacks show them."""

import pickle
import traceback

import pytest

from valkey_bootstrap import Conflict
from valkey_bootstrap.planning.spec import SPEC_FLAGS
from valkey_bootstrap.python_hints import flags_to_arguments


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("add --no-wait", "add wait=False"),
        ("add --lose-data, which gives up keys", "add lose_data=True, which gives up keys"),
        ("use --replicas 1 and --runtime process", 'use replicas=1 and runtime="process"'),
        ("leave out --nodes or --replicas", "leave out nodes= or replicas="),
        ("use --image valkey/valkey:9.1", 'use image="valkey/valkey:9.1"'),
        ("give --key KEY", "give key=KEY"),
        ("did you mean `--set maxmemory=1mb`?", 'did you mean `settings={"maxmemory": "1mb"}`?'),
        ("`valkey-bootstrap scale --nodes 9`, or --name", "`valkey-bootstrap scale --nodes 9`, or name="),
        ("use `--add-host a:b` in /a/--name", "use `--add-host a:b` in /a/--name"),
    ],
)
def test_flags_become_arguments(hint, expected):
    assert flags_to_arguments(hint) == expected


def test_every_flag_of_the_spec_becomes_its_field():
    for field, flag in SPEC_FLAGS.items():
        assert flags_to_arguments(flag).startswith(f"{field}=")


def test_a_traceback_ends_with_the_latest_hint_and_json_keeps_the_flag():
    error = Conflict("no replica", hint="wait")
    error.add_note("a note of the caller")
    error.hint = "add --no-wait"
    error = pickle.loads(pickle.dumps(error))
    assert traceback.format_exception(error)[1:] == ["a note of the caller\n", "hint: add wait=False\n"]
    assert (str(error), error.hint, error.as_dict()["hint"]) == ("no replica", "add wait=False", "add --no-wait")
