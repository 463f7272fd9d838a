"""`save` leaves a complete directory or an empty one, and never leaves writes paused."""

import errno

import pytest

from tests.support.commands.rigs import open_rig
from tests.support.raw_client import ask
from tests.support.waiting import until
from valkey_bootstrap import Conflict, NodeFailed, NotConverged, UsageError, blocking
from valkey_bootstrap.reconcile.connections.resp import NodeConnection

pytestmark = [pytest.mark.servers, pytest.mark.xdist_group("save-checks")]

KEY = "b"
"""A key of the first primary."""


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with open_rig("process", tmp_path_factory.mktemp("save") / "state") as rig:
        yield blocking.create(**rig.spec(nodes=2, settings={"cluster-node-timeout": "60000"}))


@pytest.fixture
def cluster(shared, monkeypatch):
    """Two empty primaries, whose pause does not end by itself during a test."""
    monkeypatch.setattr("valkey_bootstrap.operations.transfer.save.PAUSE_SECONDS", 600)
    shared.reset()
    return shared


@pytest.fixture
def ports(cluster):
    return [node.addresses.host.port for node in cluster.nodes]


def paused(ports):
    return [ask(port, "INFO", "clients")["paused_actions"] for port in ports]


@pytest.mark.parametrize(("same_moment", "actions"), [(True, "write"), (False, "none")])
def test_writes_are_paused_on_request_until_all_snapshots_have_begun(
    cluster, ports, tmp_path, monkeypatch, same_moment, actions
):
    take_snapshot, pause_states = NodeConnection.snapshot, []

    async def recording_snapshot(connection, write, begun, seconds):
        def record_pause():
            pause_states.extend(paused(ports))
            begun()

        await take_snapshot(connection, write, record_pause, seconds)

    monkeypatch.setattr(NodeConnection, "snapshot", recording_snapshot)
    saved = cluster.save(tmp_path, same_moment=same_moment)
    assert (pause_states, paused(ports)) == ([actions] * 4, ["none"] * 2)
    assert (saved.paused is not None) == same_moment
    assert {file.name for file in tmp_path.iterdir()} == {"valkey0.rdb", "valkey1.rdb", "saved.json"}


def test_a_pause_that_expires_is_an_error(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("valkey_bootstrap.operations.transfer.save.PAUSE_SECONDS", 1e-6)
    with pytest.raises(TimeoutError, match="write pause expired"):
        cluster.save(tmp_path, same_moment=True)
    assert list(tmp_path.iterdir()) == []


def test_a_refused_snapshot_ends_the_pause(cluster, ports, tmp_path):
    ask(ports[1], "ACL", "SETUSER", "default", "-psync")
    try:
        with pytest.raises(NodeFailed, match="did not send a snapshot"):
            cluster.save(tmp_path, same_moment=True)
    finally:
        ask(ports[1], "ACL", "SETUSER", "default", "+@all")
    assert (paused(ports), list(tmp_path.iterdir())) == (["none"] * 2, [])


def test_a_corrupt_snapshot_is_not_kept(cluster, tmp_path, monkeypatch):
    take_snapshot = NodeConnection.snapshot

    async def corrupt_snapshot(connection, write, begun, seconds):
        await take_snapshot(connection, write, begun, seconds)
        await write(b"more")

    monkeypatch.setattr(NodeConnection, "snapshot", corrupt_snapshot)
    with pytest.raises(NodeFailed, match="damaged"):
        cluster.save(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_a_full_disk_leaves_no_file(cluster, tmp_path, monkeypatch):
    def full(_file, _piece):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("valkey_bootstrap.operations.transfer.save.write_all", full)
    with pytest.raises(UsageError, match="No space left") as caught:
        cluster.save(tmp_path)
    assert (caught.value.code, list(tmp_path.iterdir())) == ("bad-folder", [])


def test_a_server_that_writes_its_own_snapshot_is_waited_for(cluster, ports, tmp_path):
    def end_its_save(event):
        if "valkey0 is still saving" in event.fields.get("reason", "") and not waited:
            waited.append(event)
            ask(ports[0], "BGSAVE", "CANCEL")

    waited = []
    until(lambda: not ask(ports[0], "INFO", "persistence")["rdb_bgsave_in_progress"])
    ask(ports[0], "SET", KEY, 1)
    # The child process that saves keeps this delay of ten minutes for each key.
    ask(ports[0], "CONFIG", "SET", "rdb-key-save-delay", 600_000_000)
    ask(ports[0], "BGSAVE")
    ask(ports[0], "CONFIG", "SET", "rdb-key-save-delay", 0)
    with pytest.raises(NotConverged, match="is still saving to disk"):
        cluster.save(tmp_path, timeout=0.05)
    assert cluster.save(tmp_path, observer=end_its_save).keys == 1
    assert waited


def test_snapshots_are_not_kept_if_a_slot_has_moved_meanwhile(cluster, ports, tmp_path):
    def move_a_slot(event):
        if event.name == "phase.finished" and event.fields["phase"] == "save":
            source, target = (ask(port, "CLUSTER", "MYID") for port in ports)
            ask(ports[1], "CLUSTER", "SETSLOT", 0, "IMPORTING", source)
            for port in reversed(ports):
                ask(port, "CLUSTER", "SETSLOT", 0, "NODE", target)

    with pytest.raises(Conflict, match="slots moved"):
        cluster.save(tmp_path, observer=move_a_slot)
    assert list(tmp_path.iterdir()) == []
