"""What the plugin's package exports. pytest does not look into its modules."""

import pkgutil
from importlib import import_module

from valkey_bootstrap import pytest_plugin


def test_every_hook_and_fixture_is_exported():
    found = pkgutil.iter_modules(pytest_plugin.__path__, f"{pytest_plugin.__name__}.")
    modules = [pytest_plugin, *(import_module(module.name) for module in found)]
    for_pytest = {name for module in modules for name in vars(module) if name.startswith(("pytest_", "valkey_"))}
    assert for_pytest <= set(pytest_plugin.__all__) & set(vars(pytest_plugin))
