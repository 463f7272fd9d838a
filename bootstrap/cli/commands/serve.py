"""`valkey-bootstrap serve`: a cluster in the foreground, for example as the only command of a container."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from valkey_bootstrap._compat import NO_NAMES
from valkey_bootstrap.cli import options, style
from valkey_bootstrap.cli.commands.create import take_name
from valkey_bootstrap.cli.commands.logs import follow_log
from valkey_bootstrap.cli.context import CliContext, print_lines
from valkey_bootstrap.cli.create_output import show_created
from valkey_bootstrap.cli.progress import show_warning
from valkey_bootstrap.cli.signals import Interrupted
from valkey_bootstrap.concurrency import first_of
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.planning.text import listing

if TYPE_CHECKING:
    from valkey_bootstrap.cli.output import OutputOptions
    from valkey_bootstrap.events import Event, Observer
    from valkey_bootstrap.operations import serve as operation
    from valkey_bootstrap.operations.lifecycle.create_result import CreateResult
    from valkey_bootstrap.planning.plan import Node

OF_CONTAINERS = {
    "runtime", "image", "pull", "announce", "audience", "no_publish", "expose", "ephemeral", "memory",
}  # fmt: skip
"""The parameters of `create` that apply to containers only."""


@click.command(short_help="Run a cluster in the foreground.")
@click.argument("words", nargs=-1, metavar="[NAME]")
@options.spec_options(*options.CLUSTER_FLAGS)
@options.timeout_option()
@click.option(
    "--healthy-file", type=click.Path(dir_okay=False, path_type=Path), envvar=options.environment("healthy_file"),
    metavar="FILE", help="File that exists while clients can write to every slot. Health checks look for it.",
)  # fmt: skip
@options.output_options(quiet="Print only the addresses of the nodes, and the logs.")
def serve(timeout: float, healthy_file: Path | None, **flags: Any) -> None:
    """Run a cluster of local processes in the foreground, for example in a container, and print the logs.

    If a cluster of this name exists, it is started again with its data. --set, --module and --announce-host apply to
    this start only. SIGTERM and Ctrl-C stop the servers.

    A server that ends stays down until `start` brings it back. The command fails when no server is left.
    """
    words = flags["words"]
    flags["name"] = take_name(flags)
    frame = CliContext(flags)
    if words:
        _check_plain_name(words[0], frame.output)
    login = options.take_login(flags)
    certificates = options.take_certificates(flags)
    sources = options.take_sources(flags)
    output = frame.output
    spec, given = options.read_spec({**flags, "runtime": "process"}, output)
    mark = HealthyFile(healthy_file)
    from valkey_bootstrap.api import Cluster, access_with, sources_of
    from valkey_bootstrap.operations.lifecycle.create import CreateOptions
    from valkey_bootstrap.operations.serve import served

    opening = _Opening(frame.progress)
    how = CreateOptions(
        timeout,
        login=login,
        certificates=certificates,
        given=given,
        sources=sources_of(*sources.values()),
        in_use=lambda: opening.in_use,
    )

    async def work() -> None:
        import anyio

        async with served(spec, access_with(), observer=opening, options=how) as made:
            opening.in_use = True
            frame.progress.close()
            show_created(Cluster(made.deployment, made), output)
            print_lines([""])
            try:
                await _Foreground(made, mark, output).run()
            except anyio.get_cancelled_exc_class():
                output.tell(f'Stopping cluster "{spec.name}" (press Ctrl-C again to stop waiting)')
                raise
            finally:
                mark.show(False)

    hint = ""
    # If this is PID 1 of a container, the servers exit with it.
    if os.getpid() != 1:
        hint = style.in_this_program(f"stop the servers: `valkey-bootstrap stop {spec.name}`", output.state_root)
    try:
        frame.run(work, leave_hint=hint)
    except Interrupted:
        # A signal is the normal way to stop a cluster that is in use, so it is not an error.
        if not opening.in_use:
            raise
        output.tell(f'Stopped cluster "{spec.name}", and kept its data')


serve.params = [each for each in serve.params if each.name not in OF_CONTAINERS]


def _check_plain_name(word: str, output: OutputOptions) -> None:
    """Detect a subcommand passed as the cluster name, as in `docker run IMAGE status`: the image runs `serve`."""
    from valkey_bootstrap.cli.app import COMMAND_NAMES

    command = f"in a running container: `docker exec CONTAINER valkey-bootstrap {word}`"
    if word in NO_NAMES:
        hint = f"{command}; or for a cluster of this name: --name {word}"
        raise UsageError(f"{word!r} is a command, and no name for a cluster", hint=hint)
    if word in COMMAND_NAMES:
        show_warning(output, f"{word!r} is taken as the cluster's name; if you mean the command, run it {command}")


class _Opening:
    """Forwards events, and records when clients can start writing. That is before the readiness check completes."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self.in_use = False

    def __call__(self, event: Event) -> None:
        # A primary is assigned its slots as soon as it responds.
        if event.name == "node.answered":
            self.in_use = True
        self._observer(event)


class HealthyFile:
    """A marker file that exists while every slot is writable. A stale file from an earlier run is removed.

    Raises:
        UsageError: the file cannot be written.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        if path is not None and not os.access(path.parent, os.W_OK | os.X_OK):
            message = f"`{path}` cannot be written: {path.parent} is not a folder, or is write-protected"
            raise UsageError(message, code="bad-healthy-file", hint="choose another --healthy-file")
        self.show(False)

    def show(self, healthy: bool) -> None:
        if self._path is None:
            return
        if healthy:
            self._path.touch()
        else:
            self._path.unlink(missing_ok=True)


class _Foreground:
    """Prints the logs of a cluster, and reports server exits and health changes."""

    def __init__(self, made: CreateResult, mark: HealthyFile, output: OutputOptions) -> None:
        from valkey_bootstrap.reconcile.deployment import managed

        self._deployment = made.deployment
        self._mark = mark
        self._output = output
        self._runtime = managed(made.deployment).runtime
        self._followed: set[str] = set()
        self._ended: set[str] = set()
        self._problem = ""

    async def run(self) -> None:
        """Print the logs until no server is left."""
        import anyio

        from valkey_bootstrap.operations.serve import watch

        try:
            async with anyio.create_task_group() as self._group:
                await watch(self._deployment, self._show)
        except BaseExceptionGroup as failed:
            raise first_of(failed) from None

    def _show(self, seen: operation.Poll) -> None:
        self._mark.show(not seen.problem)
        width = max(len(node.name) for node in seen.nodes)
        for node in seen.nodes:
            if node.name not in self._followed:
                self._followed.add(node.name)
                self._group.start_soon(self._follow, node, width)
        ended = sorted(set(seen.ended) - self._ended)
        if ended:
            again = f"`valkey-bootstrap start {self._deployment.name}`"
            self._output.tell(f"{listing(ended)} ended; start again: {again}")
        if seen.problem and not self._problem:
            self._output.tell(f"Not healthy: {seen.problem}")
        elif self._problem and not seen.problem:
            self._output.tell("Healthy again")
        self._ended = set(seen.ended)
        self._problem = seen.problem

    async def _follow(self, node: Node, width: int) -> None:
        await follow_log(self._runtime, self._deployment.name, node, tail=0, width=width)
        # The node was removed. A new node may reuse its name.
        self._followed.discard(node.name)
