"""`reset` brings back the data that a cluster was created from, and deletes nothing if it cannot."""

from unittest.mock import Mock

import anyio
import pytest

from valkey_bootstrap import BootstrapError, UsageError, blocking
from valkey_bootstrap.operations.transfer.sources import Sources


@pytest.fixture
def seed(tmp_path):
    file = tmp_path / "seed.txt"
    file.write_text("SET seed 1\n")
    return file


def keys(command):
    nodes = command.servers.simulation.nodes.values()
    return {key for node in nodes for key in node.data.get("db0", ())}


def test_it_reads_the_sources_again_from_any_directory(command, seed, monkeypatch):
    monkeypatch.chdir(seed.parent)
    command.ok("create", "shop", "--nodes", 3, "--from", "seed.txt")
    command.fill()
    seed.write_text("SET newer 1\n")
    monkeypatch.chdir("/")
    assert command.json("reset", "shop")["sources"] == [str(seed)]
    assert keys(command) == {"newer"}


def test_what_scale_and_set_have_changed_stays(command, seed):
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    command.ok("scale", "--nodes", 4)
    command.ok("set", "timeout=300")
    command.fill()
    command.ok("reset", "shop")
    assert keys(command) == {"seed"}
    assert [bool(node["slots"]) for node in command.json("status")["nodes"]] == [True] * 4
    assert command.json("set")["settings"]["timeout"] == "300"


def test_other_data_counts_only_once(command, seed, tmp_path):
    (tmp_path / "other.txt").write_text("SET other 1\n")
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    for flags, expected in ((("--from", tmp_path / "other.txt"), {"other"}), (("--empty",), set()), ((), {"seed"})):
        command.ok("reset", "shop", *flags)
        assert keys(command) == expected


@pytest.mark.parametrize("get_handle", [blocking.attach, blocking.create])
def test_a_handle_without_seed_data_of_its_own_loads_the_recorded_data(command, seed, tmp_path, get_handle):
    (tmp_path / "other.txt").write_text("SET other 1\n")
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    cluster = get_handle("shop", runtime="process")
    for source, expected in ((None, {"seed"}), ((), set()), (tmp_path / "other.txt", {"other"}), (None, {"seed"})):
        command.fill()
        cluster.reset(from_=source)
        assert keys(command) == expected


def test_a_handle_reads_the_recorded_data_again_until_it_has_loaded_it(command, seed):
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    cluster = blocking.attach("shop", runtime="process")
    seed.unlink()
    with pytest.raises(UsageError, match="cannot be read") as raised:
        cluster.reset()
    assert "`from_=()` for no data" in raised.value.hint
    assert keys(command) == {"seed"}
    seed.write_text("SETT seed 1\n")
    with pytest.raises(BootstrapError, match="SETT"):
        cluster.reset()
    seed.write_text("SET newer 1\n")
    cluster.reset()
    assert keys(command) == {"newer"}


def test_a_cluster_that_was_created_empty_needs_no_flag(command):
    command.ok("create", "shop", "--nodes", 3)
    command.fill()
    command.ok("reset", "shop")
    assert keys(command) == set()


@pytest.mark.parametrize("words", [(), ("127.0.0.1:6379",)])
def test_only_its_name_says_which_cluster(command, monkeypatch, words):
    command.ok("create", "shop", "--nodes", 3)
    command.fill()
    monkeypatch.setenv("VALKEY_BOOTSTRAP_NAME", "shop")
    assert "(which-cluster)" in command.fails(2, "reset", *words)
    assert command.kept()


def test_a_source_that_is_gone_loses_no_key(command, seed):
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    seed.unlink()
    error = command.fails(2, "reset", "shop")
    assert "`valkey-bootstrap reset shop --from SOURCE`" in error
    assert "`valkey-bootstrap reset shop --empty`" in error
    assert keys(command) == {"seed"}
    assert not command.json("status")["unfinished"]


def test_a_reset_that_is_killed_leaves_no_cluster_that_seems_ready(command, seed):
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    assert command.killed_after(9, "reset", "shop")
    assert "not fully loaded" in command.json("status")["unfinished"]
    assert f"`valkey-bootstrap reset shop --from={seed}`" in command.fails(4, "create", "shop", "--from", seed)
    command.ok("reset", "shop")
    assert (keys(command), bool(command.json("status")["unfinished"])) == ({"seed"}, False)


def test_commands_that_no_server_can_check_lose_no_key(command, seed):
    command.ok("create", "shop", "--nodes", 3, "--from", seed)
    for server in command.servers:
        server.refuse(("CLUSTER",), "NOPERM this user has no permissions")
    seed.write_text("STE mistyped 1\n")
    error = command.fails(5, "reset", "shop")
    assert "`valkey-bootstrap reset shop --empty`" in error
    assert keys(command) == {"seed"}


def test_only_a_repair_surveys_the_machine(command, seed, monkeypatch):
    command.ok("create", "shop", "--nodes", 2, "--replicas", 1, "--from", seed)
    survey = Mock(wraps=command.runtime.survey)
    monkeypatch.setattr(command.runtime, "survey", survey)
    command.ok("reset", "shop")
    assert (keys(command), survey.called) == ({"seed"}, False)
    blocking.attach("shop", runtime="process").reset()
    assert (keys(command), survey.called) == ({"seed"}, False)
    command.ok("stop", "--node", 1)
    blocking.attach("shop", runtime="process").reset()
    command.ok("status", "--exit-code")


@pytest.mark.parametrize("subcommand", ["create", "reset"])
def test_reading_the_seed_data_does_not_use_up_the_timeout(command, seed, monkeypatch, subcommand):
    open_sources = Sources._open

    async def open_slowly(*args):
        await anyio.sleep(600)
        return await open_sources(*args)

    if subcommand == "reset":
        command.ok("create", "shop", "--nodes", 6)
        command.ok("stop", "shop", "--node", "shop3")
    monkeypatch.setattr(Sources, "_open", open_slowly)
    command.ok(subcommand, "shop", "--from", seed, "--timeout", 60)
    assert keys(command) == {"seed"}


def test_a_recorded_source_in_another_encoding_gets_its_own_hint(command, seed):
    command.ok("create", "shop", "--nodes", 1, "--from", seed)
    seed.write_text("SET newer 1\n", encoding="utf-16")
    assert "hint: save it as UTF-8" in command.fails(2, "reset", "shop")
    assert keys(command) == {"seed"}
