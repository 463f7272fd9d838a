"""Which first lines of a password file are ambiguous."""

import base64
import random

import pytest

from valkey_bootstrap.config.password_file import read_passphrase_file, read_password_file
from valkey_bootstrap.errors import UsageError


@pytest.fixture
def read(tmp_path):
    def read_text(text):
        (tmp_path / "password").write_bytes(text.encode())
        return read_password_file(tmp_path / "password")

    return read_text


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("# The password\nsesame\n", "has a comment"),
        ("#cache\n\nsesame\n", "has a comment"),
        ("# sesame", "has a comment"),
        ("sesame # staging", "has a comment"),
        ("sesame ; staging", "has a comment"),
        ("sesame /* staging */", "has a comment"),
        ("[default]\npassword=sesame", "a configuration file"),
        ("redis:\n  password: sesame", "a configuration file"),
        ('{\n"password": "sesame"}', "a configuration file"),
        ("valkeyPw=sesame", "NAME=value"),
        ("REDIS_PASSWORD=sesame\n", "NAME=value"),
        ("export KEY=c2VzYW1lIQ==\n", "NAME=value"),
        ("spring.redis.pw = sesame", "NAME=value"),
        ("redisPassword=sesame", "NAME=value"),
        ("VALKEY_PASSWORD=\n", "NAME=value"),
        ("password: sesame", "NAME=value"),
        ("requirepass sesame", "NAME=value"),
        ("sesame \r\n", "a space"),
        ("\tsesame", "a space"),
        ('"sesame"', "in quotes"),
    ],
)
def test_an_ambiguous_line(read, text, cause):
    with pytest.raises(UsageError) as caught:
        read(text)
    error = caught.value
    assert (error.code, cause in error.message) == ("bad-password-file", True)
    assert "sesame" not in error.message.rpartition("`")[2] + error.hint


@pytest.mark.parametrize(
    "password", ["#sesame", "[a]", "open sesame", "kX9=pq!", "QUJDRA==", "ABCDEFG=", "password", "it's"]
)
def test_a_password_that_only_looks_ambiguous(read, password):
    assert read(f"{password}\n\n") == password


def test_base64_padding_is_no_assignment(read):
    rng = random.Random(1)
    for size in list(range(4, 40)) * 10:
        for encode in (base64.b64encode, base64.urlsafe_b64encode, base64.b32encode):
            password = encode(rng.randbytes(size)).decode()
            assert read(password) == password


def test_any_line_may_be_a_passphrase(tmp_path):
    (tmp_path / "passphrase").write_text("open # sesame \n")
    assert read_passphrase_file(tmp_path / "passphrase") == "open # sesame "
