"""Collects the steps of a repair plan, and tracks which findings each step addresses."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.text import listing

ActionT = TypeVar("ActionT")
ActionT_co = TypeVar("ActionT_co", covariant=True)

_MAX_LISTED_NAMES = 3


@dataclass(frozen=True, slots=True)
class RepairStep:
    """One step of a cluster's repair plan.

    Args:
        text: what to do, with commands in backticks.
        findings: the findings that the step addresses, as indexes into `Diagnosis.findings`.
    """

    text: str
    findings: tuple[int, ...]

    def as_dict(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return {"text": self.text, "findings": list(self.findings)}


@dataclass(frozen=True, slots=True)
class RequestedAction(Generic[ActionT_co]):
    """A repair action, and the index of the finding that requests it."""

    action: ActionT_co
    finding: int


class HasAdvice(Protocol):
    @property
    def advice(self) -> str: ...


@dataclass(slots=True)
class StepList:
    """The steps planned so far. A report shows each finding above the first step that addresses it."""

    findings: Sequence[Finding]
    planned: list[RepairStep] = field(default_factory=list)

    def requests_for(self, action_type: type[ActionT]) -> list[RequestedAction[ActionT]]:
        """Return all requested actions of one type."""
        return [
            RequestedAction(action, position)
            for position, finding in enumerate(self.findings)
            for action in finding.needs
            if isinstance(action, action_type)
        ]

    def add(self, text: str, requests: Iterable[RequestedAction[object]]) -> None:
        self.planned.append(RepairStep(text, tuple(dict.fromkeys(request.finding for request in requests))))

    def add_command(self, command: str, requests: Sequence[RequestedAction[HasAdvice]]) -> None:
        """Add one step for several actions, combining their advice and naming the nodes where "it" is ambiguous.

        An action with empty advice is covered without being mentioned. At least one action must have advice.
        """
        nodes_by_advice: dict[str, list[str]] = {}
        for request in requests:
            nodes_by_advice.setdefault(request.action.advice, []).append(self.findings[request.finding].node)
        nodes_by_advice.pop("", None)
        if len(nodes_by_advice) == 1 and self._are_directly_above({request.finding for request in requests}):
            [advice] = nodes_by_advice
        else:
            advice = "; ".join(_append_node_names(advice, nodes) for advice, nodes in nodes_by_advice.items())
        self.add(f"{advice}: {command}", requests)

    def _are_directly_above(self, positions: set[int]) -> bool:
        """Return whether a report shows these findings right above the next step."""
        shown: set[int] = set()
        last: set[int] = set()
        for step in (*(set(step.findings) for step in self.planned), positions):
            last = step - shown or last
            shown |= step
        return positions == last


def group_requests(
    requests: Iterable[RequestedAction[ActionT]], key: Callable[[ActionT], Hashable]
) -> list[list[RequestedAction[ActionT]]]:
    groups: dict[Hashable, list[RequestedAction[ActionT]]] = {}
    for request in requests:
        groups.setdefault(key(request.action), []).append(request)
    return list(groups.values())


def _append_node_names(advice: str, nodes: Iterable[str]) -> str:
    names = [name for name in dict.fromkeys(nodes) if name]
    if not names:
        return advice
    return f"{advice} ({listing(names, _MAX_LISTED_NAMES)})"
