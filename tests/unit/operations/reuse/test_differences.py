"""How the replacement of a kept cluster is explained."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from valkey_bootstrap import ClusterSpec, Login
from valkey_bootstrap.operations.lifecycle.create_checks import CreateOptions
from valkey_bootstrap.operations.reuse.differences import (
    PARTS_FILE,
    PLAN,
    describe_changed_cluster,
    describe_changed_options,
    describe_missing_fingerprint,
    encode_parts,
    option_parts,
)

SPEC = ClusterSpec(settings={"timeout": "1"})
OPTIONS = CreateOptions(60, login=Login("secret"))
PARTS = {"server": "9.1", "nodes": ["a"], "users": ["default"], PLAN: 0, "setting hz": 1, "setting save": ""}
STORED = SimpleNamespace(files={PARTS_FILE: encode_parts(PARTS | option_parts(SPEC, OPTIONS))})


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"setting hz": 2}, "the setting hz was changed"),
        ({"setting hz": 2, "setting save": "1 1"}, "its settings were changed (hz, save)"),
        ({"setting hz": 2, "users": []}, "the setting hz was changed, and its users were changed"),
        ({"setting notification-script": "x"}, "the setting notification-script was changed"),
        ({"server": "9.2", "setting new": 1}, "the server binary or image has changed"),
        ({"nodes": ["a", "b"], "setting hz": 2}, "nodes were added or removed"),
    ],
)
def test_a_changed_cluster(changes, expected):
    assert describe_changed_cluster(STORED, PARTS | changes) == expected


def test_a_missing_setting_counts_but_a_part_that_is_not_read_does_not():
    parts = {name: value for name, value in PARTS.items() if name != "setting hz"}
    assert describe_changed_cluster(STORED, parts) == "the setting hz was changed"
    stored = SimpleNamespace(files={PARTS_FILE: encode_parts(PARTS | {"waiting": [0]})})
    assert describe_changed_cluster(stored, PARTS) == ""


def test_changed_options_are_named_without_their_values():
    spec = replace(SPEC, nodes=8, settings={"timeout": "2"})
    parts = option_parts(spec, replace(OPTIONS, login=Login("other")))
    assert describe_changed_options(STORED, parts) == "its options have changed (login, nodes, settings.timeout)"
    assert b"secret" not in STORED.files[PARTS_FILE]


@pytest.mark.parametrize("files", [{}, {PARTS_FILE: b'{"ser'}], ids=["missing", "truncated"])
def test_a_cluster_without_digests_gets_a_general_reason(files):
    stored = SimpleNamespace(files=files)
    assert describe_missing_fingerprint(stored).startswith("it has no fingerprint")
    assert describe_changed_cluster(stored, PARTS).endswith("differed from those of a new one")
    assert describe_changed_options(stored, option_parts(SPEC, OPTIONS)) == "its options have changed"


def test_the_plan_counts():
    assert describe_changed_cluster(STORED, PARTS | {PLAN: 1}).endswith("differed from those of a new one")
    stored = SimpleNamespace(files={PARTS_FILE: encode_parts(PARTS | {PLAN: 1})})
    assert describe_changed_cluster(stored, PARTS | {PLAN: 1}) == ""
    assert describe_changed_cluster(stored, PARTS | {PLAN: 2}).endswith("differed from those of a new one")
