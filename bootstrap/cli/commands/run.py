"""`valkey-bootstrap run`: runs a command with a cluster of its own."""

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
"""The signals that a terminal sends to all processes of its foreground group."""


class CannotRun(UsageError):
    """The command exists and cannot be executed. The exit code is the one that a shell gives."""

    exit_code = 126
    default_code = "command-not-executable"


class NoSuchCommand(UsageError):
    """There is no such command."""

    exit_code = 127
    default_code = "command-not-found"


@click.command(
    "run",
    short_help="Run a command with a temporary cluster.",
    # Flags before the command's name are for this program, flags after it for the command.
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
    # Signals that were ignored when this program started stay ignored, also by the command: `nohup` keeps its effect.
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
            # The cluster was not deleted. The exit code stays that of the command.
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
    """Run the command, and return its exit code. Signals go to the command meanwhile."""
    import anyio.lowlevel

    interruption = frame.interruption
    output = frame.output
    with interruption.given_to(child.signal):
        # A signal that came before the block has cancelled the work, which ends here. Later ones go to the command.
        await anyio.lowlevel.checkpoint()
        removal = f'Removing cluster "{cluster.name}" (press Ctrl-C again to stop)'
        interruption.first_calls(lambda: output.tell(removal))
        if output.talks:
            create_output.tell_ready(cluster, output, f": running {child}")
        return await child.run(environment)


def _environment(cluster: Cluster, state_root: str | None) -> dict[str, str]:
    """Return the environment of the command, with the variables that lead to the cluster."""
    variables = create_output.variables_of(cluster) | _whereabouts(cluster, state_root).as_variable()
    # This program may itself be the command of another `run`. Variables of that outer cluster are removed, also those
    # that have no value for this cluster.
    removed = set(variables)
    if run_cluster() is None:
        # Users may have variables of these names for their own servers.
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
    """The command as a process. It has the standard streams of this program, and is in the same process group.

    Raises:
        UsageError: no command is given, or it cannot be run.
    """

    def __init__(self, argv: Sequence[str]) -> None:
        _check_command(argv)
        self._argv = argv
        self._process: Process | None = None
        self._early_signals: list[int] = []

    def __str__(self) -> str:
        return textwrap.shorten(shlex.join(self._argv), 100, placeholder=" ...")

    def signal(self, signum: int) -> None:
        """Pass a signal on to the command, or keep it until the command has started. Signal handlers may call this."""
        if self._process is None:
            self._early_signals.append(signum)
        elif self._process.returncode is None and not _sent_by_terminal(self._process.pid, signum):
            self._send(self._process.pid, signum)

    async def run(self, environment: Mapping[str, str]) -> int:
        """Run the command to its end, and return its exit code as a shell gives it: 128 + N after signal N.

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
        # asyncio's own method to send a signal fetches the exit code first, which asyncio's watcher then misses. A
        # process that has just ended or runs as another user cannot get signals, which is no error.
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signum)


def _sent_by_terminal(pid: int, signum: int) -> bool:
    """Return whether a terminal sent this signal. Then the command has received it, too.

    If it were passed on, the command would take it for a second Ctrl-C.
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
