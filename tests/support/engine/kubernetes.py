"""A real Kubernetes cluster on this machine. The control plane and each worker machine have their own namespaces.

Their network is isolated, and all of them exit with the tests, even if the tests are killed. Requires root.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.support.certificates import SERVER, CertKeyPair
from tests.support.engine.containers import docker_cli
from tests.support.prerequisites import PROGRAMS, not_installed, require_root
from tests.support.waiting import until

INSTALLED = PROGRAMS / "kubernetes"
PLANE = "10.201.0.100"
"""The address of the control plane. Machine N is 10.201.0.N, and its pods are in 10.202.N.0/24."""
ZONES = {1: "north", 2: "south", 3: "west"}
"""Machine -> its zone."""
PAUSE = "valkey-bootstrap-test:pause"
"""The image of the container that holds the namespaces of a pod."""
_PAUSE = ["sh", "-c", "trap exit TERM; sleep infinity & wait"]
"""Like the real pause binary, the shell reaps orphaned processes."""
ENVIRONMENT = {"PATH": f"{INSTALLED / 'bin'}:{Path(sys.executable).parent}:/usr/sbin:/usr/bin:/sbin:/bin"}

_API_SERVER = f"""
ip link add name switch type bridge; ip address add {PLANE}/24 dev switch; ip link set switch up
etcd --data-dir etcd --unsafe-no-fsync >etcd.log 2>&1 &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address {PLANE} --token-auth-file tokens \\
    --tls-cert-file api.crt --tls-private-key-file api.key --service-cluster-ip-range 10.203.0.0/16 \\
    --service-account-issuer https://{PLANE} --service-account-key-file api.crt \\
    --service-account-signing-key-file api.key --kubelet-preferred-address-types InternalIP >api.log 2>&1 &
"""

# With its own proxy and resolver, the control plane reaches Services as a pod would, and power cuts do not affect it.
# The resolver caches replies for 30 seconds, as in many clusters.
_CONTROLLERS = f"""
for n in 1 2 3; do ip route add 10.202.$n.0/24 via 10.201.0.$n; done
ip route add 10.203.0.0/16 dev switch
echo nameserver {PLANE} >resolver; echo search cluster.local >>resolver
mount --bind resolver /etc/resolv.conf
printf '%s\\n' '. {{' 'kubernetes cluster.local in-addr.arpa {{' 'kubeconfig config tests' 'ttl 30' '}}' \\
    'cache 30' '}}' >Corefile
until kubectl get --raw /readyz; do sleep 0.2; done
coredns >dns.log 2>&1 &
kube-proxy --kubeconfig config --conntrack-max-per-core 0 >proxy.log 2>&1 &
kube-scheduler --kubeconfig config --leader-elect=false >scheduler.log 2>&1 &
kube-controller-manager --kubeconfig config --leader-elect=false --root-ca-file ca.crt \\
    --service-account-private-key-file api.key >controllers.log 2>&1 &
"""

_MACHINE = f"""
hostname machine$N
mkdir -p cgroups logs kubelet
# A new /sys shows the network of this machine.
mount --rbind /sys/fs/cgroup cgroups; mount -t sysfs none /sys; mount --rbind cgroups /sys/fs/cgroup
mount -t tmpfs none /run; mount --bind logs /var/log; mount --bind kubelet kubelet; mount --make-rshared kubelet
# These settings are for the whole kernel. The kubelet finds the values that it insists on in ordinary files.
pretend() {{ echo "$2" >"/run/${{1##*/}}"; mount --bind "/run/${{1##*/}}" "/proc/sys/$1"; }}
pretend vm/overcommit_memory 1; pretend vm/panic_on_oom 0; pretend kernel/panic 10; pretend kernel/panic_on_oops 1
pretend kernel/keys/root_maxkeys 1000000; pretend kernel/keys/root_maxbytes 25000000
mount -t tmpfs none /var/lib
until ip address add 10.201.0.$N/24 dev cable; do sleep 0.1; done
ip link set cable up; ip route add default via {PLANE}
for n in 1 2 3; do [ $n = $N ] || ip route add 10.202.$n.0/24 via 10.201.0.$n; done
containerd --config containerd.toml >>containerd.log 2>&1 &
until ctr version; do sleep 0.1; done
[ -e imported ] || {{ ctr --namespace k8s.io images import ../images.tar; touch imported; }}
kube-proxy --kubeconfig ../config --conntrack-max-per-core 0 >>proxy.log 2>&1 &
kubelet --config kubelet.json --kubeconfig ../config --root-dir "$PWD/kubelet" --cert-dir pki --node-ip 10.201.0.$N \\
    --node-labels "topology.kubernetes.io/zone=$ZONE" >>kubelet.log 2>&1 &
