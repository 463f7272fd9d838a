"""The Go and Node.js pages and examples work as printed: in parallel, on reused clusters, and with fresh seed data."""

import json
import os
import shutil
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.clients.libraries import CLIENTS
from tests.support.doc_reader import (
    EXAMPLES,
    PROJECT,
    SHELL_BLOCK,
    DocReader,
    command_in_readme,
    documented_files,
    prepare_node,
)
from tests.support.engine.containers import image_of
from tests.support.prerequisites import PROGRAMS, not_installed
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

GO_MODULES = {
    "github.com/redis/go-redis/v9": "github.com/redis/go-redis",
    "github.com/cespare/xxhash/v2": "github.com/cespare/xxhash/v2",
    "github.com/dgryski/go-rendezvous": "github.com/dgryski/go-rendezvous",
}
"""A dependency of the example -> its directory in .programs/go-modules."""

AWAIT_OTHER_BATCHES = """\
if [ "$1" = batch ] && [ -n "$STARTED" ]; then
    touch "$STARTED/$$"
    tries=0
    until [ "$(ls "$STARTED" | wc -l)" -ge "$PARALLEL" ]; do
        [ $((tries += 1)) -le 1800 ] || { echo 'the tests do not run in parallel' >&2; exit 1; }
        sleep 0.1
    done
fi
"""

go_group = pytest.mark.xdist_group("go")  # they share the build cache, which takes half a minute to fill


@dataclass
class Project:
    """A user's project, in a directory whose name has a space. `command` runs its tests."""

    reader: DocReader
    directory: Path
    command: str
    variables: dict[str, str]

    def run(self, command=None, *, passes=True, **variables):
        done = self.reader.run(
            "bash", "-c", command or self.command, cwd=self.directory, more=self.variables | variables
        )
        output = done.stdout + done.stderr
        assert (done.returncode == 0) == passes, output
        return output

    def run_in_parallel(self, count, **variables):
        """Run the tests. None begins before `count` packages or files have a cluster."""
        started = self.reader.directory / "started"
        shutil.rmtree(started, ignore_errors=True)
        started.mkdir()
        return self.run(STARTED=str(started), PARALLEL=str(count), **variables)

    def clusters(self):
        records = blocking.clusters(runtime="process", state_root=self.reader.state)
        assert all(record.orphan for record in records), "a cluster was not released"
        return {(record.name, record.created_at): record.owner["since"] for record in records}

    def assert_a_rerun_reuses(self, count, **variables):
        before = self.clusters()
        self.run_in_parallel(count, **variables)
        after = self.clusters()
        assert len(before) == count
        assert after.keys() == before.keys()
        assert all(after[cluster] > before[cluster] for cluster in before), "a cluster was not used again"

    def edit(self, file, old, new):
        path = self.directory / file
        assert old in path.read_text()
        path.write_text(path.read_text().replace(old, new))
        backdate(path)

    def assert_changed_seed_data_fails(self):
        self.edit("seed.txt", "stock:tea 10", "stock:tea 4242")
        output = self.run(passes=False)
        assert "424" in output
        return output


def backdate(path):
    """Go caches no result that depends on a file from the last two seconds."""
    modified = path.stat().st_mtime - 60
    os.utime(path, (modified, modified))


@pytest.fixture
def directory(reader):
    wrapper = reader.directory / "bin/valkey-bootstrap"
    shebang, rest = wrapper.read_text().split("\n", 1)
    wrapper.write_text(f"{shebang}\n{AWAIT_OTHER_BATCHES}{rest}")
    return reader.directory / "my shop"


def copy_example(name, directory):
    """Return the command that tests it."""
    shutil.copytree(EXAMPLES / name, directory, ignore=shutil.ignore_patterns("node_modules"))
    for file in ("seed.txt", "valkey.toml"):
        backdate(directory / file)
    return command_in_readme(directory)


def copy_page(name, directory):
    """Return the last line of each block of commands. Those before it install packages."""
    for file, text in documented_files(f"integrations/{name}.md").items():
        (directory / file).parent.mkdir(parents=True, exist_ok=True)
        (directory / file).write_text(text)
        backdate(directory / file)
    blocks = SHELL_BLOCK.findall((PROJECT / f"docs/integrations/{name}.md").read_text())
    return [block.splitlines()[-1] for block in blocks]


