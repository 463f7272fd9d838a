"""Every example works unchanged. ../languages/ has those in Go and Node.js."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import docker
import pytest
import yaml

from tests.support.doc_reader import (
    EXAMPLES,
    PROJECT,
    DocReader,
    command_in_readme,
    documented_files,
    run_suite,
    with_failover_timeout,
)
from tests.support.engine.containers import image_of
from tests.support.network.free_ports import free_block
from tests.support.prerequisites import PROGRAMS, not_installed, require_binary
from tests.support.raw_client import is_listening, nodes_known_to
from tests.support.waiting import until
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

pytestmark = pytest.mark.servers

# FastAPI.


@contextmanager
def uvicorn(reader: DocReader, directory: Path, port: int) -> Iterator[Path]:
    """Run the application with auto-reload, and yield its log."""
    log = reader.directory / "uvicorn.log"
    argv = [sys.executable, "-m", "uvicorn", "main:app", "--reload", "--port", str(port)]
    with log.open("wb") as output:
        process = subprocess.Popen(argv, cwd=directory, env=reader.env(), stdout=output, stderr=output)
    try:
        until(lambda: is_listening(port))  # uvicorn logs "startup complete" before it listens
        yield log
    finally:
        process.terminate()
        process.wait(60)


def request_app(port: int, path: str, method: str = "GET") -> Any:
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method=method)
    with urllib.request.urlopen(request, timeout=60) as reply:
        return yaml.safe_load(reply.read())


def test_the_application_finds_its_cluster_again(reader: DocReader) -> None:
    directory, port = reader.copy("fastapi_app"), free_block(1)

    def ids() -> set[str]:
        running = blocking.attach("hits", runtime="process", state_root=str(reader.state))
        return set(nodes_known_to(running.endpoints()[0].port))

    with uvicorn(reader, directory, port) as log:
        assert [request_app(port, "/hits/home", "POST") for _ in range(2)] == [1, 2]
        health = request_app(port, "/health")
        assert (health["healthy"], sorted(health["nodes"].values())) == (True, ["primary"] * 3 + ["replica"] * 3)
        before = ids()
        assert len(before) == 6
        code = directory / "main.py"
        code.write_text(code.read_text().replace('"/health"', '"/cluster"'))
        until(lambda: log.read_text().count("Application startup complete") == 2)
        assert request_app(port, "/cluster")["healthy"] is True
        assert request_app(port, "/hits/home", "POST") == 3
        assert ids() == before
    assert "Traceback" not in log.read_text()
    with uvicorn(reader, directory, port):
        assert request_app(port, "/hits/home", "POST") == 4
    assert ids() == before
    assert reader.run("valkey-bootstrap", "delete", "hits").returncode == 0


# The suite.


@pytest.mark.sampled("0")
@pytest.mark.parametrize("workers", [0, 2])
def test_the_suite(reader: DocReader, workers: int) -> None:
    done = run_suite(reader, reader.copy("pytest_suite"), "-n", str(workers))
    assert done.returncode == 0, done.stdout + done.stderr
    assert "6 passed" in done.stdout


@pytest.mark.thorough
@pytest.mark.docker
@pytest.mark.slow
def test_the_suite_with_containers(reader: DocReader, engine: docker.DockerClient) -> None:
    where = ("--valkey-runtime", "docker", "--valkey-image", image_of("valkey-9.1"))
    done = run_suite(reader, reader.copy("pytest_suite"), *where, more={"DOCKER_HOST": engine_endpoint()})
    assert done.returncode == 0, done.stdout + done.stderr


def readme_examples():
    return re.findall(r"^```python\n(.*?)^```", (PROJECT / "README.md").read_text(), re.DOTALL | re.MULTILINE)


PAGES_WITH_TESTS = (
    "guides/faults.md",
    "guides/sentinel.md",
    "integrations/fastapi.md",
    "integrations/pytest.md",
    "integrations/unittest.md",
    "reference/clients.md",
)
"""The recipes for Celery and Django are not listed, because each needs its own `run` command."""


@pytest.mark.slow
@pytest.mark.sampled("conftest")
@pytest.mark.parametrize("configuration", ["conftest", "pyproject"])
def test_the_documented_tests_run_in_one_directory(reader, configuration):
    files = {"test_orders.py": readme_examples()[0]}
    for page in PAGES_WITH_TESTS:
        more_files = documented_files(page)
        assert files.keys().isdisjoint(more_files), page
        files |= more_files
    del files["test_network_faults.py"]  # it needs containers: see test_the_ten_situations_of_the_manual
    if configuration == "pyproject":
        del files["conftest.py"]  # it would replace the table
    for name, code in files.items():
        (reader.directory / name).write_text(with_failover_timeout(code))
    allow_httpx = ("-W", "ignore:Using `httpx` with `starlette.testclient` is deprecated")
    done = run_suite(reader, reader.directory, *allow_httpx, "-o", "asyncio_default_fixture_loop_scope=function")
    assert done.returncode == 0, done.stdout + done.stderr
    assert "26 passed" in done.stdout


@pytest.mark.core
@pytest.mark.slow
def test_the_python_code_of_the_readme(reader: DocReader) -> None:
    code, embedding = readme_examples()
    done = reader.run(sys.executable, "-W", "error", "-c", embedding)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("redis://127.0.0.1:")
    assert code in (PROJECT / "docs/index.md").read_text()
    (reader.directory / "test_orders.py").write_text(code)
    done = run_suite(reader, reader.directory, "test_orders.py", "-o", "asyncio_default_fixture_loop_scope=function")
    assert "1 passed" in done.stdout, done.stdout + done.stderr


# Projects whose tests run under `run`.


def test_the_django_project(reader: DocReader) -> None:
    directory = reader.copy("django_shop")
    plugins = {
        "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
        "PYTEST_PLUGINS": "valkey_bootstrap.pytest_plugin,pytest_django.plugin",
    }
    done = reader.run("bash", "-c", command_in_readme(directory), cwd=directory, more=plugins)
    assert done.returncode == 0, done.stdout + done.stderr
    assert re.search(r"= 3 passed in ", done.stdout)

    (directory / "valkey.toml").write_text(
        'name = "django-dev"\nnodes = 1\nruntime = "process"\nbase-port = "auto"\nfrom = "seed.txt"\n'
    )
    script = f"""
        valkey-bootstrap create --config valkey.toml -q >&2 && valkey-bootstrap cli -c django-dev SET mine 1 >&2
        {command_in_readme(directory).replace(" --reuse", "")} -k seed_data >&2
        echo $? $(valkey-bootstrap cli -c django-dev GET mine)
        valkey-bootstrap delete django-dev
    """
    done = reader.run("bash", "-c", script, cwd=directory, more=plugins)
    assert done.stdout == "0 1\n", done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("package", ["limits[redis]", "celery[redis]", "redis==5.*"])
def test_the_wheel_beside_the_packages_of_an_application(reader: DocReader, package: str) -> None:
    own = reader.directory / "venv" / "bin"

    def run(*argv: str | Path, cwd: Path | None = None) -> str:
        done = reader.run(*argv, cwd=cwd, more={"PYTHONPATH": "", "PATH": f"{own}:{os.environ['PATH']}"})
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    run(sys.executable, "-m", "venv", own.parent)
    run(own / "pip", "install", package, "django", "pytest-django", "pytest-asyncio")
    # pytest brings the newest Pygments, and accepts the older one that rich requires.
    before = set(run(own / "pip", "freeze", "--exclude", "pygments").splitlines())
    run(own / "pip", "install", PROJECT)
    assert before <= set(run(own / "pip", "freeze").splitlines()), "a package of the application was replaced"
    run(own / "pip", "check")
    for words in (("--nodes", "5", "--replicas", "1", "--base-port", "auto"), ("status",), ("doctor",), ("delete",)):
        run(own / "python", "-m", "bootstrap", *words)
    assert "6 passed" in run(own / "pytest", cwd=reader.copy("pytest_suite"))
    project = reader.copy("django_shop")
    assert "3 passed" in run("bash", "-c", command_in_readme(project), cwd=project)


# The script.


def test_the_script(reader: DocReader) -> None:
    done = reader.run(sys.executable, EXAMPLES / "script.py")
    assert (done.returncode, done.stderr) == (0, "")
    key_counts = {
        int(line.split()[0]): [int(size) for size in re.findall(r"\d+", line)[1:]] for line in done.stdout.splitlines()
    }
    assert {primaries: len(sizes) for primaries, sizes in key_counts.items()} == {3: 3, 5: 5}
    assert all(sum(sizes) == 1000 for sizes in key_counts.values())


# The workflow.

WORKFLOW: dict[str, Any] = yaml.safe_load((EXAMPLES / "github-actions.yml").read_text())


USER_OF_URL = """
import os
from redis.cluster import RedisCluster

