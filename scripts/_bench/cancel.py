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
from scripts._bench.leftovers import LeakDetector
from scripts._bench.results import spread
from valkey_bootstrap import ClusterSpec
from valkey_bootstrap.concurrency import run_concurrently
from valkey_bootstrap.events import Event

Call = Literal["create", "cluster", "leave"]
CALLS: tuple[Call, ...] = get_args(Call)
CancelMethod = Literal["scope", "task"]
CANCEL_METHODS: tuple[CancelMethod, ...] = get_args(CancelMethod)

MAX_DELAY_FRACTION = 1.2
"""The latest cancellation, as a fraction of the duration of an uncancelled call."""


@dataclass(frozen=True, slots=True)
class CancelPoint:
    """When and how a call is cancelled.

    Args:
        number: the position in the series.
        call: the cancelled call: ``create``, ``cluster`` with its block, or ``leave`` for the exit from that block.
        way: ``scope`` cancels an anyio scope, ``task`` calls `asyncio.Task.cancel`, as `asyncio.timeout` does.
        part: the delay, as a fraction of the duration of an uncancelled call.
    """

    number: int
    call: Call
    way: CancelMethod
    part: float

    @classmethod
    def draw(cls, seed: int, number: int) -> CancelPoint:
        """Generate a random point. The same seed and number give the same point."""
        rng = random.Random(f"{seed}-{number}")  # noqa: S311 - the same seed must give the same numbers
        call = rng.choices(CALLS, weights=(2, 2, 1))[0]
        return cls(number, call, rng.choice(CANCEL_METHODS), rng.uniform(0, MAX_DELAY_FRACTION))


@dataclass(slots=True)
class CancelResult:
    """The result of a cancellation.

    Args:
        moment: when and how the call was cancelled.
        seconds: from the cancellation until the call finished; 0 if it had already finished.
        after: the last event before the cancellation.
        left: the leaked resources.
        error: an exception other than the cancellation, "" if there was none.
    """

    moment: CancelPoint
    seconds: float = 0.0
    after: str = "nothing"
    left: list[str] = field(default_factory=list)
    error: str = ""


@dataclass(frozen=True, slots=True)
class Baseline:
    """How long creating and deleting a cluster take without a cancellation."""

    create: float
    delete: float

    def until(self, moment: CancelPoint) -> float:
        """Return the seconds after which a call is cancelled at this moment."""
        return moment.part * (self.delete if moment.call == "leave" else self.create)


class _CancelTrial:
    """One call that is cancelled."""

    def __init__(self, moment: CancelPoint, spec: ClusterSpec) -> None:
        self.moment, self.spec = moment, spec
        self.ports: set[int] = set()
        self.last = "nothing"
        self._begun = asyncio.Event()
        self._scope = anyio.CancelScope()

    async def run(self, wait: float) -> CancelResult:
        task = asyncio.create_task(self._work())
        begun = asyncio.create_task(self._begun.wait())
        await asyncio.wait([task, begun], return_when=asyncio.FIRST_COMPLETED)
        begun.cancel()
        await asyncio.sleep(wait)
        outcome = CancelResult(self.moment, after=self.last)
        finished, cancelled = task.done(), time.monotonic()
        if not finished:
            task.cancel() if self.moment.way == "task" else self._scope.cancel()
        try:
            cluster = await task
        except asyncio.CancelledError:
            cluster = None
        except Exception as error:  # noqa: BLE001 - every error is reported
            outcome.error, cluster = f"{type(error).__name__}: {error}", None
        if not finished:
            outcome.seconds = time.monotonic() - cancelled
        if cluster is not None:
            await cluster.delete()
        return outcome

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


async def measure_baseline(spec: ClusterSpec) -> Baseline:
    """Create and delete a cluster without a cancellation, and return how long both took."""
    started = time.monotonic()
    cluster = await valkey_bootstrap.create(spec)
    created = time.monotonic()
    await cluster.delete()
    return Baseline(created - started, time.monotonic() - created)


def run_cancel(
    kind: Kind, spec: ClusterSpec, moments: Sequence[CancelPoint], concurrency: int, log: Callable[[str], None]
) -> tuple[list[str], bool]:
    """Return the table rows, and whether no call failed or leaked anything.

    Args:
        kind: the runtime.
        spec: the cluster spec. Its name and state root are overridden.
        moments: when the calls are cancelled.
        concurrency: how many calls run concurrently, each with its own cluster.
        log: called with a message for each problem.
    """
    with tempfile.TemporaryDirectory(prefix="valkey-bench-") as directory:
        root = Path(directory) / "state"
        with LeakDetector(root, [kind]) as leftovers:
            outcomes = asyncio.run(
                _run_trials(replace(spec, state_root=str(root)), moments, concurrency, leftovers, log)
            )
            leaks = leftovers.anything()
    for item in leaks:
        log(f"left at the end: {item}")
    lines = []
    for way in CANCEL_METHODS:
        for call in CALLS:
            chosen = [item for item in outcomes if (item.moment.way, item.moment.call) == (way, call)]
            if chosen:
                durations = spread(item.seconds for item in chosen)
                leaked = sum(bool(item.left) for item in chosen)
                failed = sum(bool(item.error) for item in chosen)
                lines.append(f"{kind:8} {way:6} {call:8} {len(chosen):7} {durations!s:20} {leaked:5} {failed:7}")
    return lines, not leaks and not any(item.left or item.error for item in outcomes)


HEADER = f"{'runtime':8} {'cancel':6} {'call':8} {'moments':>7} {'cleaning up':20} {'left':>5} {'errors':>7}"


async def _run_trials(
    spec: ClusterSpec,
    moments: Sequence[CancelPoint],
    concurrency: int,
    leftovers: LeakDetector,
    log: Callable[[str], None],
) -> list[CancelResult]:
    baseline = await measure_baseline(replace(spec, name=_unique_name("whole")))
    log(f"{spec.runtime}: creating takes {baseline.create:.2f} s, deleting {baseline.delete:.2f} s")
    outcomes = []

    async def worker(assigned: Iterable[CancelPoint]) -> None:
        for moment in assigned:
            outcome = await _run_trial(moment, spec, baseline, leftovers)
            outcomes.append(outcome)
            if outcome.left or outcome.error:
                when = (
                    f"{moment.call} cancelled by {moment.way} at {baseline.until(moment):.3f} s, after {outcome.after}"
                )
                log(f"{moment.number}: {when}: {outcome.error or 'left'} {', '.join(outcome.left)}")

    await run_concurrently(partial(worker, moments[i::concurrency]) for i in range(concurrency))
    return outcomes


async def _run_trial(
    moment: CancelPoint, spec: ClusterSpec, baseline: Baseline, leftovers: LeakDetector
) -> CancelResult:
    spec = replace(spec, name=_unique_name(str(moment.number)))
    trial = _CancelTrial(moment, spec)
    outcome = await trial.run(baseline.until(moment))
    outcome.left = await asyncio.to_thread(leftovers.of, spec.name, trial.ports)
    if outcome.left:
        with suppress(valkey_bootstrap.BootstrapError):
            await valkey_bootstrap.delete(spec.name, runtime=spec.runtime, state_root=spec.state_root)
    return outcome


def _unique_name(label: str) -> str:
    return f"cancel{secrets.token_hex(3)}-{label}x"
