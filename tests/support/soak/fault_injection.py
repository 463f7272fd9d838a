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
from tests.support.soak.oracle import ErrorReply, RespConnection
from tests.support.soak.scenarios import PHASES, Fault
from tests.support.soak.worlds import SoakWorld


@dataclass(slots=True)
class InjectedFault:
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

    def __init__(self, world: SoakWorld) -> None:
        self._world = world
        self._threads: list[threading.Thread] = []
        self._failures: list[BaseException] = []
        self.done: list[InjectedFault] = []

    def arm(self, faults: Sequence[Fault], events: CommandEvents, interrupt: Callable[[], object]) -> None:
        """Schedule each fault. A fault is skipped if the command exits first.

        Args:
            faults: the faults for one command.
            events: the command's events.
            interrupt: kills the command.
        """
        for injected in self.done:
            if injected.repaired:
                injected.ended = min(injected.ended, events.began)
        for fault in faults:
            inject = {
                "interrupt": lambda _: interrupt(),
                "pause": self._pause,
                "sleep": self._sleep,
                "kill": self._kill,
                "swallow": self._swallow,
            }[fault.kind]
            if fault.kind == "swallow":
                self._world.swallow(fault.node)
            thread = threading.Thread(target=self._run, args=(fault, events, inject), daemon=True)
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
        return [
            injected.fault
            for injected in self.done
            if injected.fault.kind != "interrupt" and injected.meets(begin, end)
        ]

    def _run(self, fault: Fault, events: CommandEvents, inject: Callable[[InjectedFault], object]) -> None:
        try:
            if fault.kind == "swallow":
                self.done.append(injected := InjectedFault(fault, events.began))
                self._swallow_until(injected, events)
                return
            phases = PHASES[PHASES.index(fault.phase) :]
            phase_start = events.await_phase(phases)
            if phase_start is None or events.ended.wait(max(0.0, phase_start + fault.delay - time.monotonic())):
                return
            self.done.append(injected := InjectedFault(fault, time.monotonic()))
            inject(injected)
        except BaseException as failure:  # noqa: BLE001 - re-raised by `wait_for_exit`
            self._failures.append(failure)

    def _swallow_until(self, injected: InjectedFault, events: CommandEvents) -> None:
        if events.await_phase(PHASES[PHASES.index("meet") :]) is not None:
            events.ended.wait(injected.fault.seconds)
        self._swallow(injected)

    def _swallow(self, injected: InjectedFault) -> None:
        self._world.let_pass(injected.fault.node)
        injected.ended = time.monotonic()

    def _pause(self, injected: InjectedFault) -> None:
        process = self._process(injected)
        if process is not None:
            # It may be removed meanwhile.
            with suppress(psutil.NoSuchProcess):
                process.suspend()
                time.sleep(injected.fault.seconds)
                process.resume()
        injected.ended = time.monotonic()

    def _sleep(self, injected: InjectedFault) -> None:
        if self._process(injected) is not None:
            with (
                suppress(OSError, ErrorReply),
                RespConnection(self._world.port(injected.fault.node), injected.fault.seconds + 20) as wire,
            ):
                wire.query("DEBUG", "SLEEP", injected.fault.seconds)
        injected.ended = time.monotonic()

    def _kill(self, injected: InjectedFault) -> None:
        if self._process(injected) is None or self._world.kill(injected.fault.node, injected.fault.seconds):
            injected.ended = time.monotonic()
        else:
            injected.repaired = True

    def _process(self, injected: InjectedFault) -> psutil.Process | None:
        """The server's process. If it does not run yet, wait for it for up to two seconds."""
        end = time.monotonic() + 2
        while (process := self._world.process(injected.fault.node)) is None and time.monotonic() < end:
            time.sleep(0.05)
        return process