def scripts_guide_line(word):
    blocks = SHELL_BLOCK.findall((PROJECT / "docs/guides/scripts.md").read_text())
    (line,) = [line for block in blocks for line in block.splitlines() if word in line]
    return line


@pytest.mark.parametrize(
    ("page", "example", "file"),
    [("go", "go_shop", "internal/valkeytest/valkeytest.go"), ("nodejs", "node_shop", "valkey.js")],
)
def test_a_page_prints_the_helper_of_its_example(page, example, file):
    assert documented_files(f"integrations/{page}.md")[file] == (EXAMPLES / example / file).read_text()


# Go.


@pytest.fixture(scope="module")
def go_cache(tmp_path_factory):
    return tmp_path_factory.mktemp("go-cache")


@pytest.fixture
def go(reader, directory, go_cache):
    """The environment variables with which Go builds the project without a module proxy."""
    if not (PROGRAMS / "go/bin/go").exists():
        not_installed("Go", "clients")
    if not (PROGRAMS / "go-modules").exists():
        not_installed("go-redis", "clients")
    lines = ["go 1.26", f"use {json.dumps(str(directory))}"]
    for module, path in GO_MODULES.items():
        lines.append(f"replace {module} => {json.dumps(str(PROGRAMS / 'go-modules' / path))}")
    workspace = reader.directory / "go.work"
    workspace.write_text("\n".join(lines))
    return {
        "PATH": f"{PROGRAMS / 'go/bin'}:{reader.env()['PATH']}",
        "GOWORK": str(workspace),
        "GOCACHE": str(go_cache),
        "GOFLAGS": "-p=2",
        "GOPROXY": "off",
        "GOROOT": "",
        "GOTOOLCHAIN": "local",
        "CGO_ENABLED": "0",
    }


def check_go_project(project, packages):
    assert project.run("gofmt -l . && go vet ./...") == ""
    project.run_in_parallel(packages)
    project.assert_a_rerun_reuses(packages, GOFLAGS="-p=2 -count=1")
    assert project.run().count("(cached)") == packages
    assert "valkey-bootstrap cli -c kept-" in project.assert_changed_seed_data_fails()


@go_group
@pytest.mark.slow
def test_the_go_example(reader, directory, go):
    project = Project(reader, directory, copy_example("go_shop", directory), go)
    check_go_project(project, packages=2)

    one_package = "go test ./orders"
    project.edit("seed.txt", "4242", "10")
    project.run(one_package)
    assert "(cached)" in project.run(one_package)
    project.edit("valkey.toml", "nodes = 6", 'name = "dev"')
    assert "(cached)" not in project.run(one_package, VALKEY_BOOTSTRAP_NAME="dev")
    project.edit("valkey.toml", 'name = "dev"', 'url_env = "REDIS_URL"')
    assert "url_env does not reach these tests" in project.run(one_package, passes=False)
    project.edit("valkey.toml", 'url_env = "REDIS_URL"', 'mode = "standalone"')
    inherited = {"VALKEY_CLUSTER_NODES": "127.0.0.1:1"}
    assert "VALKEY_CLUSTER_NODES is not set" in project.run(one_package, passes=False, **inherited)


@go_group
@pytest.mark.slow
def test_the_go_page(reader, directory, go):
    (command,) = copy_page("go", directory)
    shutil.copy(EXAMPLES / "go_shop/go.mod", directory)  # in place of `go mod init` and `go get`
    check_go_project(Project(reader, directory, command, go), packages=1)


GO_TEST_WITHOUT_RESET = """package shop
import ("testing"; "example.com/shop/internal/valkeytest")
func TestIt(t *testing.T) {
    if got := valkeytest.Run(t, "cli", "GET", "stock:tea"); got != "10\\n" { t.Fatal(got) }
}
"""


@go_group
def test_changed_seed_data_also_fails_a_go_test_without_a_reset(reader, directory, go):
    copy_example("go_shop", directory)
    (directory / "shop_test.go").write_text(GO_TEST_WITHOUT_RESET)
    project = Project(reader, directory, "go test .", go)
    project.run()
    assert "(cached)" in project.run()
    project.assert_changed_seed_data_fails()


@go_group
def test_the_go_line_without_the_helper_is_never_cached(reader, directory, go):
    directory.mkdir()
    (directory / "go.mod").write_text("module example.com/shop\n")
    (directory / "shop_test.go").write_text('package shop\nimport "testing"\nfunc TestIt(t *testing.T) {}\n')
    project = Project(reader, directory, scripts_guide_line("go test"), go)
    for _ in range(2):
        output = project.run()
        assert "ok  \texample.com/shop" in output
        assert "(cached)" not in output


