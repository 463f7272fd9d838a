"""Local processes announce an address that their clients can use, or the plan warns."""

import pytest

from valkey_bootstrap import plan


@pytest.mark.parametrize(
    ("fields", "warning"),
    [
        ({"bind": "0.0.0.0"}, "redirected to 127.0.0.1 (for them, create it with --announce-host NAME;"),
        ({"bind": "192.0.2.1"}, "redirected to 127.0.0.1 (for them, create it with --announce-host 192.0.2.1)"),
        ({"bind": "0.0.0.0", "mode": "sentinel"}, "redirected to 127.0.0.1"),
        ({"bind": "0.0.0.0", "nodes": 1}, "announces an empty host"),
    ],
)
def test_a_warning(fields, warning):
    (text,) = [text for text in plan(insecure=True, **fields).cli_warnings if "--announce-host" in text]
    assert warning in text


@pytest.mark.parametrize(
    "fields",
    [
        {"bind": "127.0.0.1"},
        {"bind": "0.0.0.0", "announce_host": "box"},
        {"bind": "0.0.0.0", "mode": "standalone"},
        {"bind": "192.0.2.1", "nodes": 1},
    ],
)
def test_no_warning(fields):
    assert "--announce-host" not in " ".join(plan(insecure=True, **fields).cli_warnings)
