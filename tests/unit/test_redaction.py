"""Secrets and control characters in text that leaves the package."""

import pickle
import shlex

import pytest
from hypothesis import given
from hypothesis import strategies as st

from valkey_bootstrap.cli.style import sanitize_for_terminal
from valkey_bootstrap.errors import NodeFailed, Problem, SpecError
from valkey_bootstrap.events import Reporter
from valkey_bootstrap.redaction import is_secret_name, mask_command, mask_command_line, redact


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("`redis://app:needle@host:1/0` is", "`redis://***@host:1/0` is"),
        ("rediss://:ne@d/l,e@host", "rediss://***@host"),
        ("'valkey://a:two needles@host' is", "'valkey://***@host' is"),
        ("redis://app:1234@host", "redis://***@host"),
        ("redis://needle@host", "redis://***@host"),
        ("/home/redis:/app:needle@host:1", "/home/redis:/***@host:1"),
        ("redis://app:123/needle@host", "redis://***@host"),
        ("app:needle@host", "app:***@host"),
        ("app:123456@host:6379", "app:***@host:6379"),
        ("app:needle@host:6379", "app:***@host:6379"),
        ("':needle@host:6379' is", "':***@host:6379' is"),
        (":needle@host", ":***@host"),
        (":123456@[::1]:6379", ":***@[::1]:6379"),
        (":/ne:ed@le-@host:6379", ":***@host:6379"),
        ("app:nee@dle@host:6379", "app:***@host:6379"),
        ("redis://host/0?password=needle", "redis://host/0?password=***"),
        ("--set tls-key-file-pass=needle, not", "--set tls-key-file-pass=*** not"),
        (shlex.join(["ldap.bind_passwd=it's a needle", "hz=1"]), "'ldap.bind_passwd=***' hz=1"),
        (">>> 'tls-key-file-pass \"a needle\"'", ">>> 'tls-key-file-pass ***'"),
        (repr("api-token=it's a needle"), '"api-token=***"'),
        ("client_secret=needle key-passphrase=needle", "client_secret=*** key-passphrase=***"),
        (b"not UTF-8: \x9b".decode(errors="surrogateescape"), "not UTF-8: \\x9b"),
        ("'requirepass needle' has no value", "'requirepass ***' has no value"),
        ("Error in ACL SETUSER modifier 'needle': Syntax", "Error in ACL SETUSER modifier '***': Syntax"),
        ("Error in ACL SETUSER modifier 'a truncated needle", "Error in ACL SETUSER modifier '***"),
        ("a\x1b[2J\rb\x9b\r\n", "a\\x1b[2J\\rb\\x9b\r\n"),
    ],
)
def test_what_is_hidden(text, shown):
    assert redact(text) == shown
    assert redact(shown) == shown


@pytest.mark.parametrize(
    "text",
    [
        "10.0.0.1:7001@machine/zone",
        "127.0.0.1:7000@17000",
        ":7000@17000 [::1]:7000@machine",
        "valkey/valkey:9.1@sha256:0123456789abcdef",
        "tcp://host:2375 refuses; form 10.0.0.1:1@a",
        "unix:///run/docker.sock: +@all",
        "`valkey-bootstrap set shop 'tls-key-file-pass=<secret-1>'`",
        "ldap://<secret-2>@host",
        "--password-file=/run/password bypass=yes",
        'REDISCLI_AUTH="$(head -n 1 /a/password)"',
        "Error in ACL SETUSER modifier '+bogus': Unknown command",
        "requirepass is reserved: it's the tool's",
    ],
)
def test_what_stays(text):
    assert redact(text) == text


@given(st.text(st.characters(exclude_categories=["Z", "C"])))
def test_any_password_in_a_url_is_hidden(text):
    assert redact(f"`redis://app:x{text[:150]}needle@host:1` fails") == "`redis://***@host:1` fails"


