"""The result of a dry run: the steps that a command would take."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from valkey_bootstrap.planning.plan import FORMAT_VERSION


class PreviewStep(NamedTuple):
    """A description of what a command would do to a node, a setting, a user or a source."""

    subject: str
    text: str


@dataclass(slots=True)
class Preview:
    """The ordered steps of a command that has passed its checks. `name` is the cluster's name.

    A command that is passed a preview does a dry run: it runs its checks, adds its steps, and returns.
    """

    name: str
    steps: list[PreviewStep] = field(default_factory=list)

    def as_dict(self) -> dict[str, Any]:
        """Return the JSON form."""
        steps = [step._asdict() for step in self.steps]
        return {"format_version": FORMAT_VERSION, "name": self.name, "dry_run": True, "steps": steps}
