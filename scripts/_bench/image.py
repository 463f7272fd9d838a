"""Measures the cluster image's time to become healthy, and its memory and disk usage."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

import docker
from docker.errors import DockerException
from docker.models.containers import Container

from scripts._bench.failures import BenchmarkError
from scripts._bench.results import spread

_TIMEOUT = 60.0
_POLL_SECONDS = 0.02
_MEGABYTE = 1e6


class StartupResult(NamedTuple):
    """The seconds from requesting a container until Docker reports it healthy, and its memory usage at that time."""

    seconds: float
    megabytes: float


def run_image(image: str, base: str, runs: int, log: Callable[[str], None]) -> list[str]:
    """Start the image several times, and return the table rows.

    Raises:
        BenchmarkError: there is no engine, it lacks one of the images, or a container did not become healthy.
    """
    try:
        with closing(docker.from_env()) as engine:
            growth = engine.images.get(image).attrs["Size"] - engine.images.get(base).attrs["Size"]
            starts = []
            for iteration in range(runs):
                start = _measure(engine, image)
                log(f"{iteration + 1}/{runs}  {start.seconds:.2f} s")
                starts.append(start)
    except DockerException as error:
        raise BenchmarkError(
            f"{image} cannot be measured: {error}", "docs/reference/image.md explains how to build it"
        ) from error
    return [
        f"seconds until healthy     {spread(start.seconds for start in starts)}",
        f"MB of memory              {spread(start.megabytes for start in starts)}",
        f"MB larger than its base   {growth / _MEGABYTE:.0f}",
    ]


def _measure(engine: docker.DockerClient, image: str) -> StartupResult:
    started = time.monotonic()
    container = engine.containers.run(image, detach=True)
    try:
        _await_health(container)
        seconds = time.monotonic() - started
        statistics = container.stats(stream=False)
        assert isinstance(statistics, dict)
        return StartupResult(seconds, statistics["memory_stats"]["usage"] / _MEGABYTE)
    finally:
        container.remove(force=True, v=True)


def _await_health(container: Container) -> None:
    deadline = time.monotonic() + _TIMEOUT
    while container.health != "healthy":
        if time.monotonic() > deadline:
            raise BenchmarkError(f"the container is not healthy after {_TIMEOUT:g} s", "run the image by itself")
        time.sleep(_POLL_SECONDS)
        container.reload()
