"""Signals while the event loop of a command waits."""

import signal
import sys
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import anyio
import pytest

from tests.support.waiting import until
from valkey_bootstrap.cli.app import run_cli
from valkey_bootstrap.cli.signals import Interrupted, SignalHandler, run_async


def main_thread_sleeps():
    return sys._current_frames()[threading.main_thread().ident].f_code.co_name == "select"


def signal_this_thread():
    until(main_thread_sleeps)
    signal.pthread_kill(threading.get_ident(), signal.SIGTERM)


@pytest.mark.timeout(60)
def test_a_signal_that_another_thread_receives_wakes_the_event_loop():
    """The kernel may give a signal to any thread, but Python runs its handler only in the main one."""
    other = threading.Thread(target=signal_this_thread)

    async def wait_for_ever():
        other.start()
        await anyio.sleep_forever()

    with pytest.raises(Interrupted) as caught:
        run_async(wait_for_ever, SignalHandler(SimpleNamespace()))
    other.join()
    assert caught.value.code == 128 + signal.SIGTERM


def test_ctrl_c_outside_the_event_loop_adds_no_line_to_the_events(monkeypatch, capsys):
    monkeypatch.setattr("valkey_bootstrap.cli.commands.create.show_plan", Mock(side_effect=KeyboardInterrupt))
    assert run_cli(["--dry-run", "--progress", "json"]) == 128 + signal.SIGINT
    assert capsys.readouterr().err == ""
