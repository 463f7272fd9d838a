"""Observers that show progress on stderr: live for terminals, plain for logs, and as JSON."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, TextIO

from valkey_bootstrap import clock
from valkey_bootstrap.cli.output import OutputOptions
from valkey_bootstrap.cli.style import Style, adapt_commands, stderr
from valkey_bootstrap.events import HEARTBEAT_SECONDS, Event, is_warning_text
from valkey_bootstrap.planning.modes import ModeInfo

if TYPE_CHECKING:
    from rich.live import Live

_MIN_LIVE_TEXT_WIDTH = 20
_SPINNER_AND_MARGIN_WIDTH = 4


class Progress:
    """An observer that is closed at the end of the command. This one shows only warnings and rollbacks."""

    def __init__(self, style: Style, formatter: NoticeFormatter) -> None:
        self._style = style
        self._formatter = formatter

    def __call__(self, event: Event) -> None:
        notice = self._formatter.format_event(event)
        if notice:
            self._style.write_wrapped(notice)

    def close(self) -> None:
        """Stop showing progress, and restore the terminal."""


def make_progress(output: OutputOptions) -> Progress:
    """Return the observer that the flags select. ``auto`` shows live progress if stderr is a colour terminal."""
    style = stderr(output.color)
    formatter = NoticeFormatter(style, details=output.shows_details, state_root=output.state_root)
    classes = {"json": JsonProgress, "quiet": Progress, "tty": LiveProgress}
    progress_class = classes.get(_progress_mode(output, style), PlainProgress)
    return progress_class(style, formatter)


def _progress_mode(output: OutputOptions, style: Style) -> str:
    if output.progress != "auto":
        return output.progress
    if output.quiet:
        return "quiet"
    if style.stream.isatty() and style.color:
        return "tty"
    return "plain"


def show_warning(output: OutputOptions, message: str) -> None:
    """Show a warning on stderr before the work begins."""
    make_progress(output)(Event("warning.raised", "", 0.0, {"message": message}))


def show_note(output: OutputOptions, message: str) -> None:
    """Show a note on stderr before the work begins, unless the flags ask for quiet output."""
    if output.shows_notes:
        make_progress(output)(Event("note.made", "", 0.0, {"message": message, "important": True}))


class JsonProgress(Progress):
    """One JSON object per line: ``event``, ``cluster``, ``at`` in seconds, and the event's fields."""

    def __call__(self, event: Event) -> None:
        document = {"event": event.name, "cluster": event.cluster, "at": event.at, **event.fields}
        if event.cli_message:
            document["message"] = event.cli_message
        self._style.write(json.dumps(document))


class NoticeFormatter:
    """Formats notes, warnings and rollbacks. Omits those that need no decision from the user, unless `details` is set.

    - A note reports a choice made on the user's behalf. It is omitted unless it is important or follows a rollback,
      where it explains why the cluster is being created again.
    - Plan warnings are omitted if the cluster exists. They were shown when it was created.

    See `OutputOptions` for `state_root`.
    """

    def __init__(self, style: Style, *, details: bool, state_root: str | None) -> None:
        self._style = style
        self._details = details
        self._state_root = state_root
        self._known_warnings = 0  # how many of the next warnings are about the plan of an existing cluster
        self._rolled_back = False
        self._mode = ModeInfo()

    def format_event(self, event: Event) -> str:
        """Return the line to show for an event, or "". This must be called for every event, in order."""
        fields = event.fields
        warning = self._style.paint("warning:", fg="yellow")
        match event.name:
            case "plan.made":
                self._known_warnings = fields["warnings"] if fields["exists"] else 0
                self._rolled_back = False
                self._mode = ModeInfo(fields.get("mode", "cluster"))
            case "warning.raised" if self._known_warnings and not self._details:
                self._known_warnings -= 1
            case "warning.raised":
                return f"{warning} {adapt_commands(event.cli_message or fields['message'], self._state_root)}"
            case "note.made" if self._details or self._rolled_back or fields.get("important"):
                return f"note: {adapt_commands(fields['message'], self._state_root)}"
            case "rollback.started":
                stop_hint = " (press Ctrl-C again to stop)" if fields["reason"] == "interrupted" else ""
                return f'Removing the unfinished {self._mode.noun} "{event.cluster}"{stop_hint}'
            case "rollback.finished":
                self._rolled_back = True
                leftovers = ", ".join(fields["left"])
                text = "Nothing is left"
                if leftovers:
                    text = f"{warning} these could not be removed: {leftovers}"
                if fields["logs"]:
                    text += f"; logs are in {fields['logs']}"
                return text
            case _:
                pass
        return ""


