"""How the binary of a server is found, and its modules."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.support.prerequisites import find_server
from valkey_bootstrap import blocking
from valkey_bootstrap.planning.build import build_plan
from valkey_bootstrap.planning.site import Host, Site
from valkey_bootstrap.planning.spec import ClusterSpec
from valkey_bootstrap.runtimes import binaries
from valkey_bootstrap.runtimes.binaries import parse_version_output
from valkey_bootstrap.runtimes.records import dump_record, load_record, spec_differences


@pytest.fixture
def server(tmp_path: Path) -> Path:
    server = tmp_path / "valkey-server"
    server.write_text("#!/bin/sh\necho Valkey server v=9.1.0 sha=0\n")
    server.chmod(0o755)
    return server


def test_a_relative_path_is_recorded_as_an_absolute_one(server: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(server.parent)
    info = binaries.find_server("./valkey-server")
    assert info.path == str(server)
    plan = build_plan(ClusterSpec(server="./valkey-server"), Site("process", (Host("here"),), info))
    record = load_record(dump_record(plan, created_at="", owner={}), runtime="process", directory="")
    assert spec_differences(plan.spec, record) == {}


def test_a_server_in_an_image_with_modules_gets_them(
    server: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    modules = tmp_path / "modules"
    modules.mkdir()
    for name in ("libsearch.so", "libjson.so", "notes.txt"):
        (modules / name).touch()
    monkeypatch.setattr(binaries, "MODULES", (str(modules),))
    assert binaries.find_server(str(server)).modules == (), "other servers have a folder of this name, too"
    (tmp_path / binaries.BUNDLE_ENTRYPOINT).touch()
    assert binaries.find_server(str(server)).modules == (f"{modules}/libjson.so", f"{modules}/libsearch.so")


def test_valkey_7_2_does_not_say_its_name():
    assert parse_version_output("Server v=7.2.7 sha=00000000:0 malloc=libc bits=64 build=65f5") == ("valkey", (7, 2, 7))
    assert parse_version_output("Other Server v=7.2.7") is None


@pytest.mark.parametrize(
    ("variables", "lc_all"),
    [
        ({"LANG": "xx_YY.UTF-8"}, "C"),
        ({"LANG": "POSIX", "LC_COLLATE": "xx_YY"}, "C"),
        ({"LC_ALL": "xx_YY"}, "C"),
        ({"LANG": "xx_YY", "LC_ALL": "POSIX"}, "POSIX"),
        ({"LANG": "en_US.UTF-8" if sys.platform == "darwin" else "C.UTF-8", "LC_TIME": "xx_YY"}, ""),
    ],
)
def test_only_a_missing_locale_is_replaced(monkeypatch, variables, lc_all):
    for name, value in ({"LC_ALL": "", "LC_COLLATE": ""} | variables).items():
        monkeypatch.setenv(name, value)
    assert binaries.server_environment()["LC_ALL"] == lc_all


@pytest.mark.servers
def test_a_server_starts_without_the_locale(monkeypatch, tmp_path):
    monkeypatch.setenv("LC_ALL", "xx_YY.UTF-8")
    with (
        blocking.cluster(
            mode="standalone", runtime="process", server=find_server("valkey-8.1"), state_root=tmp_path
        ) as cluster,
        cluster.client() as client,
    ):
        assert client.ping()