@given(st.text())
def test_no_control_character_is_left(text):
    plain = redact(text).replace("\r\n", "").replace("\n", "").replace("\t", "")
    assert not [char for char in plain if ord(char) < 0x20 or 0x7F <= ord(char) < 0xA0]


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("auth app needle", "auth *** ***"),
        ("ACL SETUSER app on >needle #ab ~* +@all", "ACL SETUSER app on >*** #*** ~* +@all"),
        ("CONFIG SET hz 1 MASTERAUTH needle", "CONFIG SET hz 1 MASTERAUTH ***"),
        ("HELLO 3 AUTH app needle", "HELLO 3 AUTH app ***"),
        ("MIGRATE h 1 k 0 1 AUTH needle", "MIGRATE h 1 k 0 1 AUTH ***"),
        ("migrate h 1 k 0 1 auth2 app needle", "migrate h 1 k 0 1 auth2 app ***"),
        ("ACL SETUSER app <needle !ab", "ACL SETUSER app <*** !***"),
        ("SENTINEL SET m quorum 2 auth-pass needle", "SENTINEL SET m quorum 2 auth-pass ***"),
        ("sentinel config set sentinel-pass needle", "sentinel config set sentinel-pass ***"),
        ("HGET token field", "HGET token field"),
    ],
)
def test_commands(command, shown):
    assert mask_command(command.split()) == shown.split()


def test_command_lines():
    typed = "--generate-password call -a one --password two --password-file f AUTH three"
    assert (
        mask_command_line(typed.split())
        == typed.replace("one", "***").replace("two", "***").replace("three", "***").split()
    )


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("set hz=1 tls-key-file-pass=needle", "set hz=1 tls-key-file-pass=***"),
        ("status --password=needle", "status --password=***"),
        ("load redis://app:needle@host", "load redis://***@host"),
        ("call acl setuser app >needle", "call acl setuser app >***"),
        ("call CONFIG SET requirepass needle", "call CONFIG SET requirepass ***"),
        ("call HELLO 3 AUTH app needle", "call HELLO 3 AUTH app ***"),
        ("call MIGRATE h 1 k 0 1 AUTH2 app needle", "call MIGRATE h 1 k 0 1 AUTH2 app ***"),
        ("call SENTINEL SET m auth-pass needle", "call SENTINEL SET m auth-pass ***"),
        ("call -c sentinel AUTH needle", "call -c sentinel AUTH ***"),
        ("call -c hello ACL SETUSER app >needle", "call -c hello ACL SETUSER app >***"),
        ("call HGET token field", "call HGET token field"),
    ],
)
def test_settings_urls_and_server_commands_in_command_lines(typed, shown):
    assert mask_command_line(typed.split()) == shown.split()


def test_names_of_secrets():
    assert all(map(is_secret_name, ["tls-client-key-file-pass", "ldap.search_bind_passwd", "primaryauth"]))
    assert not any(map(is_secret_name, ["tls-auth-clients", "bypass", "masteruser", "--password-file"]))


def test_errors_and_events_are_redacted_in_the_library():
    text = "redis://a:needle@host \x1b[2J"
    error = pickle.loads(pickle.dumps(NodeFailed(text, hint=text, nodes={text: text})))
    error.hint += text
    events = []
    Reporter(text, events.append).warn(text)
    everything = f"{error} {error.as_dict()} {SpecError([Problem('name', text, text)]).problems} {events}"
    assert "needle" not in everything
    assert everything.count("***") == 10


def test_only_this_programs_colours_reach_a_terminal():
    text = "\x1b[31mred\x1b[0m \x1b[8mhidden \x1b[2J"
    assert sanitize_for_terminal(text, color=True) == "\x1b[31mred\x1b[0m \\x1b[8mhidden \\x1b[2J"
    assert "\x1b" not in sanitize_for_terminal(text, color=False)


@pytest.mark.parametrize(
    ("typed", "shown"),
    [
        ("/a.so password hunter2", "/a.so password ***"),
        ("--module=/a.so port 1 BIND_PASSWORD 'two words'", "--module=/a.so port 1 BIND_PASSWORD ***"),
        ("/a.so port=1 token=hunter2", "/a.so port=1 token=***"),
        ("/token.so bypass yes", "/token.so bypass yes"),
    ],
)
def test_a_hint_hides_the_secret_arguments_of_a_module(typed, shown):
    assert mask_command_line([typed]) == [shown]
