"""When `create` refuses an existing cluster because of its seed data."""

import shutil
from contextlib import chdir
from pathlib import Path

import pytest

CREATE = ("create", "shop", "--nodes", 1)


@pytest.fixture(autouse=True)
def checkout(tmp_path, monkeypatch):
    root = tmp_path / "shop"
    (root / ".git").mkdir(parents=True)
    for name in ("a.txt", "b.txt", "dev/seed.txt", "tests/seed.txt"):
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(f"SET source {name}")
    monkeypatch.chdir(root)
    return root


def from_flags(sources):
    return [f"--from={source}" for source in sources.split()]


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("a.txt", "b.txt"),
        ("", "a.txt"),
        ("a.txt", "a.txt b.txt"),
        ("a.txt b.txt", "b.txt a.txt"),
        ("dev/seed.txt", "tests/seed.txt"),
    ],
)
def test_other_seed_data_is_refused(command, old, new):
    command.ok(*CREATE, *from_flags(old))
    error = command.fails(4, *CREATE, *from_flags(new))
    assert "(spec-differs)" in error
    assert "`valkey-bootstrap reset shop --from" in error
    assert "but was created" in command(*CREATE, "--dry-run", *from_flags(new)).stderr


def test_edited_or_omitted_seed_data_is_no_difference(command):
    command.ok(*CREATE, "--from", "a.txt")
    Path("a.txt").write_text("SET source edited")
    command.ok(*CREATE, "--from", "./a.txt")
    command.ok(*CREATE)
    assert command.ok("call", "GET", "source").split()[-1] == "a.txt"


@pytest.mark.parametrize("relocate", [shutil.move, shutil.copytree], ids=["moved", "copied"])
def test_another_checkout_is_no_difference(command, checkout, tmp_path, relocate):
    command.ok(*CREATE, "--from", "dev/seed.txt")
    with chdir(relocate(checkout, tmp_path / "shop-fix")):
        command.ok(*CREATE, "--from", "dev/seed.txt")
        assert "(spec-differs)" in command.fails(4, *CREATE, "--from", "tests/seed.txt")


@pytest.mark.parametrize("source", ["a.txt", "dev"])
def test_other_contents_differ_in_another_repository_but_not_in_a_worktree(command, checkout, tmp_path, source):
    command.ok(*CREATE, "--from", source)
    with chdir(shutil.copytree(checkout, tmp_path / "other")):
        command.ok(*CREATE, "--from", source)
        for name in ("a.txt", "dev/seed.txt"):
            Path(name).write_text("SET source other")
        assert "(spec-differs)" in command.fails(4, *CREATE, "--from", source)
        Path(".git").rmdir()
        Path(".git").write_text(f"gitdir: {checkout}/.git/worktrees/other\n")
        command.ok(*CREATE, "--from", source)