"""


class NamespaceHost:
    """Runs a script in new namespaces. Everything in them is killed by `end`, or when this process exits."""

    def __init__(self, directory: Path, script: str, **variables: str) -> None:
        unshare = ["unshare", "--net", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"]
        with (directory / "host.log").open("a") as log:
            self._process = subprocess.Popen(
                [*unshare, "bash", "-ec", f"ip link set lo up\n{script}\nread -r _"], cwd=directory, stdout=log,
                stderr=log, stdin=subprocess.PIPE, env=ENVIRONMENT | variables, start_new_session=True,
            )  # fmt: skip
        [self.first] = until(psutil.Process(self._process.pid).children)

    def end(self) -> None:
        with self._process:
            self.first.kill()


class Kubernetes:
    """The control plane, and the machines that are on."""

    def __init__(self, directory: Path, *, machines: bool) -> None:
        self.directory, self._machines, self._cgroup = directory, {}, f"valkey-bootstrap-{secrets.token_hex(4)}"
        ca, token = CertKeyPair("tests"), secrets.token_hex(16)
        api = CertKeyPair("api", ca, usage=[SERVER], names=[PLANE])
        server = {"server": f"https://{PLANE}:6443", "certificate-authority": "ca.crt"}
        config = {
            "current-context": "tests",
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "tests"}}],
            "clusters": [{"name": "tests", "cluster": server}],
            "users": [{"name": "tests", "user": {"token": token}}],
        }
        for name, content in {"ca.crt": ca.certificate, "api.crt": api.certificate, "api.key": api.key}.items():
            (directory / name).write_bytes(content)
        (directory / "tokens").write_text(f"{token},tests,tests,system:masters\n")
        (directory / "config").write_text(json.dumps(config))
        self.environment = ENVIRONMENT | {"KUBECONFIG": str(directory / "config"), "HOME": str(directory)}
        self._plane = NamespaceHost(directory, _API_SERVER + _CONTROLLERS * machines, **self.environment)

    def inside(self, *argv: str) -> list[str]:
        """Wrap a command so that it runs in the control plane's namespaces."""
        return ["nsenter", f"--target={self._plane.first.pid}", "--net", "--mount", f"--wdns={self.directory}", *argv]

    def run(self, script: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run shell commands in the control plane's namespaces, stopping at the first failure."""
        command = self.inside("bash", "-ec", script)
        return subprocess.run(
            command, input=stdin, env=self.environment, capture_output=True, text=True, timeout=600, check=False
        )

    def ok(self, script: str, stdin: str = "") -> str:
        result = self.run(script, stdin)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout

    def switch_on(self, number: int) -> None:
        directory = self.directory / f"machine{number}"
        _configure_machine(directory, number, f"/{self._cgroup}-{number}")
        for cgroup in self._cgroups(number):
            cgroup.mkdir()
        self._machines[number] = machine = NamespaceHost(directory, _MACHINE, N=str(number), ZONE=ZONES[number])
        self._ip(f"link add port{number} master switch up type veth peer name cable netns {machine.first.pid}")

    def cut_power(self, number: int) -> None:
        """Kill a machine without letting it send a final packet. Its disks keep their data."""
        self._ip(f"link delete port{number}")
        self._machines.pop(number).end()
        until(lambda: _remove_cgroups(self._cgroups(number)))

    def _ip(self, args: str) -> None:
        subprocess.run(["nsenter", f"--target={self._plane.first.pid}", "--net", "ip", *args.split()], check=True)

    def _cgroups(self, number: int) -> list[Path]:
        top = Path("/sys/fs/cgroup")
        roots = [top] if (top / "cgroup.controllers").exists() else {path.resolve() for path in top.iterdir()}
        return [root / f"{self._cgroup}-{number}" for root in roots]

    def add_disks(self, count: int) -> None:
        """Add volumes that every machine can mount, like cloud disks."""
        disks = []
        for name in (f"disk-{secrets.token_hex(4)}" for _ in range(count)):
            (self.directory / name).mkdir()
            (self.directory / name).chmod(0o777)
            spec = {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]}
            spec["hostPath"] = {"path": str(self.directory / name)}
            disks.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec})
        self.ok("kubectl create -f -", "\n".join(map(json.dumps, disks)))

    def close(self) -> None:
        for number in list(self._machines):
            self.cut_power(number)
        self._plane.end()


