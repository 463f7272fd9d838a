"""How a dry run describes a machine that differs from its assumptions."""

from dataclasses import replace

import pytest

from valkey_bootstrap import ClusterSpec, plan
from valkey_bootstrap.operations.lifecycle.create_preview import describe_differences
from valkey_bootstrap.planning.site import Engine, Site


@pytest.mark.parametrize(
    ("fields", "facts", "expected"),
    [
        ({}, {"engine": Engine("local", "20.10")}, []),
        ({"base_port": "auto"}, {"seed": 99}, []),
        ({}, {"taken_ports": {6379: "redis"}}, ["ports would start at 6380: 6379 is held by redis"]),
        ({"mode": "sentinel"}, {"taken_ports": {26379: "x"}}, ["ports would start at 26380: 26379 is held by x"]),
        ({}, {"engine": Engine("rootless", "28")}, ["Docker is rootless, so nodes would announce 127.0.0.1"]),
        ({}, {"engine": Engine("dev-container", "28")}, ["that container would join valkey-net"]),
        ({}, {"engine": Engine("local", "28", taken_subnets=("172.29.0.0/16",))}, ["172.29.122.192/26 is in use"]),
    ],
)
def test_differences(fields, facts, expected):
    spec = ClusterSpec(**fields)
    lines = describe_differences(plan(spec), plan(spec, site=replace(Site.assumed(spec), **facts)))
    assert all(line.endswith(text) for line, text in zip(lines, expected, strict=True))
