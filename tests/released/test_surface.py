"""Whatever a released version offered is still there. `add` stores what a new release offers."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.released.surface import PARTS, session
from tests.released.surface.internal import without_members
from tests.released.surface.pins import RELEASES, accepted, offered
from tests.released.surface.words import additions, breaks, collect, parse
from tests.support.commands import prefork
from tests.support.engine.containers import ready_engine
from tests.support.paths import PROJECT
from tests.support.prerequisites import require_root
from tests.support.tls import server_with_tls


def broken(part: str) -> dict[str, list[str]]:
    """Return what no longer works as it did, by release and subject."""
    assert any(offered(release, part) for release in RELEASES), f"no release has the part {part}"
    today = collect(PARTS[part](PROJECT))
    breakages = {}
    for release in RELEASES:
        for subject, words in breaks(offered(release, part), today).items():
            if unexplained := words - accepted(release, part, subject):
                breakages[f"{release}: {subject}"] = sorted(unexplained)
    return breakages


@pytest.fixture(autouse=True)
def forked_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session, "run_command", prefork.run)


@pytest.fixture
def server_on_the_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(Path(server_with_tls("valkey-9.1")).parent), prepend=os.pathsep)


@pytest.mark.parametrize("part", ["names", "flags", "plugin", "action", "codes"])
def test_what_the_source_offers(part):
    assert broken(part) == {}


@pytest.mark.core
@pytest.mark.servers
def test_values_of_the_api(server_on_the_path):
    assert broken("values") == {}


@pytest.mark.core("results")
@pytest.mark.servers
@pytest.mark.slow
@pytest.mark.parametrize(
    "part", ["results", "arguments", "connections", "project", "selection", "plans", "reuse", "run-reuse"]
)
def test_results_of_commands(server_on_the_path, part):
    assert broken(part) == {}


@pytest.mark.core
@pytest.mark.servers
@pytest.mark.slow
@pytest.mark.xdist_group("surface-modes")
@pytest.mark.parametrize("mode", ["standalone", "sentinel"])
def test_results_of_commands_without_cluster_mode(server_on_the_path, mode):
    assert broken(mode) == {}


@pytest.mark.core
@pytest.mark.servers
@pytest.mark.docker
@pytest.mark.root
@pytest.mark.slow
def test_results_of_commands_for_containers():
    require_root()
    ready_engine()
    assert broken("containers") == {}


@pytest.mark.parametrize("release", RELEASES)
def test_the_json_of_every_command_is_pinned(release):
    commands = {subject.removeprefix("$ "): words for subject, words in offered(release, "flags").items()}
    with_json = {name for name, words in commands.items() if "--output=json" in words} - {"ls", "rm", "top"}
    results = offered(release, "results") | offered(release, "containers")
    assert with_json - {subject for subject, words in results.items() if "exit=0" in words} == set()


def test_internal_members_are_not_pinned():
    described = """\
Record: .name .state .state:str .states hash
Record(): 1:name 2:state !state name= state= state=None
Record.state(): plain
Record.state.faults[]: .kind
Status: .state
"""
    pinned = "Record: .name .states hash\nRecord(): 1:name !state name=\nStatus: .state"
    assert without_members(parse(described), {"Record": "state"}) == parse(pinned)


def test_a_release_pins_only_what_it_adds():
    earlier = [parse("same(): !a a=\nwider(): !a a=\nlaxer(): !a a="), parse("same(): !a b=")]
    release = parse("same(): !a a= b=\nwider(): !a a= b=\nlaxer(): a=\nnew():")
    pin = additions(release, earlier)
    assert pin == parse("wider(): !a b=\nlaxer():\nnew():")
    assert breaks(pin, release) == {}
    assert breaks(pin, earlier[0]) == parse("wider(): b=\nlaxer(): !a\nnew(): (all)")
