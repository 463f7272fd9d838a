"""`bootstrap` is the short name of the package, with the same modules."""

import subprocess
import sys

import pytest

from tests.support.paths import PROJECT

SAME_MODULES = """
assert bootstrap.errors is valkey_bootstrap.errors
assert bootstrap.errors.BootstrapError is bootstrap.BootstrapError
assert valkey_bootstrap.errors.__spec__.name == "valkey_bootstrap.errors"
from bootstrap.blocking import Cluster
from bootstrap.testing.runtime import FakeRuntime
assert Cluster is valkey_bootstrap.blocking.Cluster
assert FakeRuntime is valkey_bootstrap.testing.FakeRuntime
"""


def run_python(*args):
    return subprocess.run([sys.executable, *args], cwd=PROJECT, check=False, capture_output=True, text=True)


@pytest.mark.parametrize("order", ["bootstrap.errors, valkey_bootstrap", "valkey_bootstrap.errors, bootstrap.errors"])
def test_no_module_is_loaded_twice(order):
    done = run_python("-c", f"import {order}{SAME_MODULES}")
    assert done.returncode == 0, done.stderr


def test_an_unknown_module_is_reported_by_the_name_that_was_imported():
    assert "No module named 'bootstrap.unknown'" in run_python("-c", "import bootstrap.unknown").stderr


def test_the_short_name_runs_the_command():
    assert run_python("-m", "bootstrap", "--version").stdout.startswith("valkey-bootstrap ")
