"""The manual has every flag, every error code and every cause that the doctor finds."""

from __future__ import annotations

import pytest

from scripts._reference import codes, errors, flags
from tests.support.paths import PROJECT

DOCS = PROJECT / "docs"

# One worker reads the source once for all of these tests.
pytestmark = pytest.mark.xdist_group("reference")


def test_every_error_code_and_cause_is_explained() -> None:
    assert codes.problems() == []


def test_a_code_or_cause_without_an_explanation_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    # Raised directly, in a table, a single word in a table, and put together.
    lacking = {"no-engine", "same-node-twice", "lost-node", "loading", "server-read-only"}
    causes = [cause for cause in codes.causes() if cause not in lacking]
    monkeypatch.setattr(codes, "causes", lambda: causes)
    monkeypatch.setattr(codes, "MEANINGS", {code: "" for code in codes.MEANINGS if code not in lacking})
    assert lacking <= set(" ".join(codes.problems()).split())


@pytest.mark.parametrize("page", ["README.md", "docs/doctor.md"])
def test_the_example_of_a_finding_is_one_that_real_servers_cause(page: str) -> None:
    blocks = (DOCS.parent / page).read_text().split("```")
    (example,) = [block for block in blocks if block.startswith("\n✗")]
    assert example in (DOCS.parent / "tests/integration/golden/findings.md").read_text()


def test_flags_are_up_to_date() -> None:
    assert (DOCS / "flags.md").read_text() == flags.page(), "run scripts/reference"


def test_errors_are_up_to_date() -> None:
    assert (DOCS / "errors.md").read_text() == errors.page(), "run scripts/reference"
