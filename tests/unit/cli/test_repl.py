"""Ctrl-C cancels a command of `cli`, whenever it arrives."""

import threading

import anyio
import pytest
from anyio.from_thread import start_blocking_portal

from valkey_bootstrap.cli.repl import _execute


def test_ctrl_c_while_the_command_is_being_scheduled(monkeypatch):
    started, ended = threading.Event(), threading.Event()

    class Subscriber:
        async def execute(self, _command):
            started.set()
            try:
                await anyio.sleep_forever()
            finally:
                ended.set()

    with start_blocking_portal() as portal:
        schedule = portal.start_task_soon

        def schedule_and_interrupt(function, *args):
            future = schedule(function, *args)
            if function.__name__ == "execute":
                assert started.wait(60)
                raise KeyboardInterrupt
            return future

        monkeypatch.setattr(portal, "start_task_soon", schedule_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            _execute(portal, Subscriber(), [b"SUBSCRIBE", b"news"])
        assert ended.is_set()
