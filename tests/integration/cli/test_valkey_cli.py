"""The manual has a row for every command and option of `valkey-cli --cluster`, and each equivalent works."""

from __future__ import annotations

import re
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import redis

from tests.support.commands.real import Command
from tests.support.commands.timing import FAILOVER_TIMEOUT
from tests.support.external_servers import ExternalServer, ExternalServers
from tests.support.paths import PROJECT
from tests.support.raw_client import ClusterNodesLine, ask, nodes_known_to, setting
from tests.support.waiting import until

# One cluster, and the rows in their order.
pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("valkey-cli")]

PAGE = PROJECT / "docs/reference/valkey-cli.md"
PROGRAM = "valkey-bootstrap "
KEYS = 200


def read_rows() -> dict[str, list[str]]:
    """First cell -> the commands of the second one."""
    rows = re.findall(r"^\| `([^`]+)` \| ([^|]+) \|", PAGE.read_text(), re.MULTILINE)
    return {there: re.findall(r"`([^`]+)`", here) for there, here in rows if not there.startswith("valkey-cli")}


ROWS = read_rows()


@dataclass
class CliHarness:
    """Servers for the addresses of the page, and valkey-cli, which checks the results."""

    command: Command
    servers: ExternalServers
    cli: str
    there: dict[str, ExternalServer] = field(default_factory=dict)

    def server(self, port: str | int) -> ExternalServer:
        """The server for a port of the page."""
        if str(port) not in self.there:
            self.there[str(port)] = self.servers.start("repl-diskless-sync-delay", "0")
        return self.there[str(port)]

    def with_real_addresses(self, text: str) -> str:
        """Replace the addresses of the page by those of running servers."""
        text = text.replace("DIR", str(self.command.root.parent / "saved"))
        return re.sub(r"127\.0\.0\.1:(70\d\d)", lambda match: self.server(match[1]).address, text)

    def run(self, row: str) -> list[subprocess.CompletedProcess[str]]:
        """Run the commands of a row as they are printed."""
        assert all(line.startswith(PROGRAM) for line in ROWS[row]), ROWS[row]
        done = [self.command(*shlex.split(self.with_real_addresses(line))[1:]) for line in ROWS[row]]
        for each in done:
            assert "Traceback" not in each.stderr, each.stderr
        return done

    def ok(self, row: str) -> list[str]:
        """Run the commands of a row, which must succeed. Return their outputs."""
        done = self.run(row)
        assert [each.returncode for each in done] == [0] * len(done), [each.stderr for each in done]
        return [each.stdout for each in done]

    def ask(self, *args: str) -> str:
        """Run a command of `valkey-cli --cluster`, and return its output."""
        return subprocess.run(
            [self.cli, "--cluster", args[0], self.server(7001).address, *args[1:]],
            capture_output=True, text=True, timeout=60, check=False,
        ).stdout  # fmt: skip

    def check(self) -> str:
        """Run `valkey-cli --cluster check`, which must find no error. Return its output."""
        output = self.ask("check")
        assert "[OK] All nodes agree about slots configuration." in output, output
        assert "[OK] All 16384 slots covered." in output, output
        assert "[WARNING]" not in output, output
        return output

    def owned(self, port: str | int) -> int:
        """The number of slots that the first server shows for a server."""
        return len(self.slots(port))

    def slots(self, port: str | int) -> set[int]:
        """The slots that the first server shows for a server."""
        pairs = (text.partition("-") for text in self.line(port).slots)
        return {slot for first, _, last in pairs for slot in range(int(first), int(last or first) + 1)}

    def line(self, port: str | int) -> ClusterNodesLine:
        """The server's line in the first one's CLUSTER NODES."""
        there = self.server(port).port
        (entry,) = [line for line in nodes_known_to(self.server(7001).port).values() if line.port == there]
        return entry


@pytest.fixture(scope="module")
def world(shared_command: Command, tmp_path_factory: pytest.TempPathFactory, valkey_cli: str) -> Iterator[CliHarness]:
    """The cluster of the row about `create`, with some keys."""
    servers = ExternalServers(tmp_path_factory.mktemp("servers"))
    try:
        harness = CliHarness(shared_command, servers, valkey_cli)
        harness.ok("create --cluster-replicas")
        with redis.RedisCluster(port=harness.server(7001).port, host="127.0.0.1") as client:
            for number in range(KEYS):
                client.set(f"key{number}", number)
        yield harness
    finally:
        servers.close()


