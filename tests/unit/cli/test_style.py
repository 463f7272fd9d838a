"""How text fits into a terminal."""

from __future__ import annotations

import io
import os
import termios

import pytest

from valkey_bootstrap.cli.style import Prose, Style, adapt_commands, lay_out


class Terminal(io.StringIO):
    """A stream that says it is a terminal."""

    def isatty(self) -> bool:
        """Whether it is one."""
        return True


def test_a_command_stays_on_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    command = "`valkey-bootstrap call --node shop1 CLUSTER MEET 10.0.0.1 6380`"
    assert Style(Terminal()).wrap(f"a node is missing here and there: {command}, then wait") == [
        "a node is missing here and", "  there:", f"  {command},", "  then wait",
    ]  # fmt: skip


def test_commands_work_after_the_container_has_exited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("VALKEY_BOOTSTRAP_PROGRAM", raising=False)
    monkeypatch.setattr("os.getpid", lambda: 1)
    monkeypatch.setattr("socket.gethostname", lambda: "28bcf53213ed")
    hint = "`valkey-bootstrap scale --nodes 8`"
    assert adapt_commands(hint) == "`docker exec 28bcf53213ed valkey-bootstrap scale --nodes 8`"
    inside = "docker run --rm --volumes-from 28bcf53213ed --entrypoint valkey-bootstrap IMAGE"
    assert adapt_commands(hint, after_exit=True) == f"`{inside} scale --nodes 8`"


def test_rows_wrap_within_their_column_and_colours_take_no_space(monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "24")
    style = Style(Terminal(), "always")
    label = style.paint("hint:", fg="cyan")
    lines = [Prose(f"{label} exactly this width"), Prose("  repair  start the stopped node"), "a line of a table " * 2]
    assert list(lay_out(lines, style, None)) == [lines[0], "  repair  start the", "          stopped node", lines[2]]


def test_a_secret_is_redacted_before_its_line_is_wrapped(monkeypatch) -> None:
    monkeypatch.setenv("COLUMNS", "24")
    terminal = Terminal()
    Style(terminal).write_wrapped("redis://app:a very long needle@host")
    assert terminal.getvalue() == "redis://***@host\n"


@pytest.mark.parametrize(("rows", "columns", "expected"), [(50, 120, (120, 50)), (0, 120, (120, 24)), (0, 0, (80, 24))])
def test_only_the_size_that_a_terminal_lacks_is_assumed(monkeypatch, rows, columns, expected):
    monkeypatch.delenv("COLUMNS", raising=False)
    monkeypatch.delenv("LINES", raising=False)
    monkeypatch.setattr("sys.__stdout__", None)  # it is asked first
    controller, terminal = os.openpty()
    termios.tcsetwinsize(terminal, (rows, columns))
    with os.fdopen(controller), os.fdopen(terminal, "w") as stream:
        assert Style(stream).screen_size() == expected
