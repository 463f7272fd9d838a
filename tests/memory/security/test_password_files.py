"""An ambiguous line of a password file is refused, and the environment variable passes such a password."""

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


def test_the_environment_variable_opens_a_cluster_with_that_password(command, file, monkeypatch):
    monkeypatch.setenv("VALKEY_BOOTSTRAP_PASSWORD", "sesame ")
    command.ok("--nodes", 1)
    for words in (("create",), ("call", "PING")):
        assert "pass it in VALKEY_BOOTSTRAP_PASSWORD" in command.fails(2, words[0], "--password-file", file, *words[1:])
        command.ok(*words)
    monkeypatch.delenv("VALKEY_BOOTSTRAP_PASSWORD")
    command.ok("call", "PING")


def test_the_hint_for_a_source_names_its_url(command, file):
    assert "pass it in the URL" in command.fails(2, "create", "--from-password-file", file)


def test_set_mentions_an_old_password_only_if_there_is_one(command, file):
    def mentions_old_password(*flags):
        done = command("set", *flags)
        assert done.returncode == 0
        return "The old one still works" in done.stdout + done.stderr

    file.write_text("first\n")
    command.ok("--nodes", 1, "--password-file", file)
    assert not mentions_old_password("--password-file", file)
    file.write_text("second\n")
    assert mentions_old_password("--password-file", file)
    assert mentions_old_password("--password-file", file)
    assert not mentions_old_password("--retire-old")