def test_six_nodes():
    with RedisCluster.from_url(os.environ["VALKEY_URL"]) as client:
        assert client.set("key", "value")
        assert len(client.get_nodes()) == 6
"""


@pytest.mark.sampled("several")
@pytest.mark.parametrize("job", ["one-command", "several-steps"])
def test_the_workflow(reader: DocReader, job: str) -> None:
    """Runs each `run` step as a runner would, except pip: the package is already installed."""
    (reader.directory / "test_url.py").write_text(USER_OF_URL)
    exported = reader.directory / "exported"
    exported.touch()
    steps = [step for step in WORKFLOW["jobs"][job]["steps"] if "run" in step]
    assert steps[0]["run"].startswith("pip install ")
    for step in steps[1:]:
        variables = dict(line.split("=", 1) for line in exported.read_text().splitlines())
        script = reader.directory / "step.sh"
        script.write_text(step["run"])
        # https://docs.github.com/actions/reference/workflows-and-actions/workflow-syntax: an unspecified shell.
        done = reader.run("bash", "-e", script, more={**variables, "GITHUB_ENV": str(exported)})
        assert done.returncode == 0, (step, done.stdout, done.stderr)
        if "pytest" in step["run"]:
            assert "1 passed" in done.stdout
    # A real runner removes the cluster with its machine.
    for name in ["ci"] if job == "several-steps" else []:
        assert reader.run("valkey-bootstrap", "delete", name).returncode == 0


def test_workflows_are_valid() -> None:
    files = [EXAMPLES / "github-actions.yml", *(PROJECT / ".github" / "workflows").iterdir()]
    done = subprocess.run(
        [require_binary("actionlint", "servers"), *files], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_actions_have_a_version() -> None:
    used = {step["uses"] for job in WORKFLOW["jobs"].values() for step in job["steps"] if "uses" in step}
    # `scripts/release.py names` writes the repository into both files.
    (documented,) = set(re.findall(r"uses: (\S+@main)", (PROJECT / "docs/integrations/github-actions.md").read_text()))
    assert used == {"actions/checkout@v6", "actions/setup-python@v6", documented}


@pytest.mark.thorough
def test_the_python_of_conda_forge_starts_servers(reader: DocReader) -> None:
    """It lacks functions that other builds have, such as `setsid` in `os.posix_spawn`."""
    python = PROGRAMS / "python/bin/python"
    if not python.exists():
        not_installed("Python of conda-forge", "further")
    own, lock = reader.directory / "venv/bin", PROJECT / "scripts/requirements/run.lock"
    for argv in (
        (python, "-m", "venv", own.parent),
        (own / "pip", "install", "--no-compile", "--no-deps", "--require-hashes", "--requirement", lock),
        (own / "python", "-W", "error", "-m", "valkey_bootstrap", "run", "--runtime", "process", "--", "true"),
    ):
        done = reader.run(*argv)
        assert done.returncode == 0, done.stdout + done.stderr
