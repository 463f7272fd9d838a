"""Records of every format are converted to the current one when they are read."""

import json
import os
import platform
from dataclasses import fields

import psutil
import pytest

from tests.support.stored_clusters import CLUSTERS_DIR, read_stored_record
from valkey_bootstrap.planning.addressing import Announcement
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes.engine.labels import MEMBER, NODE, RECORD, read_record
from valkey_bootstrap.runtimes.migrations import RECORD_FORMAT, migrate_record, password_as_stored
from valkey_bootstrap.runtimes.owners import has_owner_exited
from valkey_bootstrap.runtimes.records import (
    identity_fields,
    load_record,
    record_to_json,
    spec_differences,
    spec_from_record,
)

ARCHIVES = sorted(CLUSTERS_DIR.iterdir())
every_stored_cluster = pytest.mark.parametrize("archive", ARCHIVES, ids=lambda archive: archive.name.partition(".")[0])


def stored(name):
    (archive,) = CLUSTERS_DIR.glob(f"{name}.*")
    return read_stored_record(archive)


def load(document):
    return load_record(json.dumps(document), runtime="process", directory="")


def test_every_format_has_a_stored_cluster():
    assert {read_stored_record(archive)["format_version"] for archive in ARCHIVES} == set(range(1, RECORD_FORMAT + 1))


@every_stored_cluster
def test_a_stored_record_gets_a_value_for_every_field(archive):
    """If this fails for a new field, give it the value in `runtimes/migrations.py` that stored clusters have."""
    migrated = migrate_record(read_stored_record(archive))
    assert migrated["spec"].keys() == identity_fields(ClusterSpec()).keys()
    if migrated["announcement"]:
        assert migrated["announcement"].keys() == {field.name for field in fields(Announcement)}


@every_stored_cluster
def test_a_stored_record_is_rewritten_in_the_current_format_without_a_loss(archive):
    document = read_stored_record(archive)
    record = load(document)
    rewritten = json.loads(record_to_json(record))
    migrated = migrate_record(document)
    assert rewritten["format_version"] == RECORD_FORMAT
    assert rewritten == {key: migrated[key] for key in rewritten}
    assert load(rewritten) == record
    assert not spec_differences(spec_from_record(record), record, explicit={"mode", "nodes", "settings", "modules"})


def test_omitted_fields_mean_a_plain_cluster():
    record = load(stored("6cdf782-plain"))
    spec = spec_from_record(record)
    assert not spec.insecure
    assert (spec.mode, spec.bind, spec.modules, spec.sentinel_count) == ("cluster", None, (), 0)
    assert (record.sources, record.allow_eviction, record.working_directory) == (None, False, "")
    assert (record.state.faults, record.state.loading, record.state.two_passwords) == ((), None, False)


def test_a_module_moves_from_the_settings_to_the_modules():
    spec = spec_from_record(load(stored("6cdf782-protected")))
    assert (spec.modules, spec.settings) == (("/proc/self/cwd/../../../tiny.so",), {"maxmemory": "64mb"})


def test_same_port_becomes_client_address():
    record = load(stored("6cdf782-containers"))
    assert (record.spec["announce"], record.announcement.strategy) == ("client-address", "client-address")
    assert record.announcement.name == "localhost"


def test_the_labels_of_nodes_may_have_different_formats():
    """A node was added to a stored cluster, whose network and record volumes were then pruned."""
    old = stored("f1dcc97-containers")
    current = json.loads(record_to_json(load(old)))
    members = [
        {RECORD: json.dumps(document), NODE: node["name"], MEMBER: json.dumps(node)}
        for document, node in [(current, current["nodes"][2]), (old, old["nodes"][0]), (old, old["nodes"][1])]
    ]
    assert read_record(None, members).nodes == load(old).nodes


@pytest.mark.parametrize(
    ("seconds_earlier", "machine", "has_exited"),
    [(0, platform.node(), False), (60, platform.node(), True), (60, "elsewhere", False)],
    ids=["running", "its PID was reused", "on another machine"],
)
def test_an_owner_with_a_start_time_in_seconds(seconds_earlier, machine, has_exited):
    owner = {"pid": os.getpid(), "started": psutil.Process().create_time() - seconds_earlier, "machine": machine}
    record = load(stored("6cdf782-plain") | {"owner": owner})
    assert has_owner_exited(record.owner) == has_exited
    assert load(json.loads(record_to_json(record))).owner == record.owner


def test_a_password_that_was_stored_with_its_byte_order_mark():
    marked = "\N{BYTE ORDER MARK}secret"
    assert password_as_stored("secret", [marked, ""]) == marked
    assert password_as_stored("secret", ["secret", marked]) == "secret"
    assert password_as_stored("other", [marked, ""]) == "other"
    assert password_as_stored(None, [marked, ""]) is None


def test_a_newer_format_is_refused():
    with pytest.raises(ValueError, match=f"a newer valkey-bootstrap wrote it, in format {RECORD_FORMAT + 1}"):
        load({"format_version": RECORD_FORMAT + 1})


def test_nothing_is_filled_into_a_record_of_the_current_format():
    document = json.loads(record_to_json(load(stored("6cdf782-plain"))))
    del document["spec"]["mode"]
    with pytest.raises(ValueError, match=r"not a cluster record.*mode"):
        load(document)
