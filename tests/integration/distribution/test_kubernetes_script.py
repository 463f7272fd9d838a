"""The script with which a pod starts its server, run without Kubernetes."""

import os
import subprocess
from pathlib import Path

import psutil
import pytest
import yaml

from tests.support.network.free_ports import free_block
from tests.support.prerequisites import find_server
from tests.support.raw_client import ask, is_listening
from tests.support.waiting import until

pytestmark = pytest.mark.servers

PASSWORD = """needle "a' $b `c` \\d é\nEND"""


@pytest.mark.parametrize(("version", "image"), [("valkey-9.1", "valkey/valkey"), ("redis-7.0", "redis")])
def test_the_password_reaches_the_server_but_not_its_command_line(command, tmp_path, version, image):
    flags = ("--nodes", 1, "--image", image, "--set", "set-proc-title=no")
    manifest = yaml.safe_load_all(command.ok("export", "--format", "kubernetes", *flags))
    files = next(each["data"] for each in manifest if each["kind"] == "ConfigMap")
    port = free_block(1)
    settings = files["valkey.conf"].replace("dir /data", f"dir {tmp_path}")
    (tmp_path / "valkey.conf").write_text(f"{settings}bind 127.0.0.1\nport {port}\n")
    (tmp_path / "node.sh").write_text(files["node.sh"].replace("/etc/valkey", str(tmp_path)))
    environment = {
        "PATH": f"{Path(find_server(version)).parent}{os.pathsep}{os.environ['PATH']}",
        "HOSTNAME": "pod", "NAMESPACE": "default", "POD_SERVICE_HOST": "127.0.0.1", "REDISCLI_AUTH": PASSWORD,
    }  # fmt: skip
    with subprocess.Popen(["sh", tmp_path / "node.sh", "start"], env=environment) as server:
        try:
            until(lambda: is_listening(port))
            assert ask(port, "CONFIG", "GET", "masterauth", password=PASSWORD) == ["masterauth", PASSWORD]
            assert "pass" not in " ".join(psutil.Process(server.pid).cmdline()[2:])
        finally:
            server.kill()
