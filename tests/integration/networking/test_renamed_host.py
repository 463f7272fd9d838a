"""The host name that containers announce stops resolving, as when a laptop joins another network."""

import pytest

from tests.support.commands.rigs import every_mode
from tests.support.engine.containers import mapped_name

pytestmark = [pytest.mark.servers, pytest.mark.docker, pytest.mark.root]


@pytest.mark.sampled("standalone")
@every_mode
def test_commands_name_the_repair(containers, mode):
    host = f"{containers.name}.invalid"
    repair = f"add `127.0.0.1 {host}` to the hosts file"
    with mapped_name(host):
        assert repair not in containers.stderr("create", "--nodes", 2, "--replicas", 1, "--announce-host", host)
        containers.ok("cli", "SET", "key", "kept")

    assert f"{host} no longer resolves" in containers.json("status")["warnings"][-1]
    containers.ok("stop")
    for command in ("start", "create", "export"):
        stderr = containers.stderr(command)
        assert stderr.count(repair) == 1
        assert "to clients, but" not in stderr
    diagnosis = containers("doctor")
    assert repair in diagnosis.stdout
    assert diagnosis.returncode == (0 if mode == "standalone" else 7)
    with mapped_name(host, "127.0.9.1"):
        assert f"{host} now resolves to 127.0.9.1" in containers.ok("status")

    with mapped_name(host):
        assert repair not in containers.ok("status")
        assert containers.ok("cli", "GET", "key") == "kept\n"
