"""On Valkey 9, a node refuses all scripts after one has run a command on two slots. A reset and `doctor` notice it."""

import pytest
import redis

from tests.support.doctor_advice import causes_in, doctor_report, run_suggested_commands
from tests.support.raw_client import ask
from valkey_bootstrap import blocking

pytestmark = pytest.mark.servers

BAD_SCRIPT = ("EVAL_RO", "return redis.call('mget', ARGV[1], ARGV[2])", 0, "a", "b")
GOOD_SCRIPT = ("EVAL_RO", "return redis.call('echo', 'works')", 0)


def break_scripts(port, **login):
    for script in (BAD_SCRIPT, GOOD_SCRIPT):
        with pytest.raises(redis.ResponseError, match=r"non local key|same slot"):
            ask(port, *script, **login)


def test_a_handle_restarts_only_those_nodes_and_keeps_their_settings_and_users(rig, tmp_path):
    (tmp_path / "seed.txt").write_text("SET seed 1\n")
    spec = rig.spec(nodes=4, replicas=1)
    with blocking.cluster(**spec, login="secret", from_=tmp_path / "seed.txt") as cluster, cluster.client() as client:

        def on_all(*command):
            return [ask(node.address.port, *command, password="secret") for node in cluster.nodes]

        cluster.reset()  # later resets take a shorter path
        on_all("CONFIG", "SET", "notify-keyspace-events", "Ex", "min-replicas-to-write", 1, "replica-priority", 7)
        on_all("ACL", "SETUSER", "app", "on", ">other", "~app:*", "+get")
        before = (on_all("CONFIG", "GET", "*"), on_all("ACL", "LIST"))
        run_ids = [info["run_id"] for info in on_all("INFO", "server")]
        client.set("key", "value")
        for node in cluster.nodes[0], cluster.nodes[3]:
            break_scripts(node.address.port, password="secret")

        cluster.reset()

        assert on_all(*GOOD_SCRIPT) == ["works"] * 4
        assert (on_all("CONFIG", "GET", "*"), on_all("ACL", "LIST")) == before
        assert [info["run_id"] in run_ids for info in on_all("INFO", "server")] == [False, True, True, False]
        assert [client.get("seed"), client.get("key")] == [b"1", None]
        assert cluster.status().agreement.layout == cluster.plan.layout


def test_the_command_says_why_it_restarts_a_node(processes):
    processes.ok("--nodes", 1)
    [port] = processes.ports()
    assert "restarting" not in processes.stderr("reset", processes.name)
    assert ask(port, "INFO", "memory")["number_of_cached_scripts"] == 0
    break_scripts(port)
    assert f"restarting {processes.node(0)}: it refuses every command" in processes.stderr("reset", processes.name)
    assert ask(port, *GOOD_SCRIPT) == "works"


def test_a_user_who_may_not_run_scripts_can_still_reset(processes):
    processes.ok("--nodes", 1)
    processes.fill()
    [port] = processes.ports()
    ask(port, "ACL", "SETUSER", "default", "-eval_ro")
    processes.ok("reset", processes.name)
    assert ask(port, "DBSIZE") == 0


def test_the_doctor_names_it_and_its_repair_keeps_the_keys(command):
    created = command.json("--nodes", 6, "--replicas", 1, "--base-port", "auto")
    port = int(created["nodes"][0]["addresses"]["host"].rpartition(":")[2])
    ask(port, "SET", "b", "value")
    break_scripts(port)
    assert causes_in(doctor_report(command)) == {"scripts-refused"}
    run_suggested_commands(command)
    assert [ask(port, *GOOD_SCRIPT), command.ok("cli", "GET", "b")] == ["works", "value\n"]