# Node.js.


@pytest.mark.slow
def test_the_node_js_example(reader, directory):
    command = copy_example("node_shop", directory)
    needed = json.loads((directory / "package.json").read_text())["dependencies"]
    assert needed.items() <= json.loads((CLIENTS / "package.json").read_text())["dependencies"].items()
    # By default, Node.js leaves one core free.
    project = Project(reader, directory, f"{command} -- --test-concurrency=2", prepare_node(reader))
    assert "pass 3" in project.run_in_parallel(2)
    project.assert_a_rerun_reuses(2)
    project.assert_changed_seed_data_fails()


@pytest.mark.docker
def test_the_node_js_example_with_containers(reader, directory):
    """Containers announce other addresses than those at which they are published."""
    engine = {"DOCKER_HOST": engine_endpoint(), "VALKEY_BOOTSTRAP_IMAGE": image_of("valkey-9.1")}
    project = Project(reader, directory, copy_example("node_shop", directory), prepare_node(reader) | engine)
    try:
        assert "pass 3" in project.run()
    finally:
        for record in blocking.clusters(runtime="docker"):
            if record.working_directory == str(directory.resolve()):
                blocking.delete(record.name, runtime="docker", state_root=reader.state)


@pytest.mark.slow
def test_the_node_js_page(reader, directory):
    _, command = copy_page("nodejs", directory)
    shutil.copy(directory / "stock.test.js", directory / "second.test.js")
    project = Project(reader, directory, command, prepare_node(reader) | {"VITEST_MAX_WORKERS": "2"})
    assert "4 passed" in project.run_in_parallel(2)
    project.assert_a_rerun_reuses(2)
    project.assert_changed_seed_data_fails()


def test_the_lines_that_wrap_npm_test(reader, directory):
    simplest, _ = copy_page("nodejs", directory)
    script = 'echo "$VALKEY_URL and redis://${CACHE_HOST-$REDIS_HOST}:${CACHE_PORT-$REDIS_PORT}."'
    (directory / "package.json").write_text(json.dumps({"scripts": {"test": script}}))
    project = Project(reader, directory, simplest, prepare_node(reader))
    for _ in range(2):
        for output in (project.run(), project.run(scripts_guide_line("CACHE_HOST"))):
            (line,) = [line for line in output.splitlines() if line.startswith("redis://127.0.0.1:")]
            assert line == "{0} and {0}.".format(line.split()[0])


def test_the_node_js_helper_reports_why_it_has_no_cluster(reader, directory):
    copy_example("node_shop", directory)
    project = Project(reader, directory, "node valkey.js", prepare_node(reader))
    output = project.run(passes=False, VALKEY_BOOTSTRAP_NODES="many")
    assert "many" in output
    assert "valkey-bootstrap has exited with 2" in output
    without_path = 'node=$(command -v node); PATH=/missing "$node" valkey.js'
    assert "valkey-bootstrap cannot be started" in project.run(without_path, passes=False)
    project.edit("valkey.toml", "nodes = 6", 'url_env = "REDIS_URL"')
    assert "url_env does not reach these tests" in project.run(passes=False)


def test_the_node_js_helper_sets_only_the_variables_of_its_cluster(reader, directory):
    copy_example("node_shop", directory)
    (directory / "valkey.toml").write_text('mode = "standalone"')
    (directory / "show.js").write_text("""
        import { release, reset } from "./valkey.js";
        await release();
        const late = await reset().catch((error) => error.message);
        console.log(JSON.stringify([process.env.VALKEY_CLUSTER_NODES, process.env.VALKEY_PASSWORD_FILE, late]));
    """)
    state = reader.directory / "it's state"
    variables = {"VALKEY_CLUSTER_NODES": "127.0.0.1:1", "VALKEY_BOOTSTRAP_GENERATE_PASSWORD": "1"}
    variables |= {"VALKEY_BOOTSTRAP_STATE_ROOT": str(state), **prepare_node(reader)}
    project = Project(reader, directory, "node show.js", variables)
    try:
        nodes, password_file, late = json.loads(project.run())
        assert nodes is None
        assert state in Path(password_file).parents
        assert "the cluster was released" in late
    finally:
        project.run("valkey-bootstrap delete --orphans")
