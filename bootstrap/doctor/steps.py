"""Collects the steps of a repair plan, and tracks which findings each step addresses."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Generic, Protocol, TypeVar

from valkey_bootstrap.doctor.evidence import Finding
from valkey_bootstrap.planning.text import listing

N = TypeVar("N")
N_co = TypeVar("N_co", covariant=True)

_MOST_NAMES = 3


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
class RequestedAction(Generic[N_co]):
    """A repair action, and the index of the finding that requests it."""

    need: N_co
    finding: int


class Worded(Protocol):
    @property
    def words(self) -> str: ...


@dataclass(slots=True)
class StepList:
    """The steps planned so far. A report shows each finding above the first step that addresses it."""

    findings: Sequence[Finding]
    found: list[RepairStep] = field(default_factory=list)

    def asked(self, kind: type[N]) -> list[RequestedAction[N]]:
        """Return all requested actions of one type."""
        return [
            RequestedAction(need, position)
            for position, finding in enumerate(self.findings)
            for need in finding.needs
            if isinstance(need, kind)
        ]

    def add(self, text: str, asked: Iterable[RequestedAction[object]]) -> None:
        self.found.append(RepairStep(text, tuple(dict.fromkeys(each.finding for each in asked))))

    def add_command(self, command: str, asked: Sequence[RequestedAction[Worded]]) -> None:
        """Add one step for several actions, combining their advice and naming the nodes where "it" is ambiguous.

        An action with empty advice is covered without being mentioned. At least one action must have advice.
        """
        by_words: dict[str, list[str]] = {}
        for each in asked:
            by_words.setdefault(each.need.words, []).append(self.findings[each.finding].node)
        by_words.pop("", None)
        if len(by_words) == 1 and self._stand_right_above({each.finding for each in asked}):
            [words] = by_words
        else:
            words = "; ".join(_with_nodes(words, nodes) for words, nodes in by_words.items())
        self.add(f"{words}: {command}", asked)

    def _stand_right_above(self, positions: set[int]) -> bool:
        """Return whether a report shows these findings right above the next step."""
        shown: set[int] = set()
        last: set[int] = set()
        for step in (*(set(step.findings) for step in self.found), positions):
            last = step - shown or last
            shown |= step
        return positions == last


def grouped(asked: Iterable[RequestedAction[N]], key: Callable[[N], Hashable]) -> list[list[RequestedAction[N]]]:
    groups: dict[Hashable, list[RequestedAction[N]]] = {}
    for each in asked:
        groups.setdefault(key(each.need), []).append(each)
    return list(groups.values())


def _with_nodes(words: str, nodes: Iterable[str]) -> str:
    names = [name for name in dict.fromkeys(nodes) if name]
    if not names:
        return words
    return f"{words} ({listing(names, _MOST_NAMES)})"
