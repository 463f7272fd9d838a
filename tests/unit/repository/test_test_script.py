"""`scripts/test` succeeds only if pytest has run and passed. The executables that it calls are stubs here."""

import re
import shutil
import subprocess
import sys

import pytest
from hypothesis import HealthCheck, settings

from tests.support.paths import PROJECT
from tests.support.prerequisites import THOROUGH

MISSING = "exit 127"


@pytest.fixture
def run_script(tmp_path):
    """Run a part of `scripts/test`. Each keyword argument names an executable and gives its shell code."""
    scripts = tmp_path / "scripts"
    programs = tmp_path / "venv" / "bin"
    scripts.mkdir()
    programs.mkdir(parents=True)
    shutil.copy(PROJECT / "scripts" / "test", scripts)
    (scripts / "_venv").write_text("root=$PWD venv=$PWD/venv; ensure_venv() { :; }")
    (scripts / "lint").symlink_to(programs / "lint")

    def run(part="quick", **codes):
        for name, code in {"lint": "true", "pytest": 'echo pytest "$@"', **codes}.items():
            (programs / name).write_text(f"#!/bin/sh\n{code}\n")
            (programs / name).chmod(0o755)
        command = ["bash", "scripts/test", part]
        return subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=60, check=False)

    return run


def test_cores_are_counted_without_nproc(run_script):
    done = run_script(nproc=MISSING, getconf="echo 4")
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.startswith("pytest --numprocesses 6 ")


@pytest.mark.parametrize("codes", [{"nproc": MISSING, "getconf": MISSING}, {"nproc": "echo 2 cores"}])
def test_a_run_that_never_reaches_pytest_fails(run_script, codes):
    done = run_script(**codes)
    assert done.stdout == ""
    assert done.returncode != 0


@pytest.mark.parametrize("code", [pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED])
def test_the_exit_code_is_that_of_pytest(run_script, code):
    assert run_script(pytest=f"exit {code.value}").returncode == code


def test_findings_of_the_linters_fail_a_run_whose_tests_pass(run_script):
    done = run_script(lint="echo line too long; exit 1")
    assert done.returncode == 1
    assert done.stdout.startswith("pytest ")
    assert "line too long" in done.stderr


def test_the_workflow_runs_what_quick_leaves_out(run_script):
    lint = 'echo "checks: ${*:-all}."; exit 1'
    quick, memory = run_script("quick", lint=lint), run_script("memory", lint=lint)
    assert "-m not thorough and not servers and not slow tests" in quick.stdout
    assert "checks: format style types imports." in quick.stderr
    assert "-m not thorough and not servers tests" in memory.stdout
    assert "checks: all." in memory.stderr
    assert '["memory", "processes", "containers"]' in (PROJECT / ".github/workflows/tests.yml").read_text()


def test_property_tests_depend_on_no_clock_and_only_in_a_thorough_run_on_chance():
    defaults = settings()
    assert defaults.deadline is None
    assert HealthCheck.too_slow in defaults.suppress_health_check
    assert defaults.derandomize != THOROUGH


@pytest.mark.skipif(sys.platform != "linux", reason="scripts/engine starts an engine only on Linux")
@pytest.mark.parametrize(
    ("pid", "name", "kept"), [("$$", "bash", True), ("$$", "containerd", False), ("0", "bash", False)]
)
def test_a_stale_pid_file_does_not_block_the_engine(tmp_path, pid, name, kept):
    script = (PROJECT / "scripts" / "engine").read_text()
    [function] = re.findall(r"^remove_stale_pid_file\(\).*?^}$", script, re.MULTILINE | re.DOTALL)
    lines = f"{function}\nprintf {pid} >engine.pid\nremove_stale_pid_file engine.pid {name}"
    subprocess.run(["bash", "-euc", lines], cwd=tmp_path, check=True)
    assert (tmp_path / "engine.pid").exists() == kept