class PlainProgress(Progress):
    """Writes a line for each finished phase, without control codes. Long phases also report what they wait for."""

    _title = ""
    _last_line_at = 0.0

    def __call__(self, event: Event) -> None:
        fields = event.fields
        notice = self._formatter.format_event(event)
        if event.name == "plan.made":
            self._write(_format_headline(event))
        elif event.name == "phase.started":
            self._title = fields["title"]
            self._show_start()
        elif event.name == "phase.progressed":
            self._show_running(_format_running(self._title, fields))
        elif event.name == "phase.finished":
            self._write(_format_finished(event, self._style))
        elif notice:
            self._write(notice)

    def _show_start(self) -> None:
        self._last_line_at = clock.monotonic()

    def _show_running(self, text: str) -> None:
        if clock.monotonic() - self._last_line_at >= HEARTBEAT_SECONDS:
            self._write(f" {self._style.bullet} {text}")

    def _write(self, text: str) -> None:
        self._last_line_at = clock.monotonic()
        self._style.write_wrapped(text)


class LiveProgress(PlainProgress):
    """Writes a line for each finished phase, and below them a live line with the progress of the running phase.

    `rich` is loaded when the first phase starts. Commands such as `status` have none.
    """

    _live: Live | None = None

    def _show_start(self) -> None:
        self._show_running(self._title)

    def _show_running(self, text: str) -> None:
        from rich.console import Console
        from rich.live import Live
        from rich.spinner import Spinner
        from rich.text import Text

        if self._live is None:
            style = self._style
            console = Console(
                file=style.stream, force_terminal=True, highlight=False, no_color=not style.color, soft_wrap=True
            )
            self._spinner = Spinner("line" if style.ok_mark == "ok" else "dots", style="cyan")
            self._live = Live(
                self._spinner,
                console=console,
                transient=True,
                refresh_per_second=12,
                redirect_stdout=False,
                redirect_stderr=False,
            )
        # Truncate to the terminal width: a wrapped live line would leave its first half behind.
        max_width = max(_MIN_LIVE_TEXT_WIDTH, self._live.console.width - _SPINNER_AND_MARGIN_WIDTH)
        if len(text) > max_width:
            text = text[: max_width - 1] + "…"
        self._spinner.update(text=Text(text))
        self._live.start(refresh=True)

    def _write(self, text: str) -> None:
        if self._live is None:
            self._style.write_wrapped(text)
        else:
            from rich.text import Text

            self._live.console.print(Text.from_ansi("\n".join(self._style.wrap(text))), soft_wrap=True)

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()


def _format_headline(event: Event) -> str:
    fields = event.fields
    if fields["runtime"] == "none":
        action = "Checking" if fields["exists"] else "Forming"
        return f"{action} a cluster: {fields['summary']}   {fields['server']}"
    action = "Checking" if fields["exists"] else "Creating"
    kind = ModeInfo(fields.get("mode", "cluster")).noun
    return f'{action} {kind} "{event.cluster}": {fields["summary"]}   {fields["runtime"]}, {fields["server"]}'


def _format_running(title: str, fields: Mapping[str, Any]) -> str:
    text = title
    if fields["total"]:
        text += f" ({fields['done']}/{fields['total']})"
    if fields["reason"]:
        text += f": {fields['reason']}"
    return text


def _format_finished(event: Event, style: Style) -> str:
    mark = style.paint(style.ok_mark, fg="green")
    return f" {mark} {event.fields['title']:<32} {event.fields['seconds']:.1f}s"


@contextmanager
def log_events(stream: TextIO) -> Iterator[None]:
    """Log every library event during the block to a stream, one per line, for -vv."""
    import structlog

    handler = logging.StreamHandler(stream)
    handler.addFilter(lambda record: not is_warning_text(record))
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=[structlog.stdlib.add_log_level, structlog.stdlib.ExtraAdder(), _unpack_event_fields],
            processors=[
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                # Without `repr`, old versions of structlog print a line break in a value as it is.
                structlog.dev.ConsoleRenderer(colors=stream.isatty(), repr_native_str=True),
            ],
        )
    )
    logger = logging.getLogger("valkey_bootstrap")
    level, propagate = logger.level, logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.DEBUG)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagate


def _unpack_event_fields(_logger: object, _method: str, entry: MutableMapping[str, Any]) -> MutableMapping[str, Any]:
    """Give each field of an event its own key. This is a structlog processor."""
    entry.update(entry.pop("event_fields", {}))
    return entry
