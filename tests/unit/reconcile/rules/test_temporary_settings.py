"""A later command must recognise every start-up override, or a killed `start` would leave it permanently."""

import inspect

import pytest

from valkey_bootstrap.reconcile.rules.ping_interval import FAST_GOSSIP, SLOW_GOSSIP
from valkey_bootstrap.reconcile.rules.temporary_settings import DEFAULTS, confirmed_leftovers, startup_settings

_, *CONDITIONS = inspect.signature(startup_settings).parameters
CONFIGURED = {**DEFAULTS, "bind": "0.0.0.0"}


@pytest.mark.parametrize("timing", [FAST_GOSSIP, SLOW_GOSSIP])
@pytest.mark.parametrize("condition", CONDITIONS)
def test_each_startup_override_is_recognised_as_a_leftover(timing, condition):
    overrides = startup_settings(timing, **{name: name == condition for name in CONDITIONS})
    assert overrides
    assert confirmed_leftovers(CONFIGURED | overrides, CONFIGURED) == {key: CONFIGURED[key] for key in overrides}