def _configure_machine(directory: Path, number: int, cgroup: str) -> None:
    (directory / "cni").mkdir(parents=True, exist_ok=True)
    addresses = {"type": "host-local", "subnet": f"10.202.{number}.0/24", "dataDir": str(directory / "addresses")}
    bridge = {"type": "bridge", "isDefaultGateway": True, "hairpinMode": True, "ipam": addresses}
    (directory / "cni/pods.conflist").write_text(
        json.dumps({"cniVersion": "1.0.0", "name": "pods", "plugins": [bridge]})
    )
    (directory / "containerd.toml").write_text(f"""\
version = 2
root = "{directory}/containerd"
[plugins."io.containerd.internal.v1.opt"]
path = "/run/opt"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{PAUSE}"
restrict_oom_score_adj = true
cni = {{bin_dir = "{INSTALLED}/lib/cni", conf_dir = "{directory}/cni"}}
""")
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock", "volumePluginDir": "/run/volumes",
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [PLANE], "clusterDomain": "cluster.local", "resolvConf": "",
        "cgroupRoot": cgroup, "enforceNodeAllocatable": [], "protectKernelDefaults": True, "failSwapOn": False,
        # The disk is that of the real machine, and images cannot be pulled again.
        "evictionHard": {"memory.available": "50Mi"}, "imageGCHighThresholdPercent": 100,
    }  # fmt: skip
    (directory / "kubelet.json").write_text(json.dumps(kubelet))


def _remove_cgroups(cgroups: Sequence[Path]) -> bool:
    """Remove cgroups recursively, and return whether all are gone. This fails while their processes are exiting."""
    for cgroup in cgroups:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            with suppress(OSError):
                Path(directory).rmdir()
    return not any(cgroup.exists() for cgroup in cgroups)


@contextmanager
def kubernetes(directory: Path, images: Sequence[str] = ()) -> Iterator[Kubernetes]:
    """Start Kubernetes with three machines that have these images of the engine. Without any, only its API server."""
    require_root()
    if not (INSTALLED / "bin" / "kube-apiserver").exists():
        not_installed("Kubernetes", "further")
    cluster = Kubernetes(directory, machines=bool(images))
    try:
        if images:
            (directory / "pause").mkdir()
            (directory / "pause/Dockerfile").write_text(f"FROM {images[0]}\nENTRYPOINT {json.dumps(_PAUSE)}\n")
            docker_cli("build", "--tag", PAUSE, str(directory / "pause"))
            docker_cli("save", "--output", str(directory / "images.tar"), PAUSE, *images, timeout=600)
        until(lambda: cluster.run("kubectl get --raw /readyz; kubectl get namespace default").returncode == 0, 240)
        for number in ZONES if images else ():
            cluster.switch_on(number)
        until(lambda: cluster.ok("kubectl get nodes").count(" Ready ") == len(ZONES) * bool(images), 240)
        yield cluster
    finally:
        cluster.close()
