"""Reads the `valkey_cluster` marker and indirect parameters. One that would have no effect fails the test."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

import pytest

from valkey_bootstrap.pytest_plugin.options import get_option
from valkey_bootstrap.pytest_plugin.pool import POOL_KEY, TEST_KEY

_MODES = ("cluster", "standalone", "sentinel")


def marker_fields(item: pytest.Item) -> dict[str, Any]:
    """Merge the fields of a test's `valkey_cluster` markers. The closest marker wins."""
    fields: dict[str, Any] = {}
    for marker in item.iter_markers("valkey_cluster"):
        fields = {**marker.kwargs, **fields}
        for argument in marker.args:
            fields = _parameter_fields(argument, f"the `valkey_cluster` marker of {item.nodeid}") | fields
    return fields


def requested_fields(request: pytest.FixtureRequest, configured_mode: str) -> dict[str, Any]:
    """Return the mode of `valkey_cluster`, and the fields of its indirect parameter."""
    parameter = getattr(request, "param", {})
    fields = {}
    # Any other parameter is for the fixture that overrides this one.
    if _is_usable(parameter) or not is_overridden(request.session, "valkey_cluster"):
        fields = _parameter_fields(parameter, "the parameter of `valkey_cluster`")
    return {"mode": get_option(request.config, "mode") or configured_mode, **fields}


def _is_usable(parameter: object) -> bool:
    return isinstance(parameter, Mapping) or parameter in _MODES


def _parameter_fields(parameter: Any, subject: str) -> dict[str, Any]:
    if not _is_usable(parameter):
        # Another object may contain a password.
        value = repr(parameter) if isinstance(parameter, str | int | None) else f"a {type(parameter).__name__}"
        expected = "'cluster', 'standalone', 'sentinel' or options such as {'nodes': 3}"
        pytest.fail(f"{subject} must be {expected}, not {value}", pytrace=False)
    return dict(parameter) if isinstance(parameter, Mapping) else {"mode": parameter}


def refuse_ignored_marker(item: pytest.Item, *, uses_cluster: bool) -> None:
    """Fail a test that does not get its marker's cluster. A marked class or module may have tests without a cluster."""
    fields = marker_fields(item)
    if not fields:
        return
    pool = item.config.stash.get(POOL_KEY, None)
    cluster = getattr(item, "funcargs", {}).get("valkey_cluster")
    parameter = _get_parameters(item).get("valkey_cluster")
    if pool and cluster is pool.fixture_values.get("valkey_cluster") and parameter == fields:
        return
    if "valkey_cluster" in getattr(item, "fixturenames", ()):
        cause = "it does not apply to `pytest.param`, a `unittest.TestCase` or an overridden `valkey_cluster`"
    elif uses_cluster or any(marker.name == "valkey_cluster" for marker in item.own_markers):
        cause = (
            "mark only tests with the argument `valkey_cluster`, `valkey_clean_cluster` or `valkey_cluster_client`,"
            " and call `valkey_cluster_factory` in others"
        )
    else:
        return
    pytest.fail(f"the `valkey_cluster` marker has no effect here: {cause}", pytrace=False)


def refuse_unread_parameter(item: pytest.Item) -> None:
    """Fail a test whose `valkey_cluster` has an indirect parameter, and is a user's fixture that cannot read it."""
    parameters = _get_parameters(item)
    if "valkey_cluster" not in parameters:
        return
    is_direct = getattr(item, "funcargs", {}).get("valkey_cluster") is parameters["valkey_cluster"]
    definitions = _find_definitions(item.session, "valkey_cluster")
    if definitions and not is_direct and {"request", "valkey_cluster"}.isdisjoint(definitions[-1].argnames):
        pytest.fail("the overridden `valkey_cluster` ignores this parameter; read `request.param` in it", pytrace=False)


def _get_parameters(item: pytest.Item) -> Mapping[str, object]:
    return item.callspec.params if hasattr(item, "callspec") else {}


def refuse_parameter(request: pytest.FixtureRequest) -> None:
    """Fail if a fixture that takes no indirect parameter has one, unless it is for a fixture that overrides it."""
    name = str(request.fixturename)
    if hasattr(request, "param") and not is_overridden(request.session, name):
        advice = "parametrize `valkey_cluster` with modes or options, or call `valkey_cluster_factory`"
        pytest.fail(f"`{name}` takes no indirect parameter; {advice}", pytrace=False)


def is_overridden(session: pytest.Session, fixture: str) -> bool:
    """Return whether the current test sees another fixture of this name."""
    definitions = _find_definitions(session, fixture)
    return any(not definition.func.__module__.startswith("valkey_bootstrap.") for definition in definitions)


def _find_definitions(session: pytest.Session, fixture: str) -> Sequence[Any]:
    """Return the definitions of a fixture that the current test sees. The last one overrides the others.

    pytest has no public API for this. Evaluating the fixture would fail if it is parametrized, or the file is invalid.
    """
    test = session.config.stash.get(TEST_KEY, session)
    location: Any = test if pytest.version_tuple >= (8, 1) else test.nodeid
    with suppress(AttributeError, TypeError):
        return session._fixturemanager.getfixturedefs(fixture, location) or ()  # noqa: SLF001
    return ()
