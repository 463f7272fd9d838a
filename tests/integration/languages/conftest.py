import pytest

from tests.support.engine.containers import image_of
from valkey_bootstrap import blocking
from valkey_bootstrap.runtimes.engine.connection import engine_endpoint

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


@pytest.fixture
def directory(reader):
    wrapper = reader.directory / "bin/valkey-bootstrap"
    shebang, rest = wrapper.read_text().split("\n", 1)
    wrapper.write_text(f"{shebang}\n{AWAIT_OTHER_BATCHES}{rest}")
    return reader.directory / "my shop"


@pytest.fixture
def development(reader):
    """The environment variables of a development server, whose key must outlast the test."""
    with blocking.cluster(mode="standalone", runtime="process", state_root=reader.state) as server:
        server.call("SET", "precious", "1")
        yield server.env | {f"REDIS_{name}": server.env[f"VALKEY_{name}"] for name in ("URL", "HOST", "PORT")}
        with server.client() as client:
            assert client.keys() == [b"precious"]


@pytest.fixture(params=["process", pytest.param("docker", marks=pytest.mark.docker)])
def runtime_variables(request, reader, directory):
    """The environment variables that select a runtime."""
    if request.param == "process":
        yield {}
        return
    yield {"DOCKER_HOST": engine_endpoint(), "VALKEY_BOOTSTRAP_IMAGE": image_of("valkey-9.1")}
    for record in blocking.clusters(runtime="docker"):
        if record.working_directory == str(directory.resolve()):
            blocking.delete(record.name, runtime="docker", state_root=reader.state)
