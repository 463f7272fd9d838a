"""The GitHub Action, run as on a runner: from its own directory, with inputs and with files for its outputs."""

import os
import secrets
import shutil
import subprocess
from pathlib import Path

import pytest
import redis
import yaml
from redis.cluster import RedisCluster

from tests.support.engine.containers import image_of
from tests.support.paths import PROJECT
from valkey_bootstrap import blocking
from valkey_bootstrap.planning.spec_fields import DEFAULT_IMAGE

pytestmark = [pytest.mark.servers, pytest.mark.docker]

ACTION = yaml.safe_load((PROJECT / "action.yml").read_text())
FILES = ("GITHUB_OUTPUT", "GITHUB_ENV", "GITHUB_PATH")


class Job:
    def __init__(self, workspace: Path):
        self.workspace = workspace
        self.name = f"action-{secrets.token_hex(4)}x"
        self.clusters = {self.name}
        self.environment = {name: text for name, text in os.environ.items() if not name.startswith("VALKEY_")}
        self.environment |= {name: str(workspace / name) for name in FILES}
        self.environment |= {
            "GITHUB_ACTION_PATH": str(PROJECT),
            "RUNNER_TEMP": str(workspace / "temporary"),
            "XDG_STATE_HOME": str(workspace / "state"),
        }

    def use_action(self, **given):
        inputs = {name: each["default"] for name, each in ACTION["inputs"].items()}
        inputs |= {"name": self.name, "port": "auto", **given}
        self.clusters.add(inputs["name"])
        (step,) = ACTION["runs"]["steps"]
        values = {"${{ inputs." + name + " }}": value for name, value in inputs.items()}
        variables = {name: values[expression] for name, expression in step["env"].items()}
        return self.run(step["run"], variables)

    def run(self, script, variables):
        command = ["bash", "-eo", "pipefail", "-c", script]
        environment = self.environment | variables
        return subprocess.run(command, cwd=self.workspace, env=environment, capture_output=True, text=True, check=False)

    def written(self, file):
        return dict(line.split("=", 1) for line in (self.workspace / file).read_text().splitlines())

    def later_step(self, script):
        path = (self.workspace / "GITHUB_PATH").read_text().strip()
        done = self.run(script, self.written("GITHUB_ENV") | {"PATH": f"{path}:/usr/bin:/bin"})
        assert done.returncode == 0, done.stderr
        return done.stdout


@pytest.fixture
def job(tmp_path, engine):
    workflow_job = Job(tmp_path)
    yield workflow_job
    for name in workflow_job.clusters:
        blocking.delete(name, runtime="docker", state_root=str(tmp_path / "state" / "valkey-bootstrap"))


def test_inputs_become_a_cluster_that_later_steps_can_use(job):
    password = "it's $(not) code"
    (job.workspace / "a seed.txt").write_text("SET first 1\n")
    (job.workspace / "more.txt").write_text("INCR first\n")
    data = "a seed.txt\n\n  more.txt\n"
    done = job.use_action(version=image_of("valkey-8.1"), nodes="2", replicas="1", password=password, data=data)
    assert done.returncode == 0, done.stderr
    outputs = job.written("GITHUB_OUTPUT")
    assert outputs.keys() == ACTION["outputs"].keys()
    assert outputs["nodes"].split(",")[0] == f"{outputs['host']}:{outputs['port']}"
    with RedisCluster.from_url(outputs["url"], password=password) as client:
        assert client.incr("first") == 3
        assert [len(client.get_primaries()), len(client.get_replicas())] == [1, 1]
    assert password not in done.stdout + done.stderr + str(job.written("GITHUB_ENV"))
    assert job.later_step('cat "$VALKEY_PASSWORD_FILE"') == password
    job.later_step('valkey-bootstrap reset "$VALKEY_CLUSTER_NAME"')
    assert job.later_step('valkey-bootstrap call -c "$VALKEY_CLUSTER_NAME" GET first').split()[-1] == "2"


