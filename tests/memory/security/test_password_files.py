"""An ambiguous line of a password file never becomes a password, but a cluster that has it keeps working."""

import pytest

CAUSE = "starts or ends with a space (bad-password-file)"


@pytest.fixture
def file(tmp_path):
    (tmp_path / "password").write_text("sesame \n")
    return tmp_path / "password"


@pytest.mark.parametrize("flags", [("create",), ("run", "true")], ids=" ".join)
def test_a_new_cluster_refuses_it(command, file, flags):
    assert CAUSE in command.fails(2, flags[0], "--password-file", file, *flags[1:])
    assert not list(command.servers)


def test_a_cluster_with_another_password_names_the_cause(command, file):
    command.ok("--nodes", 1, "--generate-password")
    for words in (("create",), ("set",), ("set", "--dry-run")):
        assert CAUSE in command.fails(2, words[0], "--password-file", file, *words[1:])


def test_a_stored_password_stays_valid(command, file, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setenv("VALKEY_BOOTSTRAP_PASSWORD", "sesame ")
        command.ok("--nodes", 1)
    for words in (("create",), ("call", "PING"), ("set",), ("stop",), ("create",)):
        flags = () if words == ("stop",) else ("--password-file", file)
        done = command(words[0], *flags, *words[1:])
        assert (done.returncode, "first line" in done.stderr) == (0, False)
