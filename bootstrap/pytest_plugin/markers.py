"""Reads the `valkey_cluster` marker and indirect parameters, and warns if they have no effect."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest

from valkey_bootstrap.pytest_plugin.options import get_option
from valkey_bootstrap.pytest_plugin.pool import Pool
from valkey_bootstrap.pytest_plugin.summary import warn


def marker_fields(item: pytest.Item) -> dict[str, Any]:
    """Merge the fields of a test's `valkey_cluster` markers. The closest marker wins."""
    fields: dict[str, Any] = {}
    for marker in item.iter_markers("valkey_cluster"):
        fields = {**marker.kwargs, **fields}
        for argument in marker.args:
            fields = _parameter_fields(argument) | fields
    return fields


def requested_fields(request: pytest.FixtureRequest, configured_mode: str) -> dict[str, Any]:
    """Return the mode of `valkey_cluster`, and the fields of its indirect parameter."""
    fields = _parameter_fields(getattr(request, "param", None))
    if not fields:
        warn_of_ignored_parameter(request)
    return {"mode": get_option(request.config, "mode") or configured_mode, **fields}


def _parameter_fields(parameter: object) -> dict[str, Any]:
    """Return the fields for a mode or a dict. Any other value has none."""
    if isinstance(parameter, Mapping):
        return dict(parameter)
    return {"mode": parameter} if parameter in ("cluster", "standalone", "sentinel") else {}


def warn_of_ignored_marker(item: pytest.Item, pool: Pool) -> None:
    fields = marker_fields(item)
    parameter = item.callspec.params.get("valkey_cluster") if hasattr(item, "callspec") else None
    uses_fixture = getattr(item, "funcargs", {}).get("valkey_cluster") is pool.fixture_values.get("valkey_cluster")
    if fields and not (uses_fixture and parameter == fields):
        advice = "put it on a function, class or module that uses the plugin's `valkey_cluster` fixture"
        warn(item.config, f"the `valkey_cluster` marker has no effect here; {advice}", item.nodeid)


def warn_of_ignored_parameter(request: pytest.FixtureRequest) -> None:
    if hasattr(request, "param"):
        advice = "parametrize `valkey_cluster` with modes, or call `valkey_cluster_factory`"
        warn(request.config, f"`{request.fixturename}` ignores this indirect parameter; {advice}")
