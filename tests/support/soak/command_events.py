"""The events that a command reports while it runs, with the time of each."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Collection, Iterable
from typing import Any


class CommandEvents:
    """The events of one command. One thread adds them, and others read them."""

    def __init__(self) -> None:
        self.began = time.monotonic()
        self.finished = self.began
        self.code: int | None = None
        self.events: list[tuple[float, dict[str, Any]]] = []
        self.other: list[str] = []
        self.ended = threading.Event()
        self._news = threading.Condition()

    def read(self, lines: Iterable[str]) -> None:
        """Read the command's output until it exits."""
        for line in lines:
            with self._news:
                try:
                    self.events.append((time.monotonic(), json.loads(line)))
                except ValueError:
                    self.other.append(line)
                self._news.notify_all()
        self.finished = time.monotonic()
        self.ended.set()
        with self._news:
            self._news.notify_all()

    def when(self, name: str, **fields: str | bool) -> float | None:
        """The time of the first event with these fields."""
        wanted = {"event": name, **fields}.items()
        return next((at for at, event in list(self.events) if wanted <= event.items()), None)

    def await_phase(self, phases: Collection[str]) -> float | None:
        """Wait until one of these phases starts, and return the time. Return None if the command exits first."""
        with self._news:
            while (started_at := self._phase(phases)) is None and not self.ended.is_set():
                self._news.wait()
        return started_at

    def _phase(self, phases: Collection[str]) -> float | None:
        return next(
            (at for at, event in self.events if event["event"] == "phase.started" and event["phase"] in phases), None
        )

    @property
    def error(self) -> dict[str, Any] | None:
        """The command's error event, if any."""
        return next((event for _, event in self.events if event["event"] == "error"), None)
