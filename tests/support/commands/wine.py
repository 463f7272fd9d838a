"""Runs commands with Python for Windows under wine, which `scripts/wine` installs."""

import os
import subprocess
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path, PureWindowsPath

from tests.support.network import named_pipe
from tests.support.network.relay import Relay
from tests.support.paths import PROJECT
from tests.support.prerequisites import PROGRAMS, not_installed

_SCRIPT = PROJECT / "scripts" / "wine"

# Node.js cannot use the Unix pipes that wine passes on, so commands get Windows pipes.
_WITH_WINDOWS_PIPES = """
import shutil, subprocess, sys
done = subprocess.run([shutil.which(sys.argv[1]), *sys.argv[2:]], input=b"", capture_output=True)
sys.stdout.buffer.write(done.stdout)
sys.stderr.buffer.write(done.stderr)
sys.exit(done.returncode)
"""


def windows_path(path):
    return str(PureWindowsPath("Z:", path))


@dataclass(frozen=True)
class Windows:
    """A wine prefix, with a working directory whose virtual environment is on the PATH."""

    root: Path
    launcher: tuple[str, ...]

    @property
    def directory(self):
        return self.root / "my café"

    def environment(self):
        return {
            "PATH": os.environ["PATH"],
            "HOME": str(self.root),
            "LANG": "C.UTF-8",
            "WINEPREFIX": str(self.root / "prefix"),
            "WINEPATH": windows_path(self.directory / "venv" / "Scripts"),
            "NPM_CONFIG_UPDATE_NOTIFIER": "false",
        }

    def run(self, *argv, exit_code=0, **variables):
        """Run a command, and check its exit code."""
        done = subprocess.run(
            [*self.launcher, "python", "-c", _WITH_WINDOWS_PIPES, *argv],
            cwd=self.directory, env=self.environment() | variables, input="", capture_output=True, encoding="cp1252",
            errors="replace", timeout=400, check=False,
        )  # fmt: skip
        assert done.returncode == exit_code, done.stdout + done.stderr
        assert "Traceback" not in done.stderr, done.stderr
        return done

    def cli(self, *args, **options):
        return self.run("valkey-bootstrap", *args, **options)


@contextmanager
def open_windows(root, engine_socket, prefix):
    """Yield a new Windows with the package installed, and with the engine at Docker's default named pipe.

    `prefix` is the command that enters the namespaces in which it runs.
    """
    if not (PROGRAMS / "wine" / "wheels" / "requirements").exists():
        not_installed("wine", "further")
    windows = Windows(root, (*prefix, str(_SCRIPT), "run"))
    windows.directory.mkdir()
    with (
        Relay(prefix=prefix) as relay,
        subprocess.Popen(
            [*windows.launcher, "python", windows_path(named_pipe.__file__), str(relay.open(engine_socket))],
            env=windows.environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
        ) as pipe,
    ):  # fmt: skip
        try:
            assert pipe.stdout.readline().strip() == b"listening"
            windows.run("python", "-m", "venv", "venv")
            windows.run("pip", "install", "--no-compile", f"{windows_path(PROJECT)}[embedded]", "pytest")
            yield windows
        finally:
            subprocess.run([_SCRIPT, "stop"], env=windows.environment(), timeout=60, check=False)
            pipe.kill()