@pytest.fixture
def cluster(world: CliHarness) -> Iterator[CliHarness]:
    """The same cluster. Before and after each test it must be healthy, and keep all its keys."""
    world.check()
    yield world
    world.check()
    with redis.RedisCluster(port=world.server(7001).port, host="127.0.0.1") as client:
        assert [client.get(f"key{number}") for number in range(KEYS)] == [b"%d" % number for number in range(KEYS)]


def test_the_table_has_every_command_and_option_and_no_other(valkey_cli: str) -> None:
    done = subprocess.run([valkey_cli, "--cluster", "help"], capture_output=True, text=True, check=False)
    in_help, command = set(), ""
    for line in done.stdout.partition("\n\n")[0].splitlines()[1:]:
        if match := re.match(r"  (\S+)", line):
            in_help.add(command := match[1])
        elif match := re.match(r"\s+(--\S+)", line):
            in_help.add(f"{command} {match[1]}")
    assert set(ROWS) == in_help


def test_every_row_with_a_command_is_run_below() -> None:
    source = Path(__file__).read_text()
    assert [row for row, commands in ROWS.items() if commands and f'ok("{row}")' not in source] == []


def test_create(cluster: CliHarness) -> None:
    cluster.ok("create")
    three = [cluster.server(port) for port in (7011, 7012, 7013)]
    lines = {line.port: line.slots for line in nodes_known_to(three[0].port).values()}
    # The ranges that valkey-cli gives three primaries.
    assert [lines[each.port] for each in three] == [("0-5460",), ("5461-10922",), ("10923-16383",)]
    assert cluster.check().count("1 additional replica(s)") == 3


def test_import_and_backup(cluster):
    cluster.ok("import")
    cluster.ok("backup")
    assert len(list((cluster.command.root.parent / "saved").glob("*.rdb"))) == 3


def test_check_and_info(cluster: CliHarness) -> None:
    stdout, _ = cluster.ok("check")
    assert "6 of 6 nodes answered" in stdout
    # test_doctor.py covers their output for slots with two owners.
    assert "slots-twice" not in cluster.ok("check --cluster-search-multiple-owners")[0]
    assert "slots-twice" not in cluster.ok("fix --cluster-search-multiple-owners")[0]
    _, sizes = cluster.ok("info")
    assert sum(map(int, re.findall(r"(\d+)$", sizes, re.MULTILINE))) == KEYS
    assert f"[OK] {KEYS} keys in 3 primaries." in cluster.ask("info")


def test_fix_finishes_what_is_half_moved(cluster: CliHarness) -> None:
    slot = ask(cluster.server(7001).port, "CLUSTER", "KEYSLOT", "key1")
    (owner,) = [port for port in (7001, 7002, 7003) if slot in cluster.slots(port)]
    target = next(port for port in (7001, 7002, 7003) if port != owner)
    ask(cluster.server(target).port, "CLUSTER", "SETSLOT", slot, "IMPORTING", cluster.line(owner).id)
    ask(cluster.server(owner).port, "CLUSTER", "SETSLOT", slot, "MIGRATING", cluster.line(target).id)
    assert "[WARNING]" in cluster.ask("check")
    cluster.ok("fix")
    assert slot in cluster.slots(target)


def test_reshard(cluster: CliHarness) -> None:
    before = cluster.owned(7002)
    cluster.ok("reshard")
    assert cluster.owned(7002) == before + 100
    cluster.ok("reshard --cluster-from")
    assert cluster.owned(7002) == before + 60
    cluster.ok("reshard --cluster-to")
    assert cluster.owned(7002) == before + 80
    cluster.ok("reshard --cluster-slots")
    slots = {*range(10), 100}
    assert slots <= cluster.slots(7003)
    assert "11 slots to move. Nothing was changed." in cluster.ok("reshard --cluster-yes")[0]
    assert slots <= cluster.slots(7003)
    cluster.ok("reshard --cluster-timeout")
    assert slots <= cluster.slots(7001)


