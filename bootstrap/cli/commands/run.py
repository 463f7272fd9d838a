"""`valkey-bootstrap run`: runs a command against a temporary cluster."""

from __future__ import annotations

import errno
import os
import shlex
import shutil
import signal
import textwrap
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap.cli import create_output, options, signals
from valkey_bootstrap.cli.context import CliContext, Exit
from valkey_bootstrap.cli.environment import WITHOUT_CLUSTER_MODE
from valkey_bootstrap.errors import BootstrapError, UsageError
from valkey_bootstrap.operations.lookup.run_cluster import RunCluster, run_cluster
from valkey_bootstrap.planning.spec import RuntimeKind

if TYPE_CHECKING:
    from anyio.abc import Process

    from valkey_bootstrap.api import Cluster

_IGNORABLE_SIGNALS = (signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
FORWARDED_SIGNALS = (signal.SIGINT, signal.SIGTERM, *_IGNORABLE_SIGNALS)
TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
"""The signals that a terminal sends to its whole foreground process group."""


class CannotRun(UsageError):
    """The command exists but cannot be executed. The exit code follows the shell convention."""

    exit_code = 126
    default_code = "command-not-executable"


class NoSuchCommand(UsageError):
    """The command was not found."""

    exit_code = 127
    default_code = "command-not-found"


@click.command(
    "run",
    short_help="Run a command with a temporary cluster.",
    # Flags before the command name belong to this tool; flags after it belong to the command.
    context_settings={"allow_interspersed_args": False},
)
@options.spec_options(*options.CLUSTER_FLAGS, name="a random one", base_port="auto")
@options.timeout_option("Give up if the cluster is not ready after this many seconds.")
@options.output_options(quiet="Print only warnings and errors.")
@click.argument("command", nargs=-1, type=click.UNPROCESSED, metavar="[--] COMMAND [ARG]...")
def run(command: tuple[str, ...], timeout: float, **flags: Any) -> None:
    """Create a cluster, run a command that uses it, and delete the cluster.

    The command finds the cluster in environment variables such as VALKEY_URL and VALKEY_CLUSTER_NODES.

    If a cluster of the given name exists already, the command uses it, and it is not deleted.

    The exit code is that of the command. It is 126 or 127 if the command cannot be run, and 128 + N if signal N ended
    it.
    """
    frame = CliContext(flags)
    login = options.take_login(flags)
    certificates = options.take_certificates(flags)
    child = Child(command)
    sources = options.take_sources(flags)
    from valkey_bootstrap import api

    embedded = api.embedded_spec(None, {})
    spec, given = options.read_spec(flags, frame.output, {"name": embedded.name, "base_port": embedded.base_port})
    # Signals that were ignored at startup stay ignored, in the child too, so that `nohup` keeps working.
    ignored = {each for each in _IGNORABLE_SIGNALS if signal.getsignal(each) is signal.SIG_IGN}
    frame.interruption.signals = tuple(each for each in FORWARDED_SIGNALS if each not in ignored)
    observer = create_output.observe_creation(frame)

    async def work() -> int:
        code = 0
        try:
            async with api.cluster(
                spec,
                observer=observer,
                timeout=timeout,
                login=login,
                certificates=certificates,
                compare=given,
                **sources,
            ) as cluster:
                frame.progress.close()
                environment = _environment(cluster, spec.state_root)
                code = await _run_child(child, cluster, environment, frame)
        except BootstrapError as failure:
            if not code:
                raise
            # Deleting the cluster failed. Keep the child's exit code.
            signals.report(failure, frame.output)
            return code
        if create_output.creation_of(cluster).made:
            frame.output.tell(f'Deleted cluster "{cluster.name}"')
        else:
            frame.output.tell(f'Kept cluster "{cluster.name}": it was there before')
        return code

    exit_code = frame.run(work, leave_hint=signals.CARRY_ON)
    if exit_code:
        raise Exit(exit_code)


async def _run_child(child: Child, cluster: Cluster, environment: Mapping[str, str], frame: CliContext) -> int:
    """Run the child process and return its exit code. Signals are forwarded to it while it runs."""
    import anyio.lowlevel

    interruption = frame.interruption
    output = frame.output
    with interruption.given_to(child.signal):
        # An earlier signal has already cancelled the task, which stops here. Later ones go to the child.
        await anyio.lowlevel.checkpoint()
        removal = f'Removing cluster "{cluster.name}" (press Ctrl-C again to stop)'
        interruption.first_calls(lambda: output.tell(removal))
        if output.talks:
            create_output.tell_ready(cluster, output, f": running {child}")
        return await child.run(environment)


def _environment(cluster: Cluster, state_root: str | None) -> dict[str, str]:
    """Return the child's environment, including the variables that point to the cluster."""
    variables = create_output.variables_of(cluster) | _whereabouts(cluster, state_root).as_variable()
    # This process may itself be the child of another `run`. Remove the outer cluster's variables, including those that
    # are empty for this cluster.
    removed = set(variables)
    if run_cluster() is None:
        # Users may have set these variables for their own servers.
        removed.difference_update(WITHOUT_CLUSTER_MODE)
    outer = {name: value for name, value in os.environ.items() if name not in removed}
    return {**outer, **{name: value for name, value in variables.items() if value}}


def _whereabouts(cluster: Cluster, state_root: str | None) -> RunCluster:
    from valkey_bootstrap.reconcile.deployment import managed
    from valkey_bootstrap.runtimes.file_locks import root_of

    record = managed(create_output.creation_of(cluster).deployment).record
    runtime: RuntimeKind = "process" if record.network is None else "docker"
    return RunCluster(record.name, runtime, str(root_of(state_root)), record.created_at)


class Child:
    """The process that runs the user's command. It shares this process's standard streams and process group.

    Raises:
        UsageError: the command is missing or cannot be run.
    """

    def __init__(self, argv: Sequence[str]) -> None:
        _check_command(argv)
        self._argv = argv
        self._process: Process | None = None
        self._early_signals: list[int] = []

    def __str__(self) -> str:
        return textwrap.shorten(shlex.join(self._argv), 100, placeholder=" ...")

    def signal(self, signum: int) -> None:
        """Forward a signal to the child, or queue it until the child starts. Safe to call from a signal handler."""
        if self._process is None:
            self._early_signals.append(signum)
        elif self._process.returncode is None and not _sent_by_terminal(self._process.pid, signum):
            self._send(self._process.pid, signum)

    async def run(self, environment: Mapping[str, str]) -> int:
        """Run the command to completion, and return its shell-style exit code: 128 + N after signal N.

        This does not wait for processes that the command leaves running.
        """
        import anyio

        try:
            self._process = await anyio.open_process(self._argv, stdin=None, stdout=None, stderr=None, env=environment)
        except OSError as error:
            raise _refused(self._argv[0], error) from error
        while self._early_signals:
            self._send(self._process.pid, self._early_signals.pop(0))
        code = await self._process.wait()
        if code < 0:
            return signals.exit_code_of(-code)
        return code

    @staticmethod
    def _send(pid: int, signum: int) -> None:
        # asyncio's `send_signal` polls for the exit code first, which its child watcher then misses. A process that has
        # just exited or runs as another user cannot be signalled, which is not an error.
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def _sent_by_terminal(pid: int, signum: int) -> bool:
    """Return whether the terminal sent this signal, in which case the child has received it too.

    Forwarding it would look like a second Ctrl-C to the child.
    """
    if signum not in TERMINAL_SIGNALS:
        return False
    try:
        terminal = os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY)
    except OSError:
        return False
    try:
        return os.tcgetpgrp(terminal) == os.getpgrp() == os.getpgid(pid)
    except OSError:
        return False
    finally:
        os.close(terminal)


def _check_command(argv: Sequence[str]) -> None:
    if not argv:
        raise UsageError("there is no command to run", hint="put it at the end: `valkey-bootstrap run -- pytest`")
    program = argv[0]
    if shutil.which(program):
        return
    is_path = "/" in program
    found = program if is_path and Path(program).exists() else shutil.which(program, os.F_OK)
    if found is None:
        where = "" if is_path else " on the PATH"
        raise NoSuchCommand(f"there is no command `{program}`{where}", hint="give its path, or install it")
    if Path(found).is_dir():
        raise CannotRun(f"`{found}` is a folder", hint="give the path of a program in it")
    raise CannotRun(f"`{found}` is not executable", hint=f"make it executable: `chmod +x {found}`")


def _refused(program: str, error: OSError) -> CannotRun:
    hints = {
        errno.ENOEXEC: "begin the script with a line that names its interpreter, such as `#!/bin/sh`",
        errno.ENOENT: "check that the interpreter in its first line is installed",
    }
    return CannotRun(
        f"`{program}` cannot be executed: {error.strerror}",
        hint=hints.get(error.errno or 0, "run it by hand to see why"),
    )
