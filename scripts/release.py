#!/usr/bin/env python3
"""Prepares releases, as described in CONTRIBUTING.md. REPOSITORY is one on GitHub, such as OWNER/valkey-bootstrap.

scripts/release.py names REPOSITORY
    Changes code and documentation: the package is on PyPI, and the image in the registry of this repository.
scripts/release.py prepare TAG REPOSITORY
    Checks that the tag can be released, changes what PyPI shows, and prints the outputs of a job of GitHub Actions.
"""
# ruff: noqa: T201 - it prints what a workflow needs

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
README = ROOT / "README.md"
PROJECT = ROOT / "pyproject.toml"
SPEC = ROOT / "bootstrap/planning/spec_fields.py"


def marked_paragraph(comment: str) -> str:
    """Return the pattern of an HTML comment and the paragraph or code block below it."""
    return rf"(?m)^<!-- {comment} -->\n(.+\n)*\n"


def find_outdated_files(repository: str) -> dict[Path, str]:
    """Return the updated content of each file that does not yet name the published package or image."""
    changes = {
        # The tag stays: it is the version of Valkey.
        r"(ghcr\.io/[\w./-]+|\bvalkey-bootstrap)(?=:\d+\.\d)": f"ghcr.io/{repository.lower()}",
        r" @ git\+https://github\.com/OWNER/valkey-bootstrap`, with this repository's address": "`",
        r"git\+https://github\.com/OWNER/valkey-bootstrap": "valkey-bootstrap",
        r"(?<=uses: )[\w.-]+/[\w.-]+(?=@main)": repository,
        r"'\.\[embedded\]'": "'valkey-bootstrap[embedded]'",
        r"Run `git pull` in the checkout, and repeat": "Repeat",
        r"(?m)^# Until the first release,.*\n": "",
        marked_paragraph("until released"): "",
    }
    updates = {}
    for path in (
        README,
        SPEC,
        *ROOT.glob("docs/**/*.md"),
        *ROOT.glob("examples/*.yml"),
        *ROOT.glob("examples/*/*.yaml"),
    ):
        text = old = path.read_text()
        for pattern, new in changes.items():
            text = re.sub(pattern, new, text)
        if text != old:
            updates[path] = text
    return updates


def prepare(tag: str, repository: str) -> None:
    """Print the default image's name and tag and the release notes, and adapt the README to PyPI."""
    version = tomllib.loads(PROJECT.read_text())["project"]["version"]
    if tag != f"v{version}":
        sys.exit(f"error: the tag is {tag}, and the version in pyproject.toml is {version}")
    section = rf"(?m)^## {re.escape(version)}(?: .*)?\n((?:(?!## ).*\n)+)"
    notes = re.search(section, (ROOT / "CHANGELOG.md").read_text())
    if notes is None or not notes[1].strip():
        sys.exit(f"error: CHANGELOG.md says nothing about {version}")
    if files := find_outdated_files(repository):
        names = ", ".join(str(path.relative_to(ROOT)) for path in files)
        sys.exit(f"error: wrong names in {names}\n\nhint: run `scripts/release.py names {repository}`, and commit")

    # Readers on PyPI have no clone, and relative links do not work there.
    text = re.sub(marked_paragraph("not on PyPI"), "", README.read_text())
    page = f"https://github.com/{repository}"
    raw = f"https://raw.githubusercontent.com/{repository}/{tag}"
    text = re.sub(r"(!\[[^]]*\]\()(?!http)", rf"\1{raw}/", text)
    README.write_text(re.sub(r"(\]\()(?!http|#)", rf"\1{page}/blob/{tag}/", text))
    urls = f'[project.urls]\nSource = "{page}"\nChangelog = "{page}/blob/HEAD/CHANGELOG.md"\n\n'
    PROJECT.write_text(PROJECT.read_text().replace("[project.scripts]", f"{urls}[project.scripts]"))

    ((image, line),) = re.findall(r'(?m)^TOOL_IMAGE = "(.+):(.+)"', SPEC.read_text())
    print(f"image={image}")
    print(f"line={line}")
    # GitHub shows every line break of the notes, also those within a sentence.
    print("notes<<END", re.sub(r"\n +(?! |-)", " ", notes[1].strip()), "END", sep="\n")


match sys.argv[1:]:
    case ["names", repository]:
        for path, text in find_outdated_files(repository).items():
            path.write_text(text)
    case ["prepare", tag, repository]:
        prepare(tag, repository)
    case _:
        sys.exit(__doc__)
