"""Which seed data has commands. Only data without any can be completed by repeating `create`."""

import gzip
import os

import pytest

from valkey_bootstrap.data.file_types import may_have_commands


@pytest.mark.parametrize("packed", [False, True])
@pytest.mark.parametrize(("name", "content", "expected"), [("a.rdb", b"REDIS0011", False), ("A.TXT", b"SET a 1", True)])
def test_a_file_and_its_directory(tmp_path, name, content, expected, packed):
    file = tmp_path / (f"{name}.gz" if packed else name)
    file.write_bytes(gzip.compress(content) if packed else content)
    assert may_have_commands(str(file)) == may_have_commands(str(tmp_path)) == expected


def test_pipes_and_servers_are_not_read(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    assert not may_have_commands(str(tmp_path / "pipe"))
    assert not may_have_commands("127.0.0.1:6379")
