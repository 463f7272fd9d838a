"""Environment variables whose names are mistyped."""

from __future__ import annotations

import click
import pytest

from valkey_bootstrap.cli.app import COMMANDS, cli
from valkey_bootstrap.cli.env_typos import PREFIX, VARIABLES, refuse_env_typos
from valkey_bootstrap.errors import UsageError


def test_the_variables_of_all_commands_are_known() -> None:
    commands = [cli.get_command(click.Context(cli), subcommand) for subcommand in COMMANDS]
    envvars = [each.envvar or () for command in commands if command for each in command.params]
    names = {name for each in envvars for name in ([each] if isinstance(each, str) else each)}
    without_flag = {f"{PREFIX}{each}" for each in ("PASSWORD", "PASSWORD_OPTIONAL", "PROGRAM", "REPORTS", "RUN")}
    assert names | without_flag == {f"{PREFIX}{each}" for each in VARIABLES}


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("NODE", "NODES"), ("PORT", "BASE_PORT"), ("CLUSTER", "NAME"), ("SETTINGS", "SET"), ("MODULES", "MODULE"),
        ("TLS_CERTIFICATE", "TLS_CERT"), ("STATEROOT", "STATE_ROOT"), ("SEED", "FROM"),
        ("PASWORD", "PASSWORD"), ("PASS", "PASSWORD"), ("password", "PASSWORD"),
    ],
)  # fmt: skip
def test_a_mistyped_variable(written: str, meant: str) -> None:
    with pytest.raises(UsageError, match=f"unknown environment variable {PREFIX}{written}") as caught:
        refuse_env_typos({PREFIX + written: "1"})
    assert f"did you mean {PREFIX}{meant}?" in caught.value.cli_hint


@pytest.mark.parametrize("name", ["VALKEY_BOOSTRAP_PASSWORD", "VALKEYBOOTSTRAP_PASSWORD", "valkey_bootstrap_password"])
def test_a_mistyped_prefix(name):
    with pytest.raises(UsageError, match=name) as caught:
        refuse_env_typos({name: "sesame"})
    assert f"did you mean {PREFIX}PASSWORD?" in caught.value.cli_hint


def test_other_variables() -> None:
    names = ("SERVICE_HOST", "SERVICE_PORT", "PORT_6379_TCP_ADDR", "TESTS_REQUIRE", "BIN", "PATH", "VERSION", "NODES")
    environment = dict.fromkeys([*(PREFIX + name for name in names), "VALKEY_PASSWORD", "KAFKA_BOOTSTRAP_SERVER"], "1")
    environment[f"{PREFIX}SENTINEL_SERVICE_PORT"] = "26379"
    environment |= {f"{PREFIX}PORT": "tcp://10.0.0.1:6379", f"{PREFIX}NODE": ""}
    assert refuse_env_typos(environment) is None
