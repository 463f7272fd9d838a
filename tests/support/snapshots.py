"""Builds small snapshots (RDB files) of strings, without a server."""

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


def _encode_string(text):
    content = text.encode()
    if len(content) <= MAX_6BIT_LENGTH:
        return bytes([len(content)]) + content
    return b"\x80" + len(content).to_bytes(4, "big") + content
