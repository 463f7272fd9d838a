"""In Python, hints name arguments, and tracebacks show them."""

import os
import pickle
import re
import traceback

import pytest

from tests.support.paths import GOLDEN, PROJECT
from tests.support.source_hints import texts_with_flags
from valkey_bootstrap import Conflict, UsageError, plan
from valkey_bootstrap.operations.reshape.requests import Reshard, validate_request
from valkey_bootstrap.planning.spec_fields import SPEC_FLAGS
from valkey_bootstrap.python_hints import _PHRASES, flags_to_arguments


@pytest.mark.parametrize(
    ("hint", "expected"),
    [
        ("add --no-wait", "add wait=False"),
        ("add --lose-data, which gives up keys", "add lose_data=True, which gives up keys"),
        ("use --replicas 1 and --runtime process", 'use replicas=1 and runtime="process"'),
        ("leave out --nodes or --replicas", "leave out nodes= or replicas="),
        ("use --image valkey/valkey:9.1", 'use image="valkey/valkey:9.1"'),
        ("pass it with --tls-ca FILE, and retry", "pass it with login=Credentials(tls=True, ca_file=FILE), and retry"),
        ("use --shard HOST:PORT,HOST:PORT", 'use shards=[["HOST:PORT", "HOST:PORT"]]'),
        ("use --announce client-address, so", 'use announce="client-address", so'),
        ("with --announce-host buildbox or --tls alone", 'with announce_host="buildbox" or tls=True alone'),
        ("(use --nodes 6 --replicas 1)", "(use nodes=6, replicas=1)"),
        ("`--set a=1 --set b=2`", '`settings={"a": "1", "b": "2"}`'),
        ("add `--module '/m.so --tls'`", 'add `modules=["/m.so --tls"]`'),
        ("give --key KEY", "give key=KEY"),
        ("did you mean `--set maxmemory=1mb`?", 'did you mean `settings={"maxmemory": "1mb"}`?'),
        ("`valkey-bootstrap scale --nodes 9`, or --name", "`valkey-bootstrap scale --nodes 9`, or name="),
        ("use `--add-host a:b` in /a/--name", "use `--add-host a:b` in /a/--name"),
    ],
)
def test_flags_become_arguments(hint, expected):
    assert flags_to_arguments(hint) == expected


def test_every_translated_hint_is_in_the_golden_file():
    """With VALKEY_BOOTSTRAP_WRITE_DOCS=1, this writes the file. Read its diff as a Python user would."""
    pairs = [(text, flags_to_arguments(text)) for text in texts_with_flags()]
    content = "\n".join(f"shell:  {text.strip()}\npython: {translated.strip()}\n" for text, translated in pairs)
    if os.environ.get("VALKEY_BOOTSTRAP_WRITE_DOCS"):
        (GOLDEN / "hints.txt").write_text(content)
    assert content == (GOLDEN / "hints.txt").read_text()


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


def test_every_phrase_is_part_of_a_hint():
    paths = [path for path in (PROJECT / "bootstrap").rglob("*.py") if path.name != "python_hints.py"]
    source = "".join(path.read_text() for path in paths)
    source = source.replace("{PASSWORD_VARIABLE}", "VALKEY_BOOTSTRAP_PASSWORD")
    assert [phrase for phrase in _PHRASES if phrase not in source] == []


def has_flag(text):
    return "--" in re.sub("`valkey-bootstrap [^`]*`", "", text)


@pytest.mark.parametrize(
    "fields",
    [
        {"nodes": 4, "replicas": 1, "min_primaries": 3},
        {"nodes": 6, "primaries": 3},
        {"mode": "standalone", "primaries": 2},
        {"mode": "sentinel", "min_primaries": 2},
        {"runtime": "process", "image": "valkey/valkey"},
        {"server": "valkey-server", "memory": "64m"},
        {"announce_host": "db.local", "announce": "gateway", "publish": False},
        {"expose": "192.168.1.5", "announce": "gateway"},
        {"expose": "192.168.1.5", "publish": False},
        {"announce": "client-address", "publish": False},
        {"settings": {"port": 1, "requirepass": "x", "tls-cluster": True}},
        {"mode": "sentinel", "sentinel_settings": {"quorum": 1}},
    ],
    ids=str,
)
def test_refusals_of_plans_name_no_flags(fields):
    with pytest.raises(UsageError) as caught:
        plan(**fields)
    assert not has_flag(f"{caught.value} {caught.value.hint}")


@pytest.mark.parametrize("reshard", [Reshard(to=(0,)), Reshard(to=(0, 1), slots=((0, 9),))])
def test_refusals_of_reshard_name_no_flags(reshard):
    with pytest.raises(UsageError) as caught:
        validate_request(reshard)
    assert not has_flag(f"{caught.value} {caught.value.hint}")


@pytest.mark.parametrize(
    "fields",
    [
        {"nodes": 2},
        {"base_port": 40000},
        {"bind": "0.0.0.0", "user": "app"},
        {"mode": "sentinel", "replicas": 0, "bind": "192.168.1.5", "user": "app"},
    ],
    ids=str,
)
def test_warnings_name_flags_only_for_commands(fields):
    warnings = plan(**fields).warnings
    assert warnings
    assert not has_flag(" ".join(warnings))
    assert all(map(has_flag, plan(**fields).as_dict()["warnings"]))
