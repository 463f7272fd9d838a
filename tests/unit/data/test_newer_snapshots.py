"""The types of Redis 8 are read, and what is not known is named. The values are dumps of Redis 8.6.2 and 8.8.0."""

import pytest

from valkey_bootstrap.data.snapshot import Snapshot, UnsupportedData
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.operations.transfer.save import Saved, _finalize_backup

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


def key_names(path):
    with path.open("rb") as file:
        return [key.name for key in Snapshot(path.name, file).read_keys()]


@pytest.mark.parametrize("name", VALUES)
def test_the_end_of_a_value_is_found(tmp_path, name):
    kind, value = VALUES[name]
    path = snapshot_file(tmp_path, b"REDIS0014", bytes([kind]) + b"\x01a" + bytes.fromhex(value), b"\x00\x01b\x01x")
    assert key_names(path) == [b"a", b"b"]


def test_a_newer_format_with_known_types_is_read(tmp_path):
    assert key_names(snapshot_file(tmp_path, b"VALKEY081", b"\x00\x01b\x01x")) == [b"b"]


@pytest.mark.parametrize(
    ("magic", "kind", "words"),
    [
        (b"VALKEY081", 23, "Valkey data of type 23"),
        (b"VALKEY081", 24, "Valkey data of type 24"),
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
