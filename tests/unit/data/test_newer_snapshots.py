"""The types of newer servers are read, and unknown ones are named. `VALUES` are dumps of Redis 8.6.2 and 8.8.0."""

from types import SimpleNamespace

import anycrc
import pytest

from tests.support.snapshots import RECORDINGS
from valkey_bootstrap.data.rdb_reader import first_listpack_number
from valkey_bootstrap.data.small_keys import FAST_PATH_MIN_BYTES
from valkey_bootstrap.data.snapshot import Snapshot, UnsupportedData
from valkey_bootstrap.data.snapshot_summary import scan_snapshot
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.transfer.batches import BatchReader
from valkey_bootstrap.operations.transfer.save import Saved, _finalize_backup
from valkey_bootstrap.operations.transfer.target_checks import LoadTarget, prepare_for_target
from valkey_bootstrap.planning.site import ServerInfo
from valkey_bootstrap.planning.slots import SLOTS

ID = "0000000000000001" * 2
TIME = "259ff2b3a2010000"
ENTRIES = f"0110{ID}1d1d0000000a000101000101018161020001020100010001816202" + "0401ff" + "0101010101000001"
PRODUCERS = "40644064" + "01" + "027031" + "01" + "03696431" + "81000001a2b3f29ca7" + "00" + "0100"
GROUP = f"01016701010101{ID}{TIME}01010163{TIME}{TIME}"
VALUES = {
    "a stream of 8.6": (26, f"{ENTRIES}{GROUP}01{ID}{PRODUCERS}"),
    "a stream with a released entry": (27, f"{ENTRIES}{GROUP}0001{ID}{PRODUCERS}"),
    "an array": (28, "0300" + "00030568656c6c6f" + "05010c00000000000000" + "0602000000000000f83f"),
    "an array with a next index": (28, "020101" + "00030178" + "01000179"),
}


def snapshot_file(tmp_path, magic, *records):
    path = tmp_path / "dump.part"
    path.write_bytes(magic + b"\xfe\x00" + b"".join(records) + b"\xff" + bytes(8))
    return path


def open_snapshot(path, **options):
    with path.open("rb") as file:
        return Snapshot(path.name, file, **options)


def key_names(path):
    return [key.name for key in open_snapshot(path).read_keys()]


@pytest.mark.parametrize("name", VALUES)
def test_the_end_of_a_value_is_found(tmp_path, name):
    kind, value = VALUES[name]
    path = snapshot_file(tmp_path, b"REDIS0014", bytes([kind]) + b"\x01a" + bytes.fromhex(value), b"\x00\x01b\x01x")
    assert key_names(path) == [b"a", b"b"]


@pytest.mark.parametrize("is_streamed", [False, True])
@pytest.mark.parametrize("name", RECORDINGS)
def test_a_recorded_key_is_sent_as_its_server_expects(tmp_path, monkeypatch, name, is_streamed):
    if is_streamed:
        monkeypatch.setattr("valkey_bootstrap.operations.transfer.batches.CHUNK_SIZE", 0)
    path = tmp_path / "dump.rdb"
    path.write_bytes(RECORDINGS[name].snapshot(after=b"\x00\x01b\x01x"))
    assert key_names(path) == [b"a", b"b"]

    reader = BatchReader(["primary"] * SLOTS, replace=False, use_mset=False)
    batch = next(reader.read_batches([open_snapshot(path)]))
    payload = bytes.fromhex(RECORDINGS[name].payload)
    checksum = anycrc.Model("CRC64-REDIS").calc(payload).to_bytes(8, "little")
    assert b"$%d\r\n%b\r\n" % (len(payload + checksum), payload + checksum) in b"".join(batch.packed["primary"])


@pytest.mark.parametrize(
    ("entry", "number"), [("7f", 127), ("c080", 128), ("cfff", 4095), ("f10010", 4096), ("f2008000", 32768)]
)
def test_a_template_id_is_read_in_each_size(entry, number):
    assert first_listpack_number(bytes(6) + bytes.fromhex(entry) + b"\x01\xff") == number


