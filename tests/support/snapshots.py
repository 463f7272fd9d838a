"""Builds small snapshots (RDB files) without a server: of strings, or of keys recorded from newer servers."""

from typing import NamedTuple

STRING, MODULE_VALUE, FUNCTION, EXPIRY, DATABASE, END = (bytes([code]) for code in (0, 7, 245, 252, 254, 255))
NO_CHECKSUM = bytes(8)
MAX_6BIT_LENGTH = 63


class Entry(NamedTuple):
    """A key of a snapshot. `expiry` is in milliseconds since 1970, and 0 stands for none."""

    name: str
    value: str = "saved"
    expiry: int = 0
    database: int = 0
    of_module: bool = False


def snapshot(*entries, library="", version=11):
    """Return a snapshot in this version of the format, with the code of a function library if one is given."""
    parts = [b"REDIS%04d" % version]
    if library:
        parts += [FUNCTION, _encode_string(library)]
    for entry in entries:
        parts += [DATABASE, bytes([entry.database])]
        if entry.expiry:
            parts += [EXPIRY, entry.expiry.to_bytes(8, "little")]
        if entry.of_module:
            module_id, end_of_value = b"\x01", b"\x00"
            parts += [MODULE_VALUE, _encode_string(entry.name), module_id, end_of_value]
        else:
            parts += [STRING, _encode_string(entry.name), _encode_string(entry.value)]
    return b"".join([*parts, END, NO_CHECKSUM])


class Recording(NamedTuple):
    """What `save` wrote for the key `a` after the header fields, and what `RESTORE` needs before the checksum."""

    magic: bytes
    records: str
    payload: str

    def snapshot(self, after=b""):
        return self.magic + bytes.fromhex(self.records) + after + END + NO_CHECKSUM


_REDIS = b"REDIS0017"
_ONE_KEY = "fe00fb0100"
_YEAR_2100 = "00d8c32cbb030000"
_PATHS = "02022f7802016601760167c001022f790101660177"
_SMALL_SET = f"{_YEAR_2100}19190000000400816d02f4{_YEAR_2100}09816e020001ff"
_LARGE_SET = f"{_YEAR_2100}0200016e01016d"
_BITMAP = "01c3151e010100e00100043a30000001a00e00102007010700"
_NAMES = "0201660167"
_LISTPACK = "0f0f00000003000001817602817702ff"
RECORDINGS = {
    "path hash": Recording(b"VALKEY081", f"{_ONE_KEY}170161{_PATHS}", f"17{_PATHS}5100"),
    "small expiring set": Recording(_REDIS, f"{_ONE_KEY}220161{_SMALL_SET}", f"22{_SMALL_SET}1100"),
    "large expiring set": Recording(_REDIS, f"{_ONE_KEY}230161{_LARGE_SET}", f"23{_LARGE_SET}1100"),
    "bitmap": Recording(_REDIS, f"{_ONE_KEY}210161{_BITMAP}", f"21{_BITMAP}1100"),
    "protected key": Recording(_REDIS, f"fe00fb0101fc{_YEAR_2100}f10001610178", "0001780900"),
    "small template hash": Recording(
        _REDIS, f"f200{_NAMES}{_ONE_KEY}1e0161{_LISTPACK}", f"1d01{_NAMES}{_LISTPACK}0f00"
    ),
    "large template hash": Recording(_REDIS, f"f201{_NAMES}{_ONE_KEY}2001610101760177", f"1f01{_NAMES}017601770f00"),
}
"""Keys of Valkey 9.2.2 and Redis 8.12.2."""


def _encode_string(text):
    content = text.encode()
    if len(content) <= MAX_6BIT_LENGTH:
        return bytes([len(content)]) + content
    return b"\x80" + len(content).to_bytes(4, "big") + content
