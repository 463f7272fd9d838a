"""`scripts/test` asks before it installs system packages, and enables no service. apt-get and /etc are stubs here."""

import os
import pty
import shutil
import subprocess

import pytest

from tests.support.paths import PROJECT

TOOLS = "bash cat chmod comm dirname env find fold getconf ln mkdir mv rm sed sort tty xargs echo"

APT_GET = """
case "$*" in *install*) ;; *) exit ;; esac
echo "$@" >>installed
usr/sbin/policy-rc.d; echo $? >policy
ln -sf new.service etc/systemd/system/multi-user.target.wants/new.service
ln -sf new etc/rc2.d/S01new
"""

STUBS = {
    "id": "echo 0",
    "apt-get": APT_GET,
    "grep": "exit 1",  # this is not Debian, so no server is downloaded
    **dict.fromkeys(["python3", "pytest", "sleep", "sysctl", "ip", "iptables", "node", "mmdebstrap"], "exit 0"),
}
"""The machine lacks cc and docker-compose."""


def write_script(path, code):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{code}\n")
    path.chmod(0o755)


@pytest.fixture
def machine(tmp_path):
    for name, code in STUBS.items():
        write_script(tmp_path / "bin" / name, code)
    for name in TOOLS.split():
        (tmp_path / "bin" / name).symlink_to(shutil.which(name))
    write_script(tmp_path / ".programs/registry/usr/bin/docker-registry", "")
    write_script(tmp_path / "scripts/_venv", "root=$PWD venv=$PWD; ensure_venv() { :; }; ensure_node_modules() { :; }")
    for name in ("test", "programs", "_apt"):
        shutil.copy(PROJECT / "scripts" / name, tmp_path / "scripts")
    (tmp_path / "usr/sbin").mkdir(parents=True)
    for link in ("etc/rc2.d/S01old", "etc/systemd/system/multi-user.target.wants/old.service"):
        (tmp_path / link).parent.mkdir(parents=True)
        (tmp_path / link).symlink_to("old")
    return tmp_path


def run_tests(machine, stdin=subprocess.DEVNULL, part="processes"):
    env = {"PATH": str(machine / "bin"), "DPKG_ROOT": str(machine), "DOCKER_HOST": os.environ["DOCKER_HOST"]}
    subprocess.run(["scripts/test", *part.split()], cwd=machine, env=env, stdin=stdin, timeout=60, check=True)


def run_as_user(machine, stdin=subprocess.DEVNULL):
    """Run the first part of CI. Its installer leaves a file, installs the binaries, and fails."""
    for name in ("mktemp", "realpath", "tar", "touch"):
        (machine / "bin" / name).symlink_to(shutil.which(name))
    write_script(machine / "bin/chown", "")
    write_script(machine / "bin/setpriv", "mkdir -p .pytest_cache/d/skipped; find . >.pytest_cache/d/skipped/ids")
    write_script(machine / "installer", "touch installing; scripts/programs; touch finished; exit 1")
    shutil.copytree(PROJECT / ".ci", machine / ".ci")
    env = {"PATH": str(machine / "bin"), "DPKG_ROOT": str(machine)}
    argv = [".ci/test-as-user", "copied", "./installer"]
    subprocess.run(argv, cwd=machine, env=env, stdin=stdin, timeout=60, check=True)


def run_at_terminal(machine, typed, run=run_tests):
    """Return what the terminal shows. The script's stdout and stderr go elsewhere."""
    outer, inner = pty.openpty()
    with os.fdopen(outer, "r+b", buffering=0) as screen, os.fdopen(inner, "r+b", buffering=0) as terminal:
        screen.write(typed.encode())
        with os.fdopen(os.open(os.ttyname(inner), os.O_RDONLY | os.O_NOCTTY)) as keyboard:  # as with `</dev/tty`
            run(machine, keyboard)
        terminal.write(b"END")
        shown = b""
        while not shown.endswith(b"END"):
            shown += screen.read(4096)
        return shown.decode()


def installed(machine):
    log = machine / "installed"
    return log.read_text().partition("--no-upgrade")[2].split() if log.exists() else []


def test_without_a_terminal_the_packages_are_installed(machine):
    run_tests(machine)
    assert installed(machine) == ["gcc", "docker-compose"]


def test_the_core_tests_get_only_their_own_packages(machine):
    (machine / "bin" / "node").unlink()
    write_script(machine / "scripts/engine", "")
    write_script(machine / "scripts/lint", "")
    run_tests(machine, part="")
    assert installed(machine) == ["nodejs"]


@pytest.mark.parametrize(("typed", "approved"), [("y\n", True), ("n\n", False), ("\n", False), ("\x04", False)])
def test_at_a_terminal_the_packages_are_listed_and_confirmed_once(machine, typed, approved):
    shown = run_at_terminal(machine, typed)
    assert "docker-compose gcc" in shown
    assert shown.count("[y/N]") == 1
    assert installed(machine) == (["gcc", "docker-compose"] if approved else [])


@pytest.mark.parametrize("stubs", [{"id": "echo 1000"}, {"cc": "", "docker-compose": ""}], ids=["user", "complete"])
def test_there_is_no_question_if_nothing_would_be_installed(machine, stubs):
    for name, code in stubs.items():
        write_script(machine / "bin" / name, code)
    assert "[y/N]" not in run_at_terminal(machine, "y\n")
    assert installed(machine) == []


def test_ci_installs_after_it_has_copied_the_checkout_and_waits_for_that(machine):
    run_as_user(machine)
    copied = (machine / "copied").read_text().splitlines()
    assert "./scripts/test" in copied
    assert "./installing" not in copied
    assert (machine / "finished").exists()
    assert installed(machine) == ["gcc", "docker-compose"]


def test_at_a_terminal_ci_installs_no_package_in_the_background(machine):
    run_at_terminal(machine, "", run_as_user)
    assert (machine / "finished").exists()
    assert installed(machine) == []


@pytest.mark.parametrize("exit_code", [0, 100])
def test_new_services_are_neither_started_nor_enabled_even_if_apt_fails(machine, exit_code):
    write_script(machine / "bin/apt-get", f"{APT_GET}exit {exit_code}")
    run_tests(machine)
    links = {path.name for path in (machine / "etc").rglob("*") if path.is_symlink()}
    assert links == {"old.service", "S01old", "K01new"}
    assert (machine / "policy").read_text() == "101\n"
    assert not (machine / "usr/sbin/policy-rc.d").exists()


def test_an_existing_policy_stays(machine):
    write_script(machine / "usr/sbin/policy-rc.d", "exit 104")
    run_tests(machine)
    assert (machine / "policy").read_text() == "104\n"
    assert (machine / "usr/sbin/policy-rc.d").exists()
