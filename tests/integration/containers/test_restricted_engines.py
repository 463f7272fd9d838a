"""Engines and networks with restrictions: Ubuntu's snap and a policy as mocks, and a real firewall."""

import docker
import pytest
from docker.errors import APIError

from tests.support.commands.real import kill_servers
from tests.support.engine.containers import docker_cli, remove_container_rig
from tests.support.engine.isolated_engine import NetnsCommand, isolated_engine
from tests.support.network.namespaces import isolated_network, run_in_netns
from valkey_bootstrap import RuntimeUnavailable, blocking

pytestmark = pytest.mark.servers


@pytest.mark.docker
@pytest.mark.parametrize("mode", ["sentinel"])
def test_the_snap_gets_no_security_option(containers, monkeypatch):
    info = docker.APIClient.info
    monkeypatch.setattr(docker.APIClient, "info", lambda api: info(api) | {"DockerRootDir": "/var/snap/docker/common"})
    with blocking.cluster(**containers.spec(nodes=1, announce="client-address")) as group:
        for name in (f"{group.name}-infra", *(node.name for node in group.nodes)):
            assert "no-new-privileges" not in docker_cli("inspect", name)
            assert docker_cli("inspect", "--format", "{{.HostConfig.CapDrop}}", name).strip() == "[ALL]"


@pytest.mark.docker
def test_a_policy_that_refuses_containers(containers, monkeypatch):
    def refuse(*_, **__):
        raise APIError("403", explanation="authorization denied by plugin policy: mounts are not allowed")

    monkeypatch.setattr(docker.APIClient, "create_container", refuse)
    with pytest.raises(RuntimeUnavailable, match="mounts are not allowed") as caught:
        blocking.create(**containers.spec(nodes=1))
    assert caught.value.cli_hint.endswith("use --runtime process")
    containers.assert_nothing_left()


def assert_reported_as_unreachable(command, *flags):
    stderr = command.fails(6, "--nodes", 1, "--base-port", 7000, "--timeout", 8, *flags)
    assert "is running, but cannot be reached at 127.0.0.1:7000 (no-answer)" in stderr
    assert "a firewall or a VPN" in stderr
    assert "--timeout" not in stderr
    assert "SYNC" not in stderr


@pytest.mark.root
@pytest.mark.sampled("DROP")
@pytest.mark.parametrize("action", ["DROP", "REJECT"])
def test_a_firewall_in_front_of_a_process(tmp_path, action):
    with isolated_network(f"iptables -A INPUT -p tcp --dport 7000 -j {action}") as pid:
        command = NetnsCommand(tmp_path / "state", pid=pid)
        try:
            assert_reported_as_unreachable(command)
        finally:
            kill_servers(command)


@pytest.mark.root
@pytest.mark.docker
@pytest.mark.thorough
def test_a_firewall_between_dockers_proxy_and_a_container(engine, tmp_path):
    with isolated_engine(engine) as own:
        run_in_netns(own.pid, "iptables", "-I", "OUTPUT", "-d", "172.28.0.0/15", "-j", "DROP")
        rig = own.containers(tmp_path / "state")
        try:
            assert_reported_as_unreachable(rig, "--announce", "client-address")
        finally:
            remove_container_rig(rig)