def test_rebalance(cluster: CliHarness) -> None:
    cluster.ok("rebalance --cluster-weight")
    owned = [cluster.owned(port) for port in (7001, 7002, 7003)]
    assert [round(number / 16384 * 3.5, 2) for number in owned] == [2, 0.5, 1]
    assert "Nothing was changed" in cluster.ok("rebalance --cluster-simulate")[0]
    assert [cluster.owned(port) for port in (7001, 7002, 7003)] == owned
    assert "No rebalancing needed" not in cluster.ask("rebalance", "--cluster-simulate")
    cluster.ok("rebalance")
    assert "No rebalancing needed" in cluster.ask("rebalance", "--cluster-simulate")
    cluster.ok("rebalance --cluster-timeout")
    cluster.ok("rebalance --cluster-threshold")
    shares = [cluster.owned(port) for port in (7001, 7002, 7003)]
    assert max(shares) - min(shares) <= 1


def test_nodes_are_added_and_removed(cluster: CliHarness) -> None:
    cluster.ok("add-node")
    assert "[OK] 200 keys in 4 primaries." in cluster.ask("info")
    assert abs(cluster.owned(7007) - 4096) <= 1
    cluster.ok("add-node --cluster-replica")
    # The new replica belongs to the only primary without one.
    assert cluster.line(7008).primary == cluster.line(7007).id
    cluster.ok("add-node --cluster-primaries-id")
    assert cluster.line(7009).primary == cluster.line(7002).id
    assert cluster.check().count("2 additional replica(s)") == 1
    cluster.ok("del-node")
    assert len(nodes_known_to(cluster.server(7001).port)) == 6
    for port in (7007, 7008, 7009):
        assert len(nodes_known_to(cluster.server(port).port)) == 1
        assert ask(cluster.server(port).port, "DBSIZE") == 0


def test_an_empty_primary_gets_its_share(cluster: CliHarness) -> None:
    """valkey-cli's `add-node` adds such a primary without slots."""
    done = subprocess.run(
        [cluster.cli, "--cluster", "add-node", cluster.server(7010).address, cluster.server(7001).address],
        capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout
    until(lambda: all(len(nodes_known_to(cluster.server(port).port)) == 7 for port in (*range(7001, 7007), 7010)))
    cluster.check()
    cluster.command.ok("wait", cluster.server(7001).address, "--nodes", 7)
    cluster.ok("rebalance --cluster-use-empty-primaries")
    assert abs(cluster.owned(7010) - 4096) <= 1
    assert "No rebalancing needed" in cluster.ask("rebalance", "--cluster-simulate", "--cluster-use-empty-primaries")
    cluster.command.ok("remove-node", "-c", cluster.server(7001).address, cluster.server(7010).address)


def test_call_and_settings(cluster: CliHarness) -> None:
    assert cluster.ok("call")[0].count("PONG") == 6
    assert cluster.ok("call --cluster-only-primaries")[0].count("master") == 3
    assert cluster.ok("call --cluster-only-replicas")[0].count("slave") == 3
    cluster.ok("set-timeout")
    assert {setting(cluster.server(port).port, "cluster-node-timeout") for port in range(7001, 7007)} == {"5000"}


def test_help(cluster: CliHarness) -> None:
    (stdout,) = cluster.ok("help")
    assert "add-node" in stdout


def test_a_primary_that_is_gone_is_given_up_last(world: CliHarness) -> None:
    """This test destroys the shared cluster, so it runs last."""
    (replica,) = [port for port in (7004, 7005, 7006) if world.line(port).primary == world.line(7003).id]
    world.command.ok("remove-node", "-c", world.server(7001).address, world.server(replica).address, "--fewer-replicas")
    world.command.ok(
        "call", "-c", world.server(7001).address, "--", "CONFIG", "SET", "cluster-node-timeout", str(FAILOVER_TIMEOUT)
    )
    world.server(7003).end()
    until(lambda: "fail" in world.line(7003).flags)
    world.ok("fix --cluster-fix-with-unreachable-primaries")
    world.check()
    assert len(nodes_known_to(world.server(7001).port)) == 4
