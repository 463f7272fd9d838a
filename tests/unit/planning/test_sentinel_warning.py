"""Which Sentinels count as open to other machines."""

from dataclasses import replace

import pytest

from valkey_bootstrap import ClusterSpec, plan
from valkey_bootstrap.planning.addressing import Announcement
from valkey_bootstrap.planning.sentinel_exposure import describe_open_sentinels

OPEN = ClusterSpec(name="queue", mode="sentinel", runtime="process", bind="192.0.2.1", user="default")


@pytest.mark.parametrize("fields", [{}, {"tls": True}, {"insecure": True}, {"user": "app"}])
def test_the_plan_warns(fields):
    (warning,) = plan(replace(OPEN, announce_host="box", **fields)).warnings
    assert warning == (
        "the Sentinels have no password: anyone who can reach 192.0.2.1 can reconfigure or stop them; "
        "pass sentinel_auth=True at creation, or later run `valkey-bootstrap set queue --sentinel-auth`"
    )


@pytest.mark.parametrize(
    "fields",
    [
        {"bind": None},
        {"bind": "127.0.0.2"},
        {"sentinel_auth": True},
        {"user": None, "insecure": True},
        {"mode": "standalone"},
    ],
)
def test_the_plan_does_not_warn(fields):
    assert "Sentinels" not in " ".join(plan(replace(OPEN, **fields)).warnings)


@pytest.mark.parametrize(
    ("announcement", "is_open"),
    [
        (Announcement("fixed-address", ""), False),
        (Announcement("host-name", "", "myhost.local", "127.0.1.1"), False),
        (Announcement("host-name", "", "myhost.local", "192.0.2.1"), True),
        (Announcement("client-address", "", address="192.0.2.1"), True),
    ],
)
def test_containers_are_checked_by_their_published_address(announcement, is_open):
    assert bool(describe_open_sentinels(replace(OPEN, runtime="docker", bind=None), announcement)) == is_open
