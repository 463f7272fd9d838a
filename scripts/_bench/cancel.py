"""Cancels async API calls at random moments, and checks that nothing leaks."""

from __future__ import annotations

import asyncio
import random
import secrets
import tempfile
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Literal, get_args

import anyio

import valkey_bootstrap
from scripts._bench.cold import Kind
from scripts._bench.leftovers import Leftovers
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec
from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.events import Event

Call = Literal["create", "cluster", "leave"]
CALLS: tuple[Call, ...] = get_args(Call)
Way = Literal["scope", "task"]
WAYS: tuple[Way, ...] = get_args(Way)

BEYOND = 1.2
"""The latest cancellation, as a fraction of the duration of an uncancelled call."""


@dataclass(frozen=True, slots=True)
class Moment:
    """When and how a call is cancelled.

    Args:
        number: the position in the series.
        call: the cancelled call: ``create``, ``cluster`` with its block, or ``leave`` for the exit from that block.
        way: ``scope`` cancels an anyio scope, ``task`` calls `asyncio.Task.cancel`, as `asyncio.timeout` does.
        part: the delay, as a fraction of the duration of an uncancelled call.
    """

    number: int
    call: Call
    way: Way
    part: float

    @classmethod
    def draw(cls, seed: int, number: int) -> Moment:
        """Generate a random point. The same seed and number give the same point."""
        drawn = random.Random(f"{seed}-{number}")  # noqa: S311 - the same seed must give the same numbers
        call = drawn.choices(CALLS, weights=(2, 2, 1))[0]
        return cls(number, call, drawn.choice(WAYS), drawn.uniform(0, BEYOND))


@dataclass(slots=True)
class Outcome:
    """The result of a cancellation.

    Args:
        moment: when and how the call was cancelled.
        seconds: from the cancellation until the call finished; 0 if it had already finished.
        after: the last event before the cancellation.
        left: the leaked resources.
        error: an exception other than the cancellation, "" if there was none.
    """

    moment: Moment
    seconds: float = 0.0
    after: str = "nothing"
    left: list[str] = field(default_factory=list)
    error: str = ""


@dataclass(frozen=True, slots=True)
class Whole:
    """How long creating and deleting a cluster take without a cancellation."""

    create: float
    delete: float

    def until(self, moment: Moment) -> float:
        """Return the seconds after which a call is cancelled at this moment."""
        return moment.part * (self.delete if moment.call == "leave" else self.create)


class _Trial:
    """One call that is cancelled."""

    def __init__(self, moment: Moment, spec: ClusterSpec) -> None:
        self.moment, self.spec = moment, spec
        self.ports: set[int] = set()
        self.last = "nothing"
        self._begun = asyncio.Event()
        self._scope = anyio.CancelScope()

    async def carry_out(self, wait: float) -> Outcome:
        task = asyncio.create_task(self._work())
        begun = asyncio.create_task(self._begun.wait())
        await asyncio.wait([task, begun], return_when=asyncio.FIRST_COMPLETED)
        begun.cancel()
        await asyncio.sleep(wait)
        found = Outcome(self.moment, after=self.last)
        over, cancelled = task.done(), time.monotonic()
        if not over:
            task.cancel() if self.moment.way == "task" else self._scope.cancel()
        try:
            made = await task
        except asyncio.CancelledError:
            made = None
        except Exception as error:  # noqa: BLE001 - every error is reported
            found.error, made = f"{type(error).__name__}: {error}", None
        if not over:
            found.seconds = time.monotonic() - cancelled
        if made is not None:
            await made.delete()
        return found

    async def _work(self) -> valkey_bootstrap.Cluster | None:
        """Make the call. Return the cluster if it outlives the call."""
        with self._scope:
            if self.moment.call == "create":
                self._begun.set()
                return await valkey_bootstrap.create(self.spec, observer=self._observe)
            if self.moment.call == "cluster":
                self._begun.set()
            async with valkey_bootstrap.cluster(self.spec, observer=self._observe):
                if self.moment.call == "cluster":
                    await anyio.sleep_forever()
                self._begun.set()
        return None

    def _observe(self, event: Event) -> None:
        self.last = event.fields.get("phase") or event.name
        if event.name == "node.started":
            self.ports.add(int(event.fields["address"].rpartition(":")[2]))


async def whole(spec: ClusterSpec) -> Whole:
    """Create and delete a cluster without a cancellation, and return how long both took."""
    began = time.monotonic()
    made = await valkey_bootstrap.create(spec)
    created = time.monotonic()
    await made.delete()
    return Whole(created - began, time.monotonic() - created)


def run_cancel(
    kind: Kind, spec: ClusterSpec, moments: Sequence[Moment], at_once: int, tell: Callable[[str], None]
) -> tuple[list[str], bool]:
    """Return the table rows, and whether no call failed or leaked anything.

    Args:
        kind: the runtime.
        spec: the cluster spec. Its name and state root are overridden.
        moments: when the calls are cancelled.
        concurrency: how many calls run concurrently, each with its own cluster.
        log: called with a message for each problem.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as folder:
        root = Path(folder) / "state"
        with Leftovers(root, [kind]) as leftovers:
            found = asyncio.run(_series(replace(spec, state_root=str(root)), moments, at_once, leftovers, tell))
            at_last = leftovers.anything()
    for each in at_last:
        tell(f"left at the end: {each}")
    lines = []
    for way in WAYS:
        for call in CALLS:
            chosen = [each for each in found if (each.moment.way, each.moment.call) == (way, call)]
            if chosen:
                took = spread(each.seconds for each in chosen)
                wrong = sum(bool(each.left) for each in chosen)
                failed = sum(bool(each.error) for each in chosen)
                lines.append(f"{kind:8} {way:6} {call:8} {len(chosen):7} {took!s:20} {wrong:5} {failed:7}")
    return lines, not at_last and not any(each.left or each.error for each in found)


HEADER = f"{'runtime':8} {'cancel':6} {'call':8} {'moments':>7} {'cleaning up':20} {'left':>5} {'errors':>7}"


async def _series(
    spec: ClusterSpec, moments: Sequence[Moment], at_once: int, leftovers: Leftovers, tell: Callable[[str], None]
) -> list[Outcome]:
    takes = await whole(replace(spec, name=_name("whole")))
    tell(f"{spec.runtime}: creating takes {takes.create:.2f} s, deleting {takes.delete:.2f} s")
    outcomes = []

    async def lane(mine: Iterable[Moment]) -> None:
        for moment in mine:
            outcome = await _try(moment, spec, takes, leftovers)
            outcomes.append(outcome)
            if outcome.left or outcome.error:
                when = f"{moment.call} cancelled by {moment.way} at {takes.until(moment):.3f} s, after {outcome.after}"
                tell(f"{moment.number}: {when}: {outcome.error or 'left'} {', '.join(outcome.left)}")

    await run_concurrently(partial(lane, moments[at::at_once]) for at in range(at_once))
    return outcomes


async def _try(moment: Moment, spec: ClusterSpec, takes: Whole, leftovers: Leftovers) -> Outcome:
    spec = replace(spec, name=_name(str(moment.number)))
    trial = _Trial(moment, spec)
    outcome = await trial.carry_out(takes.until(moment))
    outcome.left = await asyncio.to_thread(leftovers.of, spec.name, trial.ports)
    if outcome.left:
        with suppress(valkey_bootstrap.BootstrapError):
            await valkey_bootstrap.delete(spec.name, runtime=spec.runtime, state_root=spec.state_root)
    return outcome


def _name(of: str) -> str:
    return f"cancel{secrets.token_hex(3)}-{of}x"
