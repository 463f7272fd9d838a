"""A restart stops no primary that a replica could replace, so that clients can keep writing."""

import anyio

import valkey_bootstrap


def test_each_server_is_a_replica_when_it_is_stopped(command, monkeypatch):
    command.ok("--nodes", 2, "--replicas", 1)
    control, roles = command.runtime.control, {}

    async def record_role(cluster, node, action, **options):
        roles[node] = command.servers.simulation.view(node).myself.role
        await control(cluster, node, action, **options)

    monkeypatch.setattr(command.runtime, "control", record_role)
    command.ok("restart")
    assert roles == {"valkey0": "replica", "valkey1": "replica"}


async def test_an_interrupted_restart_says_why_it_continues(command, monkeypatch):
    cluster = await valkey_bootstrap.create(name="valkey", nodes=1, runtime="process")
    control = command.runtime.control
    notified = anyio.Event()

    async def stop_slowly(*args, **more):
        interruption.cancel()
        with anyio.fail_after(30):
            await notified.wait()
        await control(*args, **more)

    def observe(event):
        if event.fields.get("message", "").startswith("waiting until valkey0 is running again"):
            notified.set()

    monkeypatch.setattr(command.runtime, "control", stop_slowly)
    with anyio.CancelScope() as interruption:
        await cluster.restart(observer=observe)
    assert interruption.cancelled_caught
    assert (command.servers.running("valkey0"), command.servers["valkey0"].restarts) == (True, 1)
