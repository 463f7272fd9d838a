"""Injects the faults of the soak test while a command runs."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import psutil

from tests.support.soak.command_events import CommandEvents
from tests.support.soak.judge import Refused, Wire
from tests.support.soak.scenarios import PHASES, Fault
from tests.support.soak.worlds import World


@dataclass(slots=True)
class Done:
    """An injected fault, with its start and end on the monotonic clock."""

    fault: Fault
    began: float
    ended: float = math.inf
    repaired: bool = False
    """The next command repairs it."""

    def meets(self, begin: float, end: float) -> bool:
        """Return whether the fault was active at any time in this interval."""
        return self.began < end and self.ended > begin


class FaultInjector:
    """Injects faults, each in its own thread, while commands run against the servers of one world."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._threads: list[threading.Thread] = []
        self._failures: list[BaseException] = []
        self.done: list[Done] = []

    def arm(self, faults: Sequence[Fault], told: CommandEvents, interrupt: Callable[[], object]) -> None:
        """Schedule each fault. A fault is skipped if the command exits first.

        Args:
            faults: the faults for one command.
            events: the command's events.
            interrupt: kills the command.
        """
        for done in self.done:
            if done.repaired:
                done.ended = min(done.ended, told.began)
        for fault in faults:
            work = {
                "interrupt": lambda _: interrupt(),
                "pause": self._pause,
                "sleep": self._sleep,
                "kill": self._kill,
                "swallow": self._swallow,
            }[fault.kind]
            if fault.kind == "swallow":
                self._world.swallow(fault.node)
            thread = threading.Thread(target=self._run, args=(fault, told, work), daemon=True)
            self._threads.append(thread)
            thread.start()

    def settle(self) -> None:
        """Wait until all faults have ended."""
        for thread in self._threads:
            thread.join(60)
            assert not thread.is_alive()
        self._threads.clear()

    def await_end(self) -> None:
        """Wait until all faults have ended, and raise the first error of their threads."""
        self.settle()
        for failure in self._failures:
            raise failure

    def during(self, begin: float, end: float) -> list[Fault]:
        """Return the node faults that were active at any time in this interval."""
        return [done.fault for done in self.done if done.fault.kind != "interrupt" and done.meets(begin, end)]

    def _run(self, fault: Fault, told: CommandEvents, work: Callable[[Done], object]) -> None:
        try:
            if fault.kind == "swallow":
                self.done.append(done := Done(fault, told.began))
                self._swallow_until(done, told)
                return
            phases = PHASES[PHASES.index(fault.phase) :]
            moment = told.await_phase(phases)
            if moment is None or told.ended.wait(max(0.0, moment + fault.delay - time.monotonic())):
                return
            self.done.append(done := Done(fault, time.monotonic()))
            work(done)
        except BaseException as failure:  # noqa: BLE001 - re-raised by `await_end`
            self._failures.append(failure)

    def _swallow_until(self, done: Done, told: CommandEvents) -> None:
        if told.await_phase(PHASES[PHASES.index("meet") :]) is not None:
            told.ended.wait(done.fault.seconds)
        self._swallow(done)

    def _swallow(self, done: Done) -> None:
        self._world.let_pass(done.fault.node)
        done.ended = time.monotonic()

    def _pause(self, done: Done) -> None:
        process = self._process(done)
        if process is not None:
            # It may be removed meanwhile.
            with suppress(psutil.NoSuchProcess):
                process.suspend()
                time.sleep(done.fault.seconds)
                process.resume()
        done.ended = time.monotonic()

    def _sleep(self, done: Done) -> None:
        if self._process(done) is not None:
            with suppress(OSError, Refused), Wire(self._world.port(done.fault.node), done.fault.seconds + 20) as wire:
                wire.ask("DEBUG", "SLEEP", done.fault.seconds)
        done.ended = time.monotonic()

    def _kill(self, done: Done) -> None:
        if self._process(done) is None or self._world.kill(done.fault.node, done.fault.seconds):
            done.ended = time.monotonic()
        else:
            done.repaired = True

    def _process(self, done: Done) -> psutil.Process | None:
        """The server's process. If it does not run yet, wait for it for up to two seconds."""
        end = time.monotonic() + 2
        while (process := self._world.process(done.fault.node)) is None and time.monotonic() < end:
            time.sleep(0.05)
        return process
