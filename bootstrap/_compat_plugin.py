"""Provides the module ``pytest_valkey_bootstrap``, which was the name of the pytest plugin in 6cdf782."""

from __future__ import annotations

import sys

from valkey_bootstrap import pytest_plugin

sys.modules[__name__] = pytest_plugin
