"""`rename-command` in a server's configuration file."""

import pytest
import redis

from tests.support.commands.rigs import every_mode
from valkey_bootstrap.planning.renamed_commands import NEEDED_COMMANDS, recorded_command_problems

pytestmark = pytest.mark.servers

SEED = "SET a 1\nSET b 2 EX 9999\nHMSET h f v\nRPUSH l x\nSADD s x\nZADD z 1 x\nXADD t * f v\nXGROUP CREATE t g 0\n"


def is_accepted(name):
    return not list(recorded_command_problems(f'{name} ""'))


@pytest.mark.sampled("cluster", "sentinel")
@every_mode
def test_the_tool_works_with_only_the_commands_that_it_needs(processes, tmp_path):
    processes.ok("--nodes", 1)
    with redis.Redis(port=processes.ports()[0], decode_responses=True) as client:
        known = {name.upper() for name in client.command_list() if "|" not in name}
    processes.ok("delete")
    config, seed = tmp_path / "valkey.conf", tmp_path / "seed.txt"
    config.write_text("".join(f'rename-command {name} ""\n' for name in known - NEEDED_COMMANDS if is_accepted(name)))
    seed.write_text(SEED)

    processes.ok("--nodes", 2, "--replicas", 1, "--config", config, "--from", seed)
    assert "warning" not in processes.stderr("save", tmp_path / "backup")
    processes.ok("reset", processes.name, "--from", tmp_path / "backup")
    processes.ok("set", "--generate-password")
    processes.ok("failover", 1)
    if processes.mode == "cluster":
        processes.ok("scale", "--nodes", 4, "--replicas", 1)
    assert "manually" not in processes.stderr("restart")
    processes.ok("doctor")
    assert processes.ok("cli", "DBSIZE").split() == ["7"]
    assert "unknown command" in processes("call", "KEYS", "*").stdout
    processes.error(2, "bad-setting", "set", 'rename-command=GETDEL ""')
