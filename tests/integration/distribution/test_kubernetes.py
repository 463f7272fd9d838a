"""The Kubernetes manifest, used with the commands that it lists. With `-s`, the tests print the manual's table."""

# ruff: noqa: T201

from __future__ import annotations

import json
import re
import secrets
import shutil
import subprocess
import sys
import time
from contextlib import contextmanager
from itertools import dropwhile, takewhile

import pytest

from tests.support.certificates import CLIENT, SERVER, CertKeyPair
from tests.support.engine.image import ALPINE_BUNDLE, BASE, IMAGE, build_alpine_bundle, build_image
from tests.support.engine.kubernetes import ZONES, Kubernetes, kubernetes
from tests.support.paths import PROJECT
from tests.support.waiting import until

pytestmark = [pytest.mark.servers, pytest.mark.root, pytest.mark.slow, pytest.mark.timeout(900)]

API_ALONE = pytest.mark.xdist_group("kubernetes")
DELETING_SECONDS = 180
"""The longest time that the manual allows for deleting a cluster. Without a way out, a primary would wait for a day."""
RECHECK_SECONDS = 360
"""The time within which Kubernetes rechecks a namespace in which nothing has changed for a while."""
MISTYPED = "valkey-bootstrap-test:debain"


def on_machines(test):
    """Mark a test that needs three machines, which take minutes on two cores."""
    return pytest.mark.thorough(pytest.mark.docker(pytest.mark.xdist_group("image")(test)))


