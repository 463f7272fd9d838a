"""Links in the documentation point to existing files and headings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.paths import PROJECT

PAGES = [
    path for pattern in ("*.md", "docs/**/*.md", "tests/*.md", "examples/*/*.md") for path in PROJECT.glob(pattern)
]
LINK = re.compile(r"\]\((?!https?:)([^)#]*)(?:#([^)]+))?\)")


def anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(PROJECT)))
def test_links(page: Path) -> None:
    for path, anchor in LINK.findall(page.read_text()):
        target = page.parent / path if path else page
        assert target.exists(), path
        assert not anchor or anchor in anchors(target), f"{path}#{anchor}"


def test_the_architecture_names_existing_files() -> None:
    text = "".join(page.read_text() for page in PROJECT.glob("docs/internals/*.md"))
    named = re.findall(r"`([\w/]+(?:\.py|/))`", text)
    assert len(named) > 30
    files = [f"{path}{'/' * path.is_dir()}" for top in ("bootstrap", "tests") for path in (PROJECT / top).rglob("*")]
    assert [name for name in named if not any(f"/{name}" in file for file in files)] == []


def test_the_start_page_and_the_navigation_list_every_page():
    docs = PROJECT / "docs"
    pages = {str(page.relative_to(docs)) for page in docs.glob("*/*.md")}
    assert pages <= {path for path, _ in LINK.findall((docs / "index.md").read_text())}
    assert pages == set(re.findall(r"\S+/\S+\.md", (PROJECT / "mkdocs.yml").read_text()))
