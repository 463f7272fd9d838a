"""Connection URLs, and the environment variables that carry them."""

import pytest
import redis.connection
from hypothesis import given
from hypothesis import strategies as st

from valkey_bootstrap import Address, Credentials, UsageError
from valkey_bootstrap.exports.environment import format_env_vars
from valkey_bootstrap.reconcile.connections.urls import format_public_url, format_url, parse_url, with_url_credentials
from valkey_bootstrap.redaction import redact

ADDRESS = Address("::1", 7000)


@given(password=st.text(min_size=1), user=st.sampled_from(["default", "a@b"]))
def test_redis_py_and_this_package_read_back_any_password(password, user):
    credentials = Credentials(password, user, tls=True, ca_file="/Application Support/a&b+@.pem")
    url = format_url(ADDRESS, credentials)
    assert (parse_url(url).address, parse_url(url).credentials) == (ADDRESS, credentials)
    options = redis.connection.parse_url(url)
    assert (options["username"], options["password"], options["ssl_ca_certs"]) == (user, password, credentials.ca_file)


def test_the_public_url_and_the_repr_have_no_secrets():
    credentials = Credentials("needle", "app", tls=True, certificate="/c", key="/k", key_password="needle")
    assert format_public_url(ADDRESS, credentials) == "rediss://[::1]:7000?ssl_certfile=/c&ssl_keyfile=/k"
    assert "needle" not in repr(parse_url(format_url(ADDRESS, credentials)))


def test_the_password_of_a_url_wins_but_its_files_do_not():
    flags = Credentials("old", password_file="/password", ca_file="/here")
    merged = with_url_credentials(flags, ["shop", "rediss://:new@host?ssl_ca_certs=/there"])
    assert merged == Credentials("new", tls=True, ca_file="/here")


@pytest.mark.parametrize("url", ["redis://app:needle", "http://app:needle@host", "redis://:needle@host/x"])
def test_an_invalid_url_is_not_echoed(url):
    with pytest.raises(UsageError) as caught:
        parse_url(url)
    assert caught.value.code == "bad-address"
    assert "needle" not in str(caught.value.as_dict())


def test_a_missing_ca_file_is_named():
    with pytest.raises(UsageError, match="`/missing` cannot be read"):
        parse_url("rediss://host?ssl_ca_certs=/missing").credentials.tls_context()


def test_a_host_that_a_server_announces_is_safe_for_eval():
    assert list(format_env_vars({"A": "$(id):1", "B": "redis://[::1]:1"})) == ["A='$(id):1'", "B=redis://[::1]:1"]


@pytest.mark.parametrize(
    ("url", "password"),
    [
        ("redis://host:7000?password=needle@needle", "needle@needle"),
        ("redis://app:@host:7000/0?db=0&password=needle@needle:1&username=a@b", "needle@needle:1"),
        ("rediss://:needle@needle@host:7000?ssl_ca_certs=/openssl@3/ca.pem", "needle@needle"),
        ("redis://app:12?x=needle@host:7000", "12?x=needle"),
    ],
)
def test_an_at_sign_on_either_side_of_the_host(url, password):
    assert (parse_url(url).address, parse_url(url).credentials.password) == (Address("host", 7000), password)
    assert "needle" not in redact(f"use `status {url}`")


@pytest.mark.parametrize("address", ["host:7000/x", "host:x"])
def test_a_password_in_the_query_never_replaces_an_invalid_address(address):
    with pytest.raises(UsageError, match="invalid host"):
        parse_url(f"redis://{address}?password=a@b")