class DeployedManifest:
    """A manifest deployed in its own namespace, which admits only unprivileged pods."""

    def __init__(self, engine: Kubernetes, flags: str, name: str = "valkey") -> None:
        self.engine, self.ok, self.name = engine, engine.ok, name
        self.namespace = f"test-{secrets.token_hex(3)}"
        self.ok(f"""
            kubectl create namespace {self.namespace}
            kubectl label namespace {self.namespace} pod-security.kubernetes.io/{{enforce,warn}}=restricted
            kubectl config set-context --current --namespace {self.namespace}
        """)
        self.flags = f"--name {name} --image {BASE} --tool-image {IMAGE} {flags}"
        self.export()

    def export(self, more: str = "") -> None:
        self.ok(f"valkey-bootstrap export --format kubernetes {self.flags} {more} > {self.name}.yaml")

    def commands(self, words: str) -> str:
        """Return the commands after the comment that contains this text."""
        lines = map(str.lstrip, (self.engine.directory / f"{self.name}.yaml").read_text().splitlines())
        _, *rest = dropwhile(lambda line: words not in line, lines)
        return "\n".join(line[4:] for line in takewhile(lambda line: line.startswith("#   "), rest))

    def tool(self, words: str) -> str:
        return self.ok(f"kubectl exec deploy/{self.name}-tools -- valkey-bootstrap {words}")

    def pods(self) -> dict[str, dict]:
        items = json.loads(self.ok("kubectl get pods -l component=node -o json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in items}

    def roles(self) -> dict[str, str]:
        """Pod -> the pod of its primary, or itself."""
        services = json.loads(self.ok("kubectl get services -o json"))["items"]
        at = {service["spec"]["clusterIP"]: service["metadata"]["name"] for service in services}
        # After a restart, a node may be listed by its address for a moment. So its name is of no use here.
        nodes = json.loads(until(self.status))["nodes"]
        pods = {node["name"]: at[node["host"]] for node in nodes}
        return {pods[node["name"]]: pods[node["primary"] or node["name"]] for node in nodes}

    def status(self) -> str:
        """The status as JSON if the cluster is healthy, otherwise ""."""
        done = self.engine.run(f"kubectl exec deploy/{self.name}-tools -- valkey-bootstrap status -o json")
        return "" if done.returncode else done.stdout

    def settle(self, nodes: int) -> None:
        """Wait until all pods are ready and the cluster is healthy. Then check where the nodes of each shard run."""

        def ready() -> bool:
            table = self.ok("kubectl get pods -l component=node --no-headers")
            running = len(re.findall(r"1/1 +Running", table))
            return running == len(table.splitlines()) == nodes and bool(self.status())

        until(ready, 300)
        machines, roles = {name: pod["spec"]["nodeName"] for name, pod in self.pods().items()}, self.roles()
        assert roles.keys() == machines.keys()
        assert all(pod.rpartition("-")[2] == primary.rpartition("-")[2] for pod, primary in roles.items()), roles
        if "--single-machine" not in self.flags:
            assert len({(primary, machines[pod]) for pod, primary in roles.items()}) == nodes

    @contextmanager
    def writing(self, event: str, nodes: int):
        """Write to all shards during the block, and until the cluster has settled. No write may be lost."""
        password = self.ok(f"kubectl get secret {self.name} -o jsonpath={{.data.password}} | base64 -d")
        script, host = PROJECT / "tests/support/clients/shard_writer.py", f"{self.name}.{self.namespace}.svc"
        command = self.engine.inside(sys.executable, str(script), host)
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as writer:
            try:
                print(password, file=writer.stdin, flush=True)
                assert writer.stdout.readline() == "writing\n"
                began = time.monotonic()
                yield
                self.settle(nodes)
                seen = json.loads(writer.communicate(timeout=120)[0])
            finally:
                writer.kill()
        print(f"\n{event}, {nodes} nodes, {time.monotonic() - began:.0f} s: {seen}")
        assert seen["lost"] == 0

    def create(self, nodes: int) -> None:
        self.ok(self.commands("A Valkey cluster of"))
        self.settle(nodes)

    def delete_namespace(self) -> None:
        """The manifest decides when the pods exit. If that takes a few seconds, Kubernetes notices it much later."""
        began = time.monotonic()
        self.ok(f"kubectl delete namespace {self.namespace} --wait=false")
        until(lambda: not self.pods(), DELETING_SECONDS)
        self.ok(f"kubectl delete namespace {self.namespace} --ignore-not-found --timeout={RECHECK_SECONDS}s")
        print(f"\nnamespace deleted, {self.flags}, {time.monotonic() - began:.0f} s")

    def delete(self) -> None:
        self.ok(self.commands("To delete the cluster"))
        until(lambda: not self.ok("kubectl get all,pvc,secret,pdb -o name"), 120)
        assert self.ok("kubectl get configmap -o name") == "configmap/kube-root-ca.crt\n"


@pytest.fixture(scope="module")
def api_server(tmp_path_factory):
    with kubernetes(tmp_path_factory.mktemp("api-server")) as engine:
        yield engine


@pytest.mark.thorough
@API_ALONE
@pytest.mark.parametrize(
    ("name", "flags"),
    [
        ("valkey", "--nodes 9 --replicas 2 --memory 1g --storage 20Gi --storage-class fast --set 'save=900 1'"),
        ("no", "--nodes 1 --insecure --single-machine --storage-class true"),
        ("a" * 40, "--nodes 5 --replicas 1 --tls --module /json.so"),
    ],
    ids=["flags", "words-of-yaml", "long-name"],
)
def test_the_api_server_accepts_the_manifest(api_server, name, flags):
    DeployedManifest(api_server, flags, name)
    api_server.ok(f"kubectl apply --validate=strict --warnings-as-errors -f {name}.yaml")


@pytest.mark.thorough
@API_ALONE
def test_only_what_has_to_roll_out_changes(api_server):
    cluster = DeployedManifest(api_server, "--nodes 6")

    def applied(command: str) -> list[str]:
        cluster.ok(command)
        return cluster.ok("kubectl get statefulset -o jsonpath='{.items[*].spec.template.spec.volumes}'").split()

    first = applied("kubectl apply -f valkey.yaml")
    cluster.export("--nodes 8")
    assert applied("kubectl apply -f valkey.yaml") == first
    cluster.export("--nodes 8 --set maxmemory=64mb")
    one, _, other, _ = cluster.commands("To change the image").replace(" &&", "").splitlines()
    a, b = applied(one)
    assert a != b == first[1]
    assert applied(other) == [a, a]


@pytest.fixture(scope="module")
def machines(tmp_path_factory, engine):
    build_image()
    build_alpine_bundle(tmp_path_factory.mktemp("bundle"))
    with kubernetes(tmp_path_factory.mktemp("kubernetes"), [BASE, IMAGE, ALPINE_BUNDLE]) as kube:
        kube.add_disks(100)
        yield kube


@pytest.fixture(scope="module", params=[(6, 1), (9, 2)], ids=["six", "nine"])
def shared(request, machines):
    nodes, replicas = request.param
    cluster = DeployedManifest(machines, f"--nodes {nodes} --replicas {replicas}")
    began = time.monotonic()
    assert f"The cluster of {nodes} servers is ready" in cluster.ok(cluster.commands("A Valkey cluster of"))
    print(f"\nformed, {nodes} nodes, {time.monotonic() - began:.0f} s")
    cluster.settle(nodes)
    yield cluster, nodes
    cluster.ok(f"kubectl config set-context --current --namespace {cluster.namespace}")
    cluster.export()  # later tests have written other files of this name
    cluster.delete()


def identities(cluster: DeployedManifest) -> set[str]:
    return {pod["metadata"]["uid"] for pod in cluster.pods().values()}


@on_machines
def test_power_cut_of_one_machine(shared):
    cluster, nodes = shared
    pod = cluster.roles()["valkey-a-0"]
    number = int(cluster.pods()[pod]["spec"]["nodeName"][-1])
    successors = " ".join(f"{each}.{cluster.namespace}.svc:6379" for each in ("valkey-a-0", "valkey-b-0"))
    password = "VALKEY_BOOTSTRAP_PASSWORD=$(kubectl get secret valkey -o jsonpath={.data.password} | base64 -d)"
    with cluster.writing("power cut of one machine", nodes):
        cluster.engine.cut_power(number)
        try:
            cluster.ok(f"{password} valkey-bootstrap wait --serving --runtime process {successors}")
        finally:
            cluster.engine.switch_on(number)


@on_machines
def test_a_changed_setting(shared):
    cluster, nodes = shared
    with cluster.writing("another setting", nodes):
        cluster.flags += " --set maxmemory=64mb"
        cluster.export()
        cluster.ok(cluster.commands("To change the image"))
    assert cluster.tool("call CONFIG GET maxmemory").count(str(64 * 2**20)) == nodes


@on_machines
def test_everything_rolls_concurrently(shared):
    cluster, nodes = shared
    before = identities(cluster)
    with cluster.writing("rollout restart of everything", nodes):
        cluster.ok("kubectl rollout restart statefulset; kubectl rollout status statefulset --timeout=5m")
    assert not before & identities(cluster)


@on_machines
def test_all_pods_are_deleted(shared):
    cluster, nodes = shared
    before = identities(cluster)
    with cluster.writing("all pods deleted", nodes):
        # kubectl 1.34 may mistake a new pod for the deleted one of that name, and wait forever (kubernetes#135562).
        cluster.ok("kubectl delete pods -l component=node --wait=false")
        until(lambda: not before & identities(cluster), 300)


@on_machines
def test_a_drain(shared):
    cluster, nodes = shared
    with cluster.writing("drain", nodes):
        try:
            # With nine nodes, each machine has one of each shard. So the first evicted pod has no other place.
            seconds = 120 if nodes == 6 else 30
            drained = cluster.engine.run(f"kubectl drain machine2 --delete-emptydir-data --timeout={seconds}s")
            assert (drained.returncode == 0) == (nodes == 6), drained.stderr
        finally:
            cluster.ok("kubectl uncordon machine2")


@on_machines
def test_power_cut_of_all_machines(shared):
    cluster, nodes = shared
    with cluster.writing("power cut of all machines", nodes):
        for switch in (cluster.engine.cut_power, cluster.engine.switch_on):
            for number in ZONES:
                switch(number)


@on_machines
def test_one_shard_more_and_one_less(shared):
    cluster, nodes = shared
    before, more = identities(cluster), nodes * 4 // 3
    with cluster.writing("one shard more", more):
        cluster.export(f"--nodes {more}")
        cluster.ok("kubectl apply -f valkey.yaml")
        cluster.ok(cluster.commands("To add nodes"))
    owned = [node["slots"] for node in json.loads(cluster.tool("status -o json"))["nodes"] if node["slots"]]
    assert [sum(last - first + 1 for first, last in ranges) for ranges in owned] == [4096] * 4
    with cluster.writing("one shard less", nodes):
        cluster.ok(cluster.commands("To remove a shard"))
    assert identities(cluster) == before


@on_machines
@pytest.mark.parametrize("how", ["as the file says", "all at once"])
def test_a_mistyped_image_loses_no_shard(shared, how):
    cluster, nodes = shared
    with cluster.writing(f"mistyped image, {how}", nodes):
        cluster.export(f"--image {MISTYPED}")
        commands = cluster.commands("To change the image").replace("10m", "30s")
        if how == "all at once":
            commands = "kubectl apply -f valkey.yaml; kubectl rollout status statefulset/valkey-a --timeout=30s"
        assert "timed out" in cluster.engine.run(commands).stderr
        assert re.search("ImagePull", cluster.ok("kubectl get pods"))
        cluster.tool("wait --serving --timeout 10")
        cluster.export()
        cluster.ok("kubectl apply -f valkey.yaml" if how == "all at once" else cluster.commands("To change the image"))


@on_machines
def test_a_lost_disk(shared):
    cluster, nodes = shared
    with cluster.writing("lost disk", nodes):
        pod = cluster.roles()["valkey-a-1"]
        cluster.ok(f"kubectl delete pvc/data-{pod} pod/{pod} --timeout=2m")
        cluster.ok(cluster.commands("To add nodes"))


@on_machines
def test_a_primary_that_restarts_immediately_without_its_data(shared):
    cluster, nodes = shared
    pod = cluster.roles()["valkey-a-2"]
    with cluster.writing("primary without its data", nodes):
        cluster.engine.run(f"kubectl exec {pod} -- sh -c 'rm -r /data/appendonlydir; valkey-cli shutdown nosave'")
        until(lambda: cluster.pods()[pod]["status"]["containerStatuses"][0]["restartCount"])


@on_machines
def test_the_data_outlives_the_objects(shared):
    cluster, nodes = shared
    with cluster.writing("deleted and applied again", nodes):
        # So the resolver still has the old addresses when the new pods start.
        names = [f"{pod}.{cluster.namespace}.svc" for pod in cluster.pods()]
        cluster.ok(f"getent hosts {' '.join(names)}")
        cluster.ok("kubectl delete -f valkey.yaml; kubectl apply -f valkey.yaml")
        cluster.ok("kubectl wait --for=condition=complete job/valkey-form --timeout=5m")


@on_machines
def test_tls_without_a_password_on_a_single_machine(machines):
    cluster = DeployedManifest(machines, "--nodes 6 --tls --insecure --single-machine --memory 128m", "shop")
    issuer = CertKeyPair("authority")
    node = CertKeyPair("shop", issuer, usage=[SERVER, CLIENT], names=[f"*.{cluster.namespace}.svc"])
    for name, content in {"ca.crt": issuer.certificate, "tls.crt": node.certificate, "tls.key": node.key}.items():
        (machines.directory / f"shop-{name}").write_bytes(content)
    cluster.ok("kubectl cordon machine2 machine3")
    try:
        cluster.ok(re.sub(r"--from-file=(\S+)", r"--from-file=\1=shop-\1", cluster.commands("A Valkey cluster of")))
        cluster.settle(6)
        cluster.tool("call SET key value")
        cluster.ok("kubectl delete pods -l copy=a --timeout=2m")
        cluster.settle(6)
        assert set(cluster.roles().values()) == {"shop-b-0", "shop-b-1", "shop-b-2"}
        client = f"valkey-bootstrap call --runtime process --tls-ca shop-ca.crt -c shop.{cluster.namespace}.svc:6379"
        assert "value" in cluster.ok(f"{client} GET key")
    finally:
        cluster.ok("kubectl uncordon machine2 machine3")
    cluster.delete()


# Deleting.


@on_machines
@pytest.mark.parametrize(("nodes", "replicas"), [(6, 1), (9, 2), (3, 0)])
def test_deleting_the_namespace(machines, nodes, replicas):
    cluster = DeployedManifest(machines, f"--nodes {nodes} --replicas {replicas}")
    cluster.create(nodes)
    cluster.delete_namespace()


@on_machines
def test_deleting_only_the_stateful_sets(machines):
    cluster = DeployedManifest(machines, "--nodes 6")
    cluster.create(6)
    began = time.monotonic()
    cluster.ok(f"kubectl delete statefulset --all --cascade=foreground --timeout={DELETING_SECONDS}s")
    print(f"\nStatefulSets deleted, {time.monotonic() - began:.0f} s")
    assert cluster.pods() == {}
    cluster.delete_namespace()


@on_machines
def test_a_last_copy_survives_the_wait_for_new_pods_until_its_namespace_is_deleted(machines):
    """With a single shard, no other server shows that the cluster is still wanted. Then the tools go, too."""
    cluster = DeployedManifest(machines, "--nodes 2 --replicas 1")
    cluster.create(2)
    cluster.export(f"--image {MISTYPED}")
    cluster.ok("kubectl apply -f valkey.yaml")
    for tools, seconds in ((1, 30), (0, 120)):
        cluster.ok(f"kubectl scale deploy/valkey-tools --replicas={tools}")
        assert "timed out" in machines.run(f"kubectl wait --for=delete pod/valkey-a-0 --timeout={seconds}s").stderr
    assert "ImagePull" in cluster.ok("kubectl get pod valkey-b-0")
    cluster.ok("kubectl scale deploy/valkey-tools --replicas=1; kubectl rollout status deploy/valkey-tools")
    assert "OK" in cluster.tool("call SET key value")
    cluster.delete_namespace()


# Other files and images.


@on_machines
def test_the_manifest_applies_over_that_of_an_earlier_version(machines):
    cluster = DeployedManifest(machines, "--nodes 6")
    shutil.copy(PROJECT / "tests/released/kubernetes/e9f1d8c.yaml", machines.directory / "valkey.yaml")
    cluster.create(6)
    with cluster.writing("the file of this version", 6):
        cluster.export()
        cluster.ok(cluster.commands("To change the image"))
    cluster.delete_namespace()


@on_machines
def test_an_image_with_busybox_and_modules_under_the_user_ids_of_openshift(machines):
    cluster = DeployedManifest(machines, f"--nodes 4 --replicas 1 --image {ALPINE_BUNDLE} --openshift")
    file = machines.directory / "valkey.yaml"
    assert not re.search("runAsUser|runAsGroup|fsGroup", file.read_text())
    # This is what OpenShift adds when it admits a pod.
    assigned = "runAsNonRoot: true, runAsUser: 1000680000, fsGroup: 1000680000"
    file.write_text(file.read_text().replace("runAsNonRoot: true", assigned))
    cluster.ok(cluster.commands("A Valkey cluster of").split("\n", 1)[1])
    cluster.settle(4)
    assert cluster.tool("call MODULE LIST").count("/usr/lib/valkey/tiny.so") == 4
    with cluster.writing("all pods with BusyBox deleted", 4):
        cluster.ok("kubectl delete pods -l component=node --timeout=5m")
    probes = "for _ in 1 2 3; do sh /etc/valkey/node.sh ready; done"
    cluster.ok(f"kubectl exec valkey-a-0 -- sh -c '{probes}'")
    until(lambda: "Z" not in cluster.ok("kubectl exec valkey-a-0 -- ps -o stat"))
    cluster.delete()