def test_the_default_is_the_default_image(job):
    job.environment["VALKEY_PASSWORD_FILE"] = "of an earlier cluster"
    job.environment["VALKEY_SENTINELS"] = "of the workflow itself"
    done = job.use_action(nodes="1")
    assert done.returncode == 0, done.stderr
    assert DEFAULT_IMAGE in done.stderr
    assert [name for name, value in job.written("GITHUB_ENV").items() if not value] == ["VALKEY_PASSWORD_FILE"]
    assert not job.written("GITHUB_OUTPUT")["sentinels"]


def test_three_steps_make_the_three_modes(job):
    def step(name, **inputs):
        done = job.use_action(name=f"{job.name}-{name}", **{key.replace("_", "-"): inputs[key] for key in inputs})
        assert done.returncode == 0, done.stderr
        job.environment |= job.written("GITHUB_ENV")
        return job.written("GITHUB_OUTPUT")

    watched = step(
        "queue", mode="sentinel", replicas="1", sentinels="2", quorum="1", sentinel_port="auto", primary_name="jobs",
        sentinel_set="down-after-milliseconds=4000\n\n  parallel-syncs=7\n", sentinel_auth="true", password="secret",
    )  # fmt: skip
    assert job.later_step('cat "$VALKEY_SENTINEL_PASSWORD_FILE"') == "secret"
    plain = step("cache", mode="standalone", set="hz=20\n\nsave=60 1\n")
    with redis.Redis.from_url(plain["url"], decode_responses=True) as client:
        assert client.config_get("hz", "save") == {"hz": "20", "save": "60 1"}
    assert not job.later_step('printf %s "$VALKEY_SENTINELS$VALKEY_REPLICAS$VALKEY_SENTINEL_PASSWORD_FILE"')
    cluster = step("shop", nodes="1")

    assert watched["nodes"] == f"{watched['host']}:{watched['port']},{watched['replicas']}"
    with redis.Redis.from_url(f"redis://{watched['sentinels'].split(',')[0]}", password="secret") as sentinel:
        known = sentinel.sentinel_master(watched["primary-name"])
    asked = {
        "name": "jobs",
        "quorum": 1,
        "num-other-sentinels": 1,
        "down-after-milliseconds": 4000,
        "parallel-syncs": 7,
    }
    assert {key: known[key] for key in asked} == asked
    assert (plain["nodes"], plain["sentinels"]) == (f"{plain['host']}:{plain['port']}", "")
    for outputs, is_cluster in ((plain, False), (cluster, True)):
        with redis.Redis.from_url(outputs["url"]) as client:
            assert client.info("cluster")["cluster_enabled"] == is_cluster


def test_without_a_name_it_refuses_the_cluster_of_another_job(job):
    # The command is a mock, since this engine may have a developer's cluster named `valkey`.
    scripts = job.workspace / "action/scripts"
    (scripts / "bin").mkdir(parents=True)
    shutil.copy(PROJECT / "scripts/action", scripts)
    (scripts / "_venv").write_text(f"venv={scripts}; ensure_venv() {{ :; }}")
    (scripts / "bin/valkey-bootstrap").write_text('#!/bin/sh\n[ "$1" = list ] && echo "$EXISTING" || exit 9')
    (scripts / "bin/valkey-bootstrap").chmod(0o755)
    job.environment["GITHUB_ACTION_PATH"] = str(scripts.parent)

    def exit_code(name, existing):
        job.environment["EXISTING"] = existing
        done = job.use_action(name=name)
        job.clusters.discard(name)
        return done.returncode

    assert exit_code("", "shop\nvalkey") == 4
    assert exit_code("", "valkey2") == exit_code("valkey", "valkey") == 9, "the step went on to `create`"


def test_a_switch_that_is_neither_true_nor_false_fails_the_step(job):
    done = job.use_action(mode="sentinel", **{"sentinel-auth": "maybe"})
    assert (done.returncode, done.stderr) == (2, "error: the sentinel-auth input must be true or false\n")


@pytest.mark.parametrize(("version", "image"), [("8.99", "valkey/valkey:8.99"), ("redis-7.99", "redis:7.99")])
def test_an_unavailable_version_fails_the_step(job, version, image):
    job.environment["VALKEY_BOOTSTRAP_PULL"] = "never"
    done = job.use_action(version=version)
    assert done.returncode == 3
    assert f"the image {image} was not found locally" in done.stderr
    assert not (job.workspace / "GITHUB_OUTPUT").exists()
