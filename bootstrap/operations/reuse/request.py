"""Identifies the kept cluster that a test run asks for.

A kept cluster is named ``kept-`` followed by a digest of its project, a digest of its options, and the first letter of
its runtime. Further copies, for tests that run in parallel, also get a number.
"""

from __future__ import annotations

import os
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

from valkey_bootstrap.runtimes.owners import KEPT_PREFIX

if TYPE_CHECKING:
    from valkey_bootstrap.operations.lifecycle.create_checks import CreateOptions
    from valkey_bootstrap.planning.spec import ClusterSpec

RUN_REQUESTER = "run"

_DIGEST_LENGTH = 5


@dataclass(frozen=True, slots=True)
class ReuseRequest:
    """The request of a pytest session or of `run` for a kept cluster.

    Args:
        project: see `project_prefix`.
        key: see `make_key`.
        requester: the test that needs the cluster, `valkey_cluster` if it has the project's configuration, or
            `RUN_REQUESTER`.
        copies: how many equal clusters the project may keep.
        existing: the names of the kept clusters, as far as they are known.
    """

    project: str
    key: str
    requester: str
    copies: int = 1
    existing: frozenset[str] = frozenset()

    @property
    def prefix(self) -> str:
        return self.project + self.key[:_DIGEST_LENGTH]

    def names(self, runtime: str) -> list[str]:
        """Return the names of all copies in the order in which to try them: the `existing` ones come first.

        They end with a letter, since node names get a hyphen after a trailing digit.
        """
        first = self.prefix + runtime[0]
        names = [first, *(f"{first}-{number}x" for number in range(1, self.copies))]
        return sorted(names, key=lambda name: name not in self.existing)


def project_prefix(directory: Path, *, for_run: bool = False) -> str:
    """Return how the names of a project's kept clusters begin. pytest and `run` have separate ones."""
    identity = os.fsencode(directory.resolve())
    if for_run:
        identity += b"\0run"
    return KEPT_PREFIX + sha256(identity).hexdigest()[:_DIGEST_LENGTH]


def project_of(name: str) -> str:
    """Return the `project_prefix` of a kept cluster."""
    return name[: len(KEPT_PREFIX) + _DIGEST_LENGTH]


def request_prefix(name: str) -> str:
    """Return the `ReuseRequest.prefix` that a kept cluster shares with its copies."""
    return name[: len(KEPT_PREFIX) + 2 * _DIGEST_LENGTH]


def make_key(spec: ClusterSpec, options: CreateOptions, *others: object) -> str:
    """Return a digest of the options that identify a cluster. `others` are further ones, such as its seed data."""
    # `asdict` includes the secrets, which a `repr` omits.
    certificates = asdict(options.certificates) if options.certificates else None
    parts = (asdict(replace(spec, name="")), asdict(options.login), certificates, *others)
    return sha256(ascii(parts).encode()).hexdigest()
