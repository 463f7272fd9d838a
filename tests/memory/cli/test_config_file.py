"""One configuration file names the cluster and its data for all commands."""

import re

import click
import pytest

from valkey_bootstrap import blocking
from valkey_bootstrap.cli.app import COMMANDS, cli
from valkey_bootstrap.config.config_file import ConfigFile
from valkey_bootstrap.operations.lookup.enclosing_run import RunCluster


@pytest.fixture
def file(tmp_path):
    project = tmp_path / "project"
    project.mkdir()
    (project / "seed.txt").write_text("SET seed 1\n")
    (project / "valkey.toml").write_text('name = "shop"\nnodes = 3\nfrom = "seed.txt"\n')
    return project / "valkey.toml"


def names(command):
    return command.ok("list", "--quiet").split()


def test_every_command_that_takes_a_cluster_takes_the_file():
    for subcommand in COMMANDS:
        flags = {flag for param in cli.get_command(click.Context(cli), subcommand).params for flag in param.opts}
        assert ("--config" in flags) == ("--cluster" in flags), subcommand


def test_the_file_says_which_cluster_and_which_data(command, file):
    command.ok("create", "other", "--nodes", 1)
    assert "Ran 1 command" in command("create", "--config", file).stderr
    assert command.json("status", "--config", file)["name"] == "shop"
    assert command.json("status", "other", "--config", file)["name"] == "other"
    (file.parent / "more.txt").write_text("SET more 1\n")
    file.write_text('name = "shop"\nfrom = ["seed.txt", "more.txt"]\n')
    assert command.json("reset", "--config", file)["sources"] == [
        str(file.parent / "seed.txt"),
        str(file.parent / "more.txt"),
    ]
    command.ok("delete", "--config", file)
    assert names(command) == ["other"]


def test_a_flag_replaces_the_data_of_the_file(command, file, tmp_path):
    (tmp_path / "own.txt").write_text("SET own 1\n")
    command.ok("create", "--config", file, "--from", tmp_path / "own.txt")
    assert command.json("reset", "shop")["sources"] == [str(tmp_path / "own.txt")]


def test_the_variable_of_the_file_counts_only_for_new_clusters(command, file, monkeypatch):
    command.ok("create", "other", "--nodes", 1)
    monkeypatch.setenv("VALKEY_BOOTSTRAP_CONFIG", str(file))
    assert command.json("status")["name"] == "other"
    assert "(which-cluster)" in command.fails(2, "reset")


def test_nothing_is_deleted_if_the_file_may_mean_another_cluster(command, file, monkeypatch):
    command.ok("create", "--nodes", 1)
    file.write_text('nmae = "shop"\n')
    assert "did you mean name?" in command.fails(2, "delete", "--config", file)
    file.write_text('name = "shop"\n')
    monkeypatch.setenv("VALKEY_BOOTSTRAP_NAME", "valkey")
    assert "(which-cluster)" in command.fails(2, "delete", "--config", file)
    assert names(command) == ["valkey"]


def test_servers_among_the_sources_stay_as_they_are(file):
    file.write_text('from = ["db:6379", "redis://db/1", "/seed.rdb", "../seed.txt"]\n')
    assert ConfigFile.read(file).sources == ("db:6379", "redis://db/1", "/seed.rdb", f"{file.parent}/../seed.txt")


@pytest.mark.parametrize("value", ["1", '""', '["a", 2]', "{ a = 1 }"])
def test_from_must_be_a_string(command, file, value):
    file.write_text(f"from = {value}\n")
    assert "(bad-config)" in command.fails(2, "create", "--config", file)


def test_an_exported_file_follows_it_and_says_what_it_omits(command, file):
    done = command("export", "--format", "compose", "--config", file)
    assert "  shop:" in done.stdout
    assert "NODES: 3" in done.stdout
    assert "have no effect here: from" in done.stderr


def test_under_run_the_file_selects_no_other_cluster(command, file, monkeypatch):
    command.ok("create", "--config", file)
    command.ok("create", "tests", "--config", file)
    created_at = blocking.clusters(runtime="process")[1].created_at
    (variable,) = RunCluster("tests", "process", "/", created_at, temporary=True, run_pid=1).as_env().items()
    monkeypatch.setenv(*variable)
    assert '`run` is using the cluster "tests"' in command.fails(2, "reset", "--config", file)
    file.write_text("nodes = 3\n")
    monkeypatch.setenv("VALKEY_BOOTSTRAP_NAME", "shop")
    assert command.json("reset", "--config", file)["name"] == "tests"


@pytest.mark.parametrize("name", ["set", "sentinel-set", "no-publish"])
def test_the_hint_for_a_field_that_is_spelled_like_its_flag_works(command, file, name):
    file.write_text(f"{name} = 1\n")
    message = command.fails(2, "create", "--config", file)
    assert f"valkey.toml`, {name}: no such field" in message
    file.write_text(re.search("write `(.*)`", message)[1])
    assert ConfigFile.read(file).as_arguments({"mode": "sentinel"})


def test_a_bad_value_is_named_as_the_user_wrote_it(command, file):
    file.write_text('base-port = "high"\nnodes = 3\n')
    message = command.fails(2, "create", "--config", file, "--nodes", "many")
    assert "valkey.toml`, base-port: " in message
    assert "--nodes: " in message


def test_a_second_file_is_refused(command, file):
    for subcommand in ("create", "status", "delete"):
        assert "takes only one file" in command.fails(2, subcommand, "--config", "first.toml", "--config", file)
        command.ok(subcommand, "--config", file, "--config", file)


@pytest.mark.parametrize("setting", ["syslog-ident", "loadmodule /json.so"])
def test_the_escapes_in_a_value_must_be_utf8(command, tmp_path, setting):
    file = tmp_path / "valkey.conf"
    file.write_text(f'hz 20\n{setting} "caf\\xe9"\n')
    assert "line 2: the escapes in a value are not UTF-8" in command.fails(2, "--config", file, "--dry-run")
