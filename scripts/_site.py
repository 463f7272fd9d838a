"""Copies docs/ to build/docs, and adapts the GitHub-flavored pages to the site. Called by scripts/docs."""
# ruff: noqa: INP001 - a standalone script

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

SOURCE = Path("docs")
TARGET = Path("build/docs")
REPOSITORY_URL = os.environ.get("REPOSITORY_URL", "https://github.com/OWNER/valkey-bootstrap")
CODE_SPAN = re.compile(r"`[^`]+`")
TABLE_ROW = re.compile(r"^\|.*", re.MULTILINE)


def adapt_page(text: str, depth: int) -> str:
    """Point links that leave docs/ at the repository. `depth` counts the directories between its root and the page."""
    text = text.replace("](" + "../" * depth, f"]({REPOSITORY_URL}/blob/HEAD/")
    return TABLE_ROW.sub(_unescape_pipes, text)


def _unescape_pipes(row: re.Match[str]) -> str:
    # GitHub needs the backslash even in a code span, where Python-Markdown would display it.
    return CODE_SPAN.sub(lambda span: span[0].replace(r"\|", "|"), row[0])


def main() -> None:
    """Replace the copy."""
    shutil.rmtree(TARGET, ignore_errors=True)
    shutil.copytree(SOURCE, TARGET)
    for page in TARGET.rglob("*.md"):
        depth = len(page.relative_to(TARGET).parts)
        page.write_text(adapt_page(page.read_text("utf-8"), depth), "utf-8")


if __name__ == "__main__":
    main()
