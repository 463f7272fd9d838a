"""The context of every command: consumes the common flags, finds the cluster, runs the work and prints the result.

A simple command consists of its options, its help and one call::

    def start(nodes, timeout, **flags):
        ctx = ClusterCliContext(flags, *nodes)
        status = ctx.run_on_cluster(lambda cluster: cluster.start(*nodes, timeout=timeout, observer=ctx.progress))
        ctx.show_status(status)

Operations are imported lazily, since `--help` loads all commands.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

import click

from valkey_bootstrap.cli import options, render, signals, style
from valkey_bootstrap.cli.environment import hosts_line
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.progress import choose, log_events
from valkey_bootstrap.errors import UsageError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.operations.lookup.cluster_query import (
    ClusterQuery,
    KnownCluster,
    corrected,
    is_address,
    split_addresses,
    with_option,
)
from valkey_bootstrap.operations.lookup.run_cluster import run_cluster
from valkey_bootstrap.planning.spec import RuntimeKind
from valkey_bootstrap.planning.text import listing
from valkey_bootstrap.redaction import without_logins

if TYPE_CHECKING:
    from valkey_bootstrap.api import Cluster
    from valkey_bootstrap.cli.config_file import ConfigFile
    from valkey_bootstrap.operations.observe.status import Status
    from valkey_bootstrap.operations.state.preview import Preview
    from valkey_bootstrap.planning.plan import Node
    from valkey_bootstrap.reconcile.deployment import Deployment

T = TypeVar("T")

PROGRAM = "valkey-bootstrap"

EXIT_NOT_HEALTHY = 7


class Exit(Exception):
    """Exits with the given code, without an error message."""

    def __init__(self, code: int) -> None:
        super().__init__(code)
        self.code = code


class CliContext:
    """One invocation of a command. It pops the flags of `options.output_options` from `flags`."""

    def __init__(self, flags: dict[str, Any]) -> None:
        # Printed commands repeat --state-root, unless it comes from the environment.
        root = None
        if not from_environment("state_root"):
            root = click.get_current_context().params.get("state_root")
        taken = {name: flags.pop(name) for name in ("format", "progress", "color", "quiet", "verbose") if name in flags}
        if flags.pop("as_json", False):
            if is_typed("format") and taken["format"] != "json":
                raise UsageError(f"--json and --output {taken['format']} cannot be combined", hint="give only one")
            taken["format"] = "json"
        self.output = OutputOptions(**taken, state_root=root)
        self.stdout = style.stdout(self.output.color)
        self.progress = choose(self.output)
        self.interruption = signals.SignalHandler(self.progress)
        if self.output.verbose > 1:
            log_events(sys.stderr)

    def run(self, work: Callable[[], Awaitable[T]], *, leave_hint: str = "") -> T:
        """Run `work`, and restore the terminal afterwards. A second Ctrl-C prints `abort_hint`."""
        self.interruption.leave_hint = leave_hint
        try:
            return signals.run_async(work, self.interruption)
        finally:
            self.progress.close()

    def show(
        self,
        document: object,
        text: Iterable[str] = (),
        *,
        quiet: Iterable[str] | None = None,
        told: Iterable[str] = (),
    ) -> None:
        """Print the result in the requested format.

        Args:
            document: the result with ``--output json``.
            text: the human-readable result.
            quiet: the result with ``--quiet``, if it differs from `text`.
            messages: status messages for stderr, from commands that only report completion.
        """
        if self.output.format == "json":
            print_json(document)
            return
        if self.output.quiet and quiet is not None:
            print_lines(quiet)
        else:
            print_lines(text, color=self.stdout.color)
        for line in told:
            self.output.tell(line)

    def show_verbatim(self, document: object, text: Iterable[str]) -> None:
        """Print a result that redaction would corrupt: server replies, or a file."""
        if self.output.format == "json":
            print_verbatim([render.as_json(document)])
        else:
            print_verbatim(text)

    def show_status(self, status: Status, document: object = None) -> None:
        text = self.with_own_commands(render.status_text(status, self.stdout, self.output.verbose))
        self.show(document or status.as_dict(), text, quiet=[hosts_line(status.nodes)])

    def reporter(self, deployment: Deployment) -> Reporter:
        """Return the progress reporter for an operation that is called directly."""
        return Reporter(deployment.name, self.progress)

    def with_own_commands(self, lines: Iterable[str]) -> Iterable[str]:
        """Adapt the commands in `lines` to how this tool was invoked."""
        return (style.in_this_program(line, self.output.state_root) for line in lines)


class ClusterCliContext(CliContext):
    """One invocation of a command on an existing cluster. It also pops the cluster selection and credential flags.

    Args:
        nodes: every NODE on the command line. A node's full name or address identifies its cluster.
        for_one_node: see `ClusterQuery`.
    """

    def __init__(self, flags: dict[str, Any], *nodes: str, for_one_node: str = "") -> None:
        super().__init__(flags)
        given, default = take_clusters(flags)
        given = tuple(address for word in given for address in split_addresses(word))
        if not all(map(is_address, given)):
            refuse_several(given)
        self.query = ClusterQuery(given, nodes, default, typed(), for_one_node)
        # A command without credential flags rejects external servers without connecting to them.
        self._only_managed = "password_file" not in flags
        self._credentials = options.take_credentials(flags)
        self._runtime, self._state_root = take_place(flags, self.query)
        self._external: tuple[str, ...] = ()
        self._warns_of_other_cluster = not (given or default)

    def on_cluster_to_break(self, work: Callable[[Cluster], Awaitable[T]]) -> T:
        """Call `run_on_cluster`. Under `run`, warn about any cluster but its own, even an explicitly named one."""
        self._warns_of_other_cluster = True
        return self.on_cluster(work)

    def on_cluster(
        self, work: Callable[[Cluster], Awaitable[T]], *, every_seed: bool = False, leave_hint: str = ""
    ) -> T:
        """Find the cluster, and run `work` with its handle. See `discover` for `every_seed`."""
        from valkey_bootstrap.api import Cluster

        async def find_and_work() -> T:
            return await work(Cluster(await self.find(every_seed=every_seed)))

        return self.run(find_and_work, leave_hint=leave_hint)

    def dry_run(self, title: str, work: Callable[[Deployment, Preview], Awaitable[object]]) -> None:
        """Dry-run an operation and print its steps. The heading is `title` followed by the cluster name."""
        from valkey_bootstrap.operations.state.preview import Preview

        async def collect_steps(deployment: Deployment) -> Preview:
            preview = Preview(deployment.name)
            await work(deployment, preview)
            return preview

        preview = self.on_deployment(collect_steps)
        heading = f'{title} "{preview.name}":'
        lines = [f"{heading} there is nothing to do"]
        if preview.steps:
            lines = [heading, *style.columns(preview.steps, indent="  ", headed=False), "Nothing was changed."]
        self.show(preview.as_dict(), lines)

    def on_deployment(self, work: Callable[[Deployment], Awaitable[T]]) -> T:
        """Find the cluster, and run an operation on it directly."""

        async def find_and_work() -> T:
            return await work(await self.find())

        return self.run(find_and_work)

    async def find(self, *, every_seed: bool = False) -> Deployment:
        """Look up the cluster and its nodes again on every call."""
        from valkey_bootstrap.api import access_with
        from valkey_bootstrap.operations.lookup.find import find_any, open_found
        from valkey_bootstrap.reconcile.deployment import deployment_of_others

        found = self._external or await find_any(self.query, self._runtime, state_root=self._state_root)
        access = access_with(self._credentials)
        if self._only_managed and isinstance(found, tuple):
            return deployment_of_others(found[0], access, ())
        deployment = await open_found(found, access, every_seed=every_seed)
        # External servers respond at these addresses, so no managed cluster can acquire them.
        self._external = found if isinstance(found, tuple) else ()
        self._warn_unless_of_run(deployment)
        return deployment

    def _warn_unless_of_run(self, deployment: Deployment) -> None:
        """Warn if this is not the cluster of the enclosing `run`, since the tests it started would not notice."""
        of_run = run_cluster()
        if self._warns_of_other_cluster and of_run is not None and not of_run.is_same(deployment):
            self._warns_of_other_cluster = False
            message = f'"{deployment.name}" is not the cluster of `run`; for that one use -c {of_run.name}'
            self.reporter(deployment).warn(message)


def take_place(flags: dict[str, Any], query: ClusterQuery) -> tuple[RuntimeKind, str | None]:
    """Pop the runtime and the state root from `flags`, and return where to look for the cluster.

    A child of `run` finds its cluster without repeating the flags that were passed to `run`.
    """
    runtime = flags.pop("runtime")
    state_root = flags.pop("state_root")
    of_run = run_cluster()
    if of_run is None or is_typed("state_root"):
        return runtime, state_root
    names_its_node = not query.clusters and any(map(KnownCluster(of_run.name).has, query.nodes))
    if query.name != of_run.name and not names_its_node:
        return runtime, state_root
    if not is_typed("runtime"):
        runtime = of_run.runtime
    return runtime, of_run.state_root


def take_clusters(flags: dict[str, Any]) -> tuple[tuple[str, ...], str]:
    """Pop the clusters named by positional arguments, ``--cluster`` or ``--config`` from `flags`.

    Returns:
        The named clusters, and the default from the environment, which applies if the command line names none.
        If the ``--config`` file names the cluster, its runtime becomes the default in `flags`.
    """
    words = flags.pop("words", ())
    named = flags.pop("cluster")
    default = ""
    if from_environment("cluster"):
        default = named
    elif named is not None:
        words = (*words, named)
    given = tuple(dict.fromkeys(words))
    if "" in given:
        # Without this, `delete "$NAME"` would delete the only cluster if the variable is not set.
        raise UsageError("the name of the cluster is empty", hint="leave it out, or check the variable that holds it")
    config: ConfigFile | None = flags.pop("config")
    if config is not None and not given:
        given = (_cluster_of(config, default),)
        if not (is_typed("runtime") or from_environment("runtime")):
            flags["runtime"] = config.whereabouts().runtime
    return given, default


def _cluster_of(config: ConfigFile, of_variable: str) -> str:
    """Return the name of the cluster that `create` or `run` created from a configuration file."""
    of_file = config.whereabouts().name
    of_run = run_cluster()
    if "name" not in config.fields:
        return of_run.name if of_run else of_variable or of_file
    # A cluster may have been created from this file under another name.
    if of_run is not None and of_run.name != of_file:
        raise _two_names(config, of_file, f'`run` has the cluster "{of_run.name}"')
    if of_variable not in ("", of_file):
        raise _two_names(config, of_file, f'{options.environment("name")} names "{of_variable}"')
    return of_file


def _two_names(config: ConfigFile, name: str, other: str) -> UsageError:
    hint = f"say which one: {with_option(typed(), '-c', 'NAME')}"
    return UsageError(f'`{config.path}` names the cluster "{name}", but {other}', code="which-cluster", hint=hint)


def refuse_several(given: Sequence[str]) -> None:
    if len(set(given)) > 1:
        raise UsageError(f"one cluster is expected, and {len(given)} are named: {listing(given)}", hint="name one")


def refuse_count(words: Sequence[str], nodes: object) -> None:
    """Raise `UsageError` if a number is passed as the cluster and ``--nodes`` is missing."""
    number = next((word for word in words if word.isdecimal()), "")
    if number and nodes is None:
        right = corrected(typed(), number, "--nodes", number)
        raise UsageError(f"a number of nodes needs its flag: --nodes {number}", hint=f"use {right}")


def no_node(nodes: Sequence[Node], flag: str = "") -> UsageError:
    """Return the error for a missing NODE. Its hint lists the nodes.

    Args:
        flag: the flag that takes the node, or "" for a positional argument.
    """
    message = f"{flag} is missing" if flag else "no node is given"
    return UsageError(message, hint=f"nodes: {listing([node.name for node in nodes], most=12)}")


def typed() -> tuple[str, ...]:
    """Return the command-line arguments as typed, without the program name."""
    words: tuple[str, ...] = click.get_current_context().obj
    return words


def from_environment(parameter: str) -> bool:
    source = click.get_current_context().get_parameter_source(parameter)
    return source is click.core.ParameterSource.ENVIRONMENT


def is_typed(parameter: str) -> bool:
    source = click.get_current_context().get_parameter_source(parameter)
    return source is click.core.ParameterSource.COMMANDLINE


def print_lines(lines: Iterable[str], *, color: bool = False) -> None:
    print_verbatim(style.for_terminal(line, color=color) for line in lines)


def print_json(document: object) -> None:
    print_verbatim([render.as_json(_without_logins(document))])


def _without_logins(value: object) -> object:
    """Return a JSON value with the credentials in URLs redacted. JSON encoding already escapes control characters."""
    if isinstance(value, Mapping):
        return {key: _without_logins(each) for key, each in value.items()}
    if isinstance(value, list | tuple):
        return [_without_logins(each) for each in value]
    if isinstance(value, str):
        return without_logins(value)
    return value


def print_verbatim(lines: Iterable[str]) -> None:
    """Print lines without redaction or escaping."""
    for line in lines:
        sys.stdout.write(f"{line}\n")
    sys.stdout.flush()
