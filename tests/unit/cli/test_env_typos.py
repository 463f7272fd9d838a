"""Environment variables whose names are mistyped."""

from __future__ import annotations

import click
import pytest

from valkey_bootstrap.cli.app import COMMANDS, cli
from valkey_bootstrap.cli.env_typos import PREFIX, VARIABLES, find_env_typos


def test_the_variables_of_all_commands_are_known() -> None:
    commands = [cli.get_command(click.Context(cli), subcommand) for subcommand in COMMANDS]
    envvars = [each.envvar or () for command in commands if command for each in command.params]
    names = {name for each in envvars for name in ([each] if isinstance(each, str) else each)}
    without_flag = {f"{PREFIX}PASSWORD", f"{PREFIX}PROGRAM", f"{PREFIX}RUN"}
    assert names | without_flag == {f"{PREFIX}{each}" for each in VARIABLES}


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("NODE", "NODES"), ("PORT", "BASE_PORT"), ("CLUSTER", "NAME"), ("SETTINGS", "SET"), ("MODULES", "MODULE"),
        ("TLS_CERTIFICATE", "TLS_CERT"), ("STATEROOT", "STATE_ROOT"), ("SEED", "FROM"),
    ],
)  # fmt: skip
def test_a_mistyped_variable(written: str, meant: str) -> None:
    (warning,) = find_env_typos([PREFIX + written])
    assert warning == f"environment variable {PREFIX}{written} has no effect: did you mean {PREFIX}{meant}?"


def test_other_variables() -> None:
    theirs = [f"{PREFIX}{name}" for name in ("SERVICE_HOST", "SERVICE_PORT", "PORT_6379_TCP_ADDR", "TESTS_REQUIRE")]
    assert not list(find_env_typos([*theirs, f"{PREFIX}NODES", "VALKEY_URL", "NODES"]))
