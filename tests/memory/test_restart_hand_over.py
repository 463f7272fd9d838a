"""A restart stops no primary that a replica could replace, so that clients can go on writing."""


def test_each_server_is_a_replica_when_it_is_stopped(command, monkeypatch):
    command.ok("--nodes", 2, "--replicas", 1)
    control, roles = command.runtime.control, {}

    async def note_role(cluster, node, action, **options):
        roles[node] = command.servers.simulation.view(node).myself.role
        await control(cluster, node, action, **options)

    monkeypatch.setattr(command.runtime, "control", note_role)
    command.ok("restart")
    assert roles == {"valkey0": "replica", "valkey1": "replica"}