def test_a_hash_without_its_template_is_corruption(tmp_path):
    with pytest.raises(UsageError, match="is damaged"):
        key_names(snapshot_file(tmp_path, b"REDIS0017", b"\x20\x01a\x01\x01v"))


def test_only_the_marked_keys_of_the_chosen_database_are_protected(tmp_path):
    # The file is large enough for runs of small keys, which must not include a protected one.
    others = b"\x00\x01o\x01x" * (FAST_PATH_MIN_BYTES // 5)
    path = snapshot_file(tmp_path, b"REDIS0017", b"\xf1\x00\x01a\x01x", b"\xfe\x01", b"\xf1\x00\x01b\x01x", others)
    summary = scan_snapshot(open_snapshot(path, only_database=1))
    assert [(key.database, key.name) for key in summary.no_evict] == [(0, b"b")]


def test_a_newer_format_with_known_types_is_read(tmp_path):
    assert key_names(snapshot_file(tmp_path, b"VALKEY081", b"\x00\x01b\x01x")) == [b"b"]


@pytest.mark.parametrize(
    ("magic", "kind", "words"),
    [
        (b"VALKEY082", 24, "Valkey data of type 24"),
        (b"VALKEY082", 241, "Valkey data of type 241"),
        (b"VALKEY082", 242, "Valkey data of type 242"),
        (b"REDIS0017", 23, "Redis data of type 23"),
        (b"REDIS0015", 22, "Redis data of type 22"),
        (b"REDIS0010", 246, "Redis 7.0 release candidate"),
        (b"REDIS0014", 243, "module metadata"),
        (b"VCS\x01\x01\x00\x01\x00\x00", 0, "whole-file compression"),
    ],
)
def test_what_is_not_known_is_named_and_still_saved(tmp_path, magic, kind, words):
    path = snapshot_file(tmp_path, magic, bytes([kind]) + b"\x01a\x00")
    with pytest.raises(UnsupportedData, match=words):
        key_names(path)
    with path.open("r+b") as file:
        (reason,) = _finalize_backup(Saved("shop", str(tmp_path), {}, 1, None), {tmp_path / "dump.rdb": file})
    assert words in reason
    assert (tmp_path / "dump.rdb").exists()


def test_keys_of_slots_that_were_being_imported_are_skipped(tmp_path):
    # `b` is in slot 3300.
    importing = b"\xf3\x03job\x01" + b"\x4c\xe4" * 2
    assert key_names(snapshot_file(tmp_path, b"VALKEY080", importing, b"\x00\x01a\x01x", b"\x00\x01b\x01x")) == [b"a"]


def test_an_unknown_byte_in_an_old_format_is_corruption(tmp_path):
    with pytest.raises(UsageError, match="is damaged"):
        key_names(snapshot_file(tmp_path, b"REDIS0011", b"\x40\x01a\x00"))


@pytest.mark.parametrize(
    ("magic", "version", "label"),
    [(b"REDIS0014", (8, 12, 2), 14), (b"REDIS0014", (8, 8, 0), 10), (b"REDIS0012", (8, 12, 2), 10)],
)
def test_redis_8_12_is_told_which_listpacks_it_has_to_convert(tmp_path, magic, version, label):
    snapshot = open_snapshot(snapshot_file(tmp_path, magic, b"\x12\x01a\x01\x02\x03abc"))
    data = SimpleNamespace(snapshots={snapshot: scan_snapshot(snapshot)}, scripts=[])
    prepare_for_target(
        data, LoadTarget(ServerInfo(path="server", flavor="redis", version=version), {}, has_modules=False)
    )
    [batch] = BatchReader(["primary"] * SLOTS, replace=False, use_mset=False).read_batches([snapshot])
    assert b"abc" + label.to_bytes(2, "little") in b"".join(batch.packed["primary"])
