"""What `export --format kubernetes` prints and refuses. integration/distribution/test_kubernetes.py runs it."""

from __future__ import annotations

import re
import shlex

import pytest
import yaml

from tests.support.commands.in_memory import InMemoryCli
from tests.support.paths import PROJECT

EXPORT = ("export", "--format", "kubernetes")


def objects(text: str, kind: str) -> dict[str, dict]:
    return {each["metadata"]["name"]: each for each in yaml.safe_load_all(text) if each["kind"] == kind}


def test_the_first_command_prints_the_same_file(command: InMemoryCli) -> None:
    flags = ("shop", "--set", "save=900 1", "--set", "hz=20", "--tls", "--single-machine", "--storage", "5Gi")
    text = command.ok(*EXPORT, *flags)
    _, _, *words, _, file = shlex.split(text.splitlines()[1])
    assert (command.ok(*words), file) == (text, "shop.yaml")
    assert command.json(*words) == {"format_version": 1, "name": "shop", "kubernetes": text}


def test_extra_replicas_are_a_smaller_copy(command: InMemoryCli) -> None:
    text = command.ok(*EXPORT, "--nodes", 7)
    sizes = {name: each["spec"]["replicas"] for name, each in objects(text, "StatefulSet").items()}
    assert sizes == {"valkey-a": 3, "valkey-b": 3, "valkey-c": 1}
    shards = re.findall(r"--shard (\S+)", objects(text, "ConfigMap")["valkey-form"]["data"]["form.sh"])
    assert [shard.count(",") for shard in shards] == [2, 1, 1]
    assert "--nodes 5 --replicas 1 >" in text


def test_a_value_stays_a_string(command: InMemoryCli) -> None:
    text = command.ok(*EXPORT, "--set", r'proc-title-template={title} "a\b" #: {{ x }} $(NAMESPACE)')
    files = next(iter(objects(text, "ConfigMap").values()))["data"]
    assert r'proc-title-template "{title} \"a\\b\" #: {{ x }} $(NAMESPACE)"' in files["valkey.conf"].splitlines()


def test_only_the_flag_omits_the_password(command: InMemoryCli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VALKEY_BOOTSTRAP_INSECURE", "1")
    assert "requirepass" in command.ok(*EXPORT)
    assert "secret" not in command.ok(*EXPORT, "--insecure")


@pytest.mark.parametrize("flags", [(), ("--insecure",)])
def test_only_the_namespace_reaches_the_data_and_only_the_cluster_the_bus(command, flags):
    text = command.ok(*EXPORT, "shop", *flags)
    policy = objects(text, "NetworkPolicy")["shop"]["spec"]
    for each in objects(text, "StatefulSet").values():
        assert policy["podSelector"]["matchLabels"].items() <= each["spec"]["template"]["metadata"]["labels"].items()
    clients, members = policy["ingress"]
    assert clients == {"ports": [{"port": 6379}], "from": [{"podSelector": {}}]}
    assert [peer["podSelector"]["matchLabels"] for peer in members["from"]] == [
        {"valkey-bootstrap.cluster": "shop"},
        {"batch.kubernetes.io/job-name": "shop-form"},
    ]


def test_an_image_of_redis_has_other_binaries(command: InMemoryCli) -> None:
    assert not re.search("valkey-(server|cli)", command.ok(*EXPORT, "--image", "registry.test/library/redis"))


def test_too_few_primaries_cause_a_warning(command: InMemoryCli) -> None:
    assert "no automatic failover" in command(*EXPORT, "--nodes", 4, "--replicas", 1).stderr


@pytest.mark.parametrize(
    ("words", "text"),
    [
        ((*EXPORT, "1st"), "start the name with a letter"),
        ((*EXPORT, "--storage", "10gb"), "500Mi, 10Gi"),
        ((*EXPORT, "--nodes", 27, "--replicas", 26), "at most 26 nodes"),
        ((*EXPORT, "--set", "requirepass=x"), "requirepass is reserved"),
        ((*EXPORT, "--set", "save=\u2028kind: Pod"), "cannot be written"),
        ((*EXPORT, "--user", "app"), "--user has no effect"),
        ((*EXPORT, "--per-node"), "--format compose"),
        (("export", "--format", "compose", "--storage", "1Gi"), "--format kubernetes"),
    ],
)
def test_refusals(command: InMemoryCli, words: tuple[str, ...], text: str) -> None:
    assert text in command.fails(2, *words)


def test_the_flag_for_openshift_omits_all_user_ids(command: InMemoryCli) -> None:
    ids = "runAsUser|runAsGroup|fsGroup"
    assert re.search(ids, command.ok(*EXPORT))
    text = command.ok(*EXPORT, "--openshift")
    assert not re.search(ids, text)
    assert "--openshift" in text.splitlines()[1]


@pytest.mark.parametrize("file", sorted(PROJECT.glob("tests/released/kubernetes/*")), ids=lambda file: file.stem)
def test_what_kubernetes_cannot_change_is_as_in_the_file_of_an_earlier_version(command: InMemoryCli, file) -> None:
    old = file.read_text()
    _, _, *words, _, _ = shlex.split(old.splitlines()[1])
    new = command.ok(*words)
    assert objects(new, "Job") == objects(old, "Job")
    for kind in ("StatefulSet", "Deployment"):
        for name, before in objects(old, kind).items():
            assert objects(new, kind)[name]["spec"] | {"template": None} == before["spec"] | {"template": None}
