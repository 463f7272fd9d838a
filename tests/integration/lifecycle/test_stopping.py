"""Servers that cannot stop, or stop slowly: commands report this immediately, and leave them running."""

import subprocess
from contextlib import suppress

import psutil
import pytest

from tests.support.commands.rigs import KEYS, every_mode, open_rig
from tests.support.prerequisites import require_root
from tests.support.raw_client import ask, setting
from tests.support.waiting import until

pytestmark = pytest.mark.servers


@pytest.fixture
def small_disk(tmp_path):
    require_root()
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=4m", "none", str(disk)], check=True)
    yield disk
    subprocess.run(["umount", "--lazy", str(disk)], check=True)


def fill_up(disk):
    with suppress(OSError):
        (disk / "ballast").write_bytes(bytes(8 << 20))


@pytest.mark.sampled("cluster-valkey-9.1", "standalone-valkey-9.1")
@pytest.mark.root
@pytest.mark.parametrize("version", ["valkey-9.1", "valkey-8.1", "redis-7.0"])
@every_mode
def test_a_full_disk_is_named_immediately(small_disk, version, mode):
    with open_rig("process", small_disk / "state", version, mode) as rig:
        rig.ok("--nodes", 1)
        rig.fill()
        servers = rig.running()
        fill_up(small_disk)
        # Stopping all nodes stops the Sentinels first, and they stay stopped when it fails.
        nodes = ("--node", 0) if mode == "sentinel" else ()
        assert "SHUTDOWN NOSAVE" in rig.error(5, "does-not-end", "stop", *nodes)
        assert "the disk is full" in rig.error(5, "cannot-save", "restart")
        assert "free some space" in rig.error(3, "state-root", "set", "appendonly=no")
        assert (rig.running(), setting(rig.ports()[0], "appendonly")) == (servers, "yes")
        (small_disk / "ballast").unlink()
        rig.ok("restart")
        assert rig.kept()
        rig.ok("call", "--node", 0, "SHUTDOWN", "NOSAVE")


@pytest.mark.sampled("standalone")
@every_mode
def test_a_server_that_saves_slowly_is_waited_for(processes):
    rig = processes
    rig.ok("--nodes", 1, "--set", "appendonly=no")
    rig.fill()
    # The server takes eight seconds to save its keys, and is unresponsive meanwhile.
    ask(rig.ports()[0], "CONFIG", "SET", "rdb-key-save-delay", 8_000_000 // KEYS)
    assert "for valkey0 to finish work, save and stop" in rig.stderr("stop")
    rig.ok("start")
    assert rig.kept()


def test_delete_also_kills_a_background_save(processes):
    """Otherwise it could write a file into the directory that is being removed."""
    rig = processes
    rig.ok("--nodes", 1)
    rig.fill()
    [port] = rig.ports()
    ask(port, "CONFIG", "SET", "rdb-key-save-delay", 600_000_000)
    ask(port, "BGSAVE")
    [saver] = psutil.Process(ask(port, "INFO")["process_id"]).children()
    try:
        rig.ok("delete")
        until(lambda: not saver.is_running() or saver.status() == psutil.STATUS_ZOMBIE)
    finally:
        with suppress(psutil.NoSuchProcess):
            saver.kill()
